"""Attributes the bytes that a put writes to their causes, by tracing the system calls of the nodes."""

import os
import re
import sys
import tempfile
from collections import Counter
from collections.abc import Iterable
from pathlib import Path

from processes import dev_cluster, output
from table import Table

KEYS = 50_000
VALUE_BYTES = 1_024
# The log stops growing within this many overwrites.
WARM_UP_PUTS = 5 * KEYS
STEADY_PUTS = 4 * KEYS
PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")
# The bytes before this offset of a log file are its head.
FIRST_FRAME_OFFSET = 8_192
# The trace shows this many bytes of each write. No frame or head starts with as many zeros.
SHOWN_BYTES = 16
CAUSES = ["Records", "Partial pages", "Zeros", "Cleaning", "Key files"]

WRITE = re.compile(r'pwrite64\(\d+<(?P<path>[^>]+)>, "(?P<data>.*)"(?:\.\.\.)?, (?P<length>\d+), (?P<offset>\d+)')
SYNC = re.compile(r"fdatasync\(\d+<(?P<path>[^>]+)>")


class Attribution:
    """The state of the log files, as far as it decides the cause of a write."""

    def __init__(self) -> None:
        # The cleaner fills a file before it writes the head, and the writer after it.
        self.files_with_head: set[str] = set()
        self.unsynced: dict[str, range] = {}

    def count(self, trace: Iterable[str]) -> Counter[str]:
        """Returns the bytes for each cause in the next lines of the trace."""
        counts: Counter[str] = Counter()
        for line in trace:
            if write := WRITE.search(line):
                offset = int(write["offset"])
                extent = range(offset, offset + int(write["length"]))
                if cause := self.on_write(write["path"], extent, is_zeros=write["data"] == r"\x00" * SHOWN_BYTES):
                    counts[cause] += len(extent)
            elif (sync := SYNC.search(line)) and (frames := self.unsynced.pop(sync["path"], None)):
                counts["Partial pages"] += frames.start % PAGE_BYTES + -frames.stop % PAGE_BYTES
        return counts

    def on_write(self, path: str, extent: range, is_zeros: bool) -> str | None:
        if path.endswith(".keys"):
            return "Key files"
        if not path.endswith(".log"):
            return None
        if is_zeros:
            return "Zeros"
        if extent.start < FIRST_FRAME_OFFSET:
            self.files_with_head.add(path)
            return "Records"
        if path not in self.files_with_head:
            return "Cleaning"
        self.unsynced[path] = range(self.unsynced.get(path, extent).start, extent.stop)
        return "Records"


def to_row(workload: str, counts: Counter[str], puts: int) -> dict[str, str]:
    if counts["Records"] < 3 * puts * VALUE_BYTES * 0.99:
        raise RuntimeError(f"the trace has only {counts['Records']} bytes of records for {puts} puts")
    causes = {cause: f"{counts[cause] / puts / 1_000:.1f}" for cause in CAUSES}
    return {"Workload": workload, **causes, "Total": f"{counts.total() / puts / 1_000:.1f}"}


def measure(program: Path) -> Table:
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        trace_path = directory / "trace"
        tracer = ["strace", "--daemonize", "--follow-forks", "--seccomp-bpf", "--trace=pwrite64,fdatasync"]
        tracer += ["--decode-fds=path", "-x", f"--string-limit={SHOWN_BYTES}", f"--output={trace_path}"]
        settings = ["namespaces.default.conflict=last-write-wins"]
        data = ["--config", f"{directory}/cluster/client.toml", "--keys", str(KEYS), "--value-size", str(VALUE_BYTES)]
        attribution = Attribution()

        with dev_cluster(program, directory, 3, settings, wrapper=tracer), trace_path.open() as trace:

            def overwrite(puts: int, seed: int) -> Counter[str]:
                print(f"overwriting {puts:,} keys", file=sys.stderr)
                output(program, "bench", *data, "--mix=put", "--warmup=0s", f"--count={puts}", f"--seed={seed}")
                return attribution.count(trace)

            attribution.count(trace)
            output(program, "bench", "load", *data)
            table = [to_row("Bulk load", attribution.count(trace), KEYS)]
            table.append(to_row("Puts, while the log grows", overwrite(KEYS, seed=1), KEYS))
            overwrite(WARM_UP_PUTS, seed=2)
            table.append(to_row("Puts, at a steady size", overwrite(STEADY_PUTS, seed=3), STEADY_PUTS))
            return table
