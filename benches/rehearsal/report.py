"""Judges a rehearsal and prints the result."""

import json
import os
from collections.abc import Sequence
from dataclasses import asdict, dataclass

from bystander import Waits
from cache import CacheUsage
from cluster import Peaks
from jobs import Trim
from plan import NAMESPACES
from recorder import Group, total

# Enough for a node's network threads, its write loops and a small pool for the disk.
THREAD_LIMIT = 64 + (os.cpu_count() or 1)
QUOTA_TOLERANCE = 0.1


@dataclass
class Check:
    name: str
    passed: bool
    detail: str


@dataclass
class Report:
    engine: str
    scale: float
    memory_limit_mib: int
    interrupted: bool
    phase_seconds: dict[str, float]
    commands: dict[str, int]
    errors: list[Group]
    expected_errors: list[Group]
    violations: list[Group]
    unverified: list[str]
    operations: list[Check]
    bystander: Waits
    nodes: dict[str, Peaks]
    caches: dict[str, CacheUsage]
    large_trims: list[Trim]

    def checks(self) -> list[Check]:
        memory = max((peaks.memory_mib for peaks in self.nodes.values()), default=0)
        threads = max((peaks.threads for peaks in self.nodes.values()), default=0)
        errors = f"{total(self.errors):,}, and {total(self.expected_errors):,} at the killed node"
        violations = f"{total(self.violations):,}"
        if self.unverified:
            violations += f"; failed to read all data of: {', '.join(self.unverified)}"
        return [
            Check("errors", not self.errors, errors),
            Check("lost writes", not self.violations and not self.unverified, violations),
            Check("memory", memory < self.memory_limit_mib, f"peak {memory:.0f} MiB, limit {self.memory_limit_mib}"),
            Check("threads", threads <= THREAD_LIMIT, f"peak {threads}, limit {THREAD_LIMIT}"),
            *(check_quota(name, usage) for name, usage in self.caches.items()),
            *self.operations,
        ]

    def passed(self) -> bool:
        return not self.interrupted and all(check.passed for check in self.checks())

    def print_json(self) -> None:
        checks = [asdict(check) for check in self.checks()]
        print(json.dumps({"passed": self.passed(), "checks": checks, **asdict(self)}, indent=2))

    def print_text(self) -> None:
        rows: list[Sequence[object]] = []
        for phase, seconds in self.phase_seconds.items():
            longest = self.bystander.longest_ms.get(phase, {})
            waits = [longest.get(namespace, "-") for namespace in NAMESPACES]
            rows.append([phase, f"{seconds:.0f} s", *waits, self.bystander.timer_delay_ms.get(phase, "-")])
        print_table("The bystander's longest wait (ms)", ["phase", "duration", *NAMESPACES, "timer delay"], rows)

        rows = []
        for name, peaks in self.nodes.items():
            memory = f"{peaks.memory_mib:.0f} ({peaks.memory_phase})"
            threads = f"{peaks.threads} ({peaks.threads_phase})"
            rows.append([name, memory, threads, peaks.disk_mib, peaks.redis_server_mib or "-"])
        print_table("Peaks", ["node", "memory (MiB)", "threads", "disk (MiB)", "redis-server (MiB)"], rows)

        rows = [[f"{trim.jobs:,}", trim.seconds, trim.outcome] for trim in self.large_trims]
        print_table("Large trims", ["jobs", "seconds", "outcome"], rows)
        rows = [[workload, f"{count:,}"] for workload, count in sorted(self.commands.items())]
        print_table("Commands", ["workload", "sent"], rows)
        print_groups("Errors", self.errors)
        print_groups("Lost writes and other violations", self.violations)
        rows = [[check.name, "ok" if check.passed else "FAILED", check.detail] for check in self.checks()]
        print_table("Checks", ["check", "result", "detail"], rows)
        verdict = "passed" if self.passed() else "FAILED"
        if self.interrupted:
            verdict = f"was interrupted in the {list(self.phase_seconds)[-1]} phase"
        print(f"\nThe rehearsal {verdict} with the {self.engine} engine at scale {self.scale:g}.")


def check_quota(name: str, usage: CacheUsage) -> Check:
    if usage.lowest_bytes is None or usage.highest_bytes is None:
        return Check(f"quota of {name}", False, "no node has reported the usage")
    lowest = usage.lowest_bytes / usage.quota_bytes
    highest = usage.highest_bytes / usage.quota_bytes
    passed = lowest >= 1 - QUOTA_TOLERANCE and highest <= 1 + QUOTA_TOLERANCE
    detail = f"{lowest:.1%} to {highest:.1%} used"
    if usage.counted_bytes is not None:
        # The count omits keys and overhead, so it can only prove that the cache is too large.
        counted = usage.counted_bytes / usage.quota_bytes
        passed = passed and counted <= 1 + QUOTA_TOLERANCE
        detail += f"; the values alone take {counted:.1%} at the end"
    return Check(f"quota of {name}", passed, detail)


def print_groups(title: str, groups: list[Group]) -> None:
    if groups:
        print(f"\n{title}")
    for group in sorted(groups, key=lambda group: (group.workload, group.kind)):
        phases = ", ".join(f"{phase} {count:,}" for phase, count in group.phases.items())
        print(f"  {group.workload}, {group.kind}: {group.count:,} ({phases})\n      {group.example}")


def print_table(title: str, header: Sequence[object], rows: list[Sequence[object]]) -> None:
    lines = [[str(cell) for cell in row] for row in [header, *rows]]
    widths = [max(map(len, column)) for column in zip(*lines)]
    print(f"\n{title}")
    for line in lines:
        print("  " + "  ".join(cell.ljust(width) for cell, width in zip(line, widths)).rstrip())
