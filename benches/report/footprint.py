"""Measures the memory, the disk space and the startup time of one node."""

import contextlib
import json
import sys
import tempfile
import time
import urllib.request
from pathlib import Path

from processes import DEPLOYED, dev_cluster, output, server, wait_until
from table import Table

SIZES = [0, 1_000_000, 3_000_000]
VALUE_BYTES = 100


def resident_mib(pid: int) -> str:
    [line] = [line for line in Path(f"/proc/{pid}/status").read_text().splitlines() if line.startswith("VmRSS:")]
    return str(int(line.split()[1]) // 1024)


def is_ready(admin: str) -> bool:
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with contextlib.suppress(OSError), opener.open(f"http://{admin}/health/ready", timeout=5):
        return True
    return False


def measure_size(program: Path, directory: Path, keys: int) -> dict[str, str]:
    client = directory / "cluster/client.toml"
    with dev_cluster(program, directory, 1, []) as [node]:
        if keys > 0:
            output(program, "bench", "load", "--config", client, "--keys", str(keys), "--value-size", str(VALUE_BYTES))
        row = {"Keys": str(keys), "Memory after loading (MiB)": resident_mib(node["pid"])}

    # The first start follows the graceful shutdown above, and the second one follows a kill.
    seconds = []
    for _ in range(2):
        started = time.monotonic()
        command: list[str | Path] = [program, "node", "--config", node["config"]]
        command += [f"--set={setting}" for setting in DEPLOYED]
        with server(command, directory / "node.log", "") as process:
            wait_until("the node is ready", lambda: is_ready(node["admin"]))
            seconds.append(f"{time.monotonic() - started:.1f}")
            row.setdefault("Memory after a restart (MiB)", resident_mib(process.pid))
            [status] = json.loads(output(program, "status", "--json", "--config", client))["nodes"]
            if status["keys"] < keys:
                raise RuntimeError(f"the node has {status['keys']} of {keys} keys after a restart")
            # A write makes the files that were saved at the shutdown outdated.
            output(program, "set", "--config", client, "marker", "value")
            process.kill()

    disk = output("du", "--summarize", "--block-size=1M", node["dir"]).split()[0]
    return row | {"Disk (MiB)": disk, "Startup (s)": seconds[0], "Startup after a kill (s)": seconds[1]}


def measure(program: Path) -> Table:
    table = []
    for keys in SIZES:
        print(f"loading {keys:,} keys", file=sys.stderr)
        with tempfile.TemporaryDirectory() as directory:
            table.append(measure_size(program, Path(directory), keys))
    return table
