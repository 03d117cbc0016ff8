"""A client that sends one small command to each namespace every 10 ms, and measures how long it waits.

It runs in a separate process, so that the workloads' threads cannot delay it. The process takes the ports of the nodes
as arguments, and reads the name of each new phase from standard input. When that closes, it prints its result as JSON.
"""

import json
import subprocess
import sys
import threading
import time
from dataclasses import asdict, dataclass, field
from functools import partial

from connection import Command, Connection, Failure
from plan import NAMESPACES
from recorder import Group, Recorder
from workload import ticks

INTERVAL_SECONDS = 0.01
# One in this number of commands is a write. The number is odd, so that the writes alternate between two nodes.
WRITE_PERIOD = 11


@dataclass
class Waits:
    # The longest wait for a reply, by the phase in which the command was sent and by namespace.
    longest_ms: dict[str, dict[str, int]] = field(default_factory=dict)
    # The longest delay of a timer in each phase. A wait of this length can be due to a busy machine.
    timer_delay_ms: dict[str, int] = field(default_factory=dict)


class Bystander:
    """The rehearsal's handle to the bystander process."""

    def __init__(self, ports: list[int]) -> None:
        self.process = subprocess.Popen(
            [sys.executable, "-B", __file__, *map(str, ports)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            bufsize=0,
            start_new_session=True,
        )

    def enter_phase(self, phase: str, elapsed: float) -> None:
        assert self.process.stdin is not None
        self.process.stdin.write(f"{phase} {elapsed}\n".encode())

    def finish(self, recorder: Recorder) -> Waits:
        """Stops the process, and adds its commands and errors to the recorder."""
        output, _ = self.process.communicate()
        result = json.loads(output)
        for workload, count in result["commands"].items():
            recorder.count_commands(workload, count)
        with recorder.lock:
            recorder.errors.extend(Group(**group) for group in result["errors"])
        return Waits(**result["waits"])

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()


def probe(namespace: str, recorder: Recorder, waits: Waits, stop: threading.Event) -> None:
    workload = f"bystander/{namespace}"
    connections = [Connection(int(port), NAMESPACES.index(namespace)) for port in sys.argv[1:]]
    for turn, _ in enumerate(ticks(INTERVAL_SECONDS, stop)):
        key = f"bystander:{turn % 16}"
        command: Command = ("SET", key, turn) if turn % WRITE_PERIOD == 0 else ("GET", key)
        longest = waits.longest_ms.setdefault(recorder.phase, dict.fromkeys(NAMESPACES, 0))
        started = time.monotonic()
        reply = connections[turn % len(connections)].pipeline([command])[0]
        longest[namespace] = max(longest[namespace], round(1000 * (time.monotonic() - started)))
        recorder.count_commands(workload, 1)
        if isinstance(reply, Failure):
            recorder.error(workload, reply.kind, f"{command[0]!s}: {reply.message}")


def measure_timer_delay(recorder: Recorder, waits: Waits, stop: threading.Event) -> None:
    interval = 0.05
    while not stop.is_set():
        phase = recorder.phase
        due = time.monotonic() + interval
        time.sleep(interval)
        delay_ms = round(1000 * (time.monotonic() - due))
        waits.timer_delay_ms[phase] = max(waits.timer_delay_ms.get(phase, 0), delay_ms)


def main() -> None:
    recorder = Recorder()
    waits = Waits()
    stop = threading.Event()
    threads: list[threading.Thread] = []
    for line in sys.stdin:
        recorder.phase, elapsed = line.split()
        if not threads:
            recorder.started -= float(elapsed)
            threads.append(recorder.start_thread(partial(measure_timer_delay, recorder, waits, stop)))
            for namespace in NAMESPACES:
                threads.append(recorder.start_thread(partial(probe, namespace, recorder, waits, stop)))
    stop.set()
    for thread in threads:
        thread.join()
    errors = [asdict(group) for group in recorder.errors]
    print(json.dumps({"commands": recorder.commands, "errors": errors, "waits": asdict(waits)}))


if __name__ == "__main__":
    main()
