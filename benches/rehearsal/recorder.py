"""Collects the observations of all threads."""

import sys
import threading
import time
import traceback
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field


@dataclass
class Group:
    """The errors or violations of one kind in one workload."""

    workload: str
    kind: str
    example: str
    count: int = 0
    phases: dict[str, int] = field(default_factory=dict)


class Recorder:
    def __init__(self) -> None:
        self.started = time.monotonic()
        self.lock = threading.Lock()
        self.phase = "start"
        self.commands: Counter[str] = Counter()
        self.errors: list[Group] = []
        # The commands that failed because the rehearsal killed their node.
        self.expected_errors: list[Group] = []
        # Lost writes, and other replies that contradict an acknowledged write.
        self.violations: list[Group] = []

    def elapsed(self) -> float:
        return time.monotonic() - self.started

    def progress(self, message: str) -> None:
        minutes, seconds = divmod(int(self.elapsed()), 60)
        sys.stderr.write(f"{minutes:2}:{seconds:02} {self.phase}: {message}\n")

    def count_commands(self, workload: str, count: int) -> None:
        with self.lock:
            self.commands[workload] += count

    def error(self, workload: str, kind: str, example: str) -> None:
        self.add(self.errors, workload, kind, example)

    def violation(self, workload: str, kind: str, example: str) -> None:
        self.add(self.violations, workload, kind, example)

    def add(self, groups: list[Group], workload: str, kind: str, example: str) -> None:
        with self.lock:
            group = next((group for group in groups if group.workload == workload and group.kind == kind), None)
            if group is None:
                group = Group(workload, kind, example)
                groups.append(group)
                if groups is not self.expected_errors:
                    self.progress(f"{workload}: {kind}: {example}")
            group.count += 1
            group.phases[self.phase] = group.phases.get(self.phase, 0) + 1

    def start_thread(self, task: Callable[[], None]) -> threading.Thread:
        """Runs a task in the background. An exception in the task fails the rehearsal without stopping it."""

        def guarded() -> None:
            try:
                task()
            except Exception as error:  # noqa: BLE001
                self.error("rehearsal", type(error).__name__, traceback.format_exc())

        thread = threading.Thread(target=guarded, daemon=True)
        thread.start()
        return thread


def total(groups: list[Group]) -> int:
    return sum(group.count for group in groups)
