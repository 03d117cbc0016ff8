"""The phases of a rehearsal."""

import copy
import threading
import time
from functools import partial

from bystander import Bystander, Waits
from cache import Cache
from cluster import Cluster, ClusterError
from counters import Counters
from events import Events
from jobs import Jobs
from monitor import monitor
from plan import CACHE_QUOTAS, Plan
from recorder import total
from report import Check, Report
from sessions import Sessions
from workload import Task, Workload

PROGRESS_SECONDS = 15


class Scenario:
    def __init__(self, cluster: Cluster, plan: Plan, timeout: float) -> None:
        self.cluster = cluster
        self.plan = plan
        self.timeout = timeout
        self.recorder = cluster.recorder
        self.sessions = Sessions(cluster, plan)
        self.counters = Counters(cluster, plan)
        self.jobs = Jobs(cluster, plan)
        self.events = Events(cluster, plan)
        self.caches = [Cache(name, cluster, plan) for name in CACHE_QUOTAS]
        self.workloads: list[Workload] = [self.sessions, self.counters, self.jobs, self.events, *self.caches]
        self.bystander: Bystander | None = None
        self.waits = Waits()
        self.phase_starts = {self.recorder.phase: 0.0}
        self.operations = {name: Check(name, False, "not started") for name in ("backup", "restart", "join")}

    def run(self, inject_loss: bool) -> None:
        plan = self.plan
        cluster = self.cluster
        start_thread = self.recorder.start_thread
        victim = self.jobs.find_sequencer()
        start_thread(self.print_progress)

        self.enter_phase("load", f"writing {len(self.sessions.numbers):,} sessions and {self.jobs.next_number:,} jobs")
        loaders = [start_thread(task) for workload in self.workloads for task in workload.load_tasks()]
        if not self.wait(loaders, 2 * self.timeout):
            self.recorder.error("rehearsal", "load timed out", "the run continues with part of the data")
        self.stop_tasks(loaders)

        self.bystander = Bystander([node.redis_port for node in cluster.nodes if node is not victim])
        self.enter_phase("steady", "starting the workloads, the monitor and the bystander")
        traffic = [start_thread(task) for workload in self.workloads for task in workload.traffic_tasks()]
        stop_monitor = threading.Event()
        traffic.append(start_thread(partial(monitor, cluster, stop_monitor)))
        time.sleep(plan.seconds(30))

        self.enter_phase("trim", "removing large ranges from the backlog")
        self.jobs.trim_large_ranges()

        # Background work yields to requests, so its duration depends on the machine. An operation that outlasts its
        # phase continues during the next phases, and finally gets time on an idle cluster.
        self.enter_phase("backup", "creating and verifying a backup")
        backup = self.start_operation("backup", cluster.back_up)
        self.wait([backup], plan.seconds(180))

        self.enter_phase("outage", f"killing {victim.name}")
        cluster.kill(victim)
        time.sleep(plan.seconds(30))

        self.enter_phase("restart", f"restarting {victim.name}")
        restart = self.start_operation("restart", partial(cluster.restart, victim))
        self.wait([restart], 60)
        time.sleep(plan.seconds(20))

        self.enter_phase("join", "adding a fourth node")
        join = self.start_operation("join", cluster.join)
        if self.wait([join], plan.seconds(240)):
            time.sleep(plan.seconds(15))

        stop_monitor.set()
        self.stop_tasks(traffic)
        self.finish_bystander()
        if any(thread.is_alive() for thread in (backup, restart, join)):
            self.enter_phase("idle", "waiting for the unfinished operations without traffic")
            self.wait([backup, restart, join], self.timeout)

        self.enter_phase("verify", "reading all data")
        if inject_loss:
            self.sessions.inject_loss()
            self.counters.inject_loss()
            self.jobs.inject_loss()
            self.events.inject_loss()
        readers = [start_thread(workload.verify) for workload in self.workloads]
        self.wait(readers, self.timeout)
        self.stop_tasks(readers)

    def enter_phase(self, phase: str, description: str) -> None:
        self.recorder.phase = phase
        self.phase_starts[phase] = self.recorder.elapsed()
        self.recorder.progress(description)
        if self.bystander is not None:
            self.bystander.enter_phase(phase, self.recorder.elapsed())

    def finish_bystander(self) -> None:
        if self.bystander is not None:
            self.waits = self.bystander.finish(self.recorder)
            self.bystander = None

    def start_operation(self, name: str, operation: Task) -> threading.Thread:
        check = self.operations[name]
        check.detail = "did not finish"

        def run() -> None:
            started = time.monotonic()
            try:
                operation()
                check.passed = True
                check.detail = f"finished after {time.monotonic() - started:.0f} s, in the {self.recorder.phase} phase"
            except ClusterError as error:
                check.detail = f"failed: {error}"
            if not self.cluster.stopping.is_set():
                self.recorder.progress(f"the {name} {check.detail}")

        return self.recorder.start_thread(run)

    def wait(self, threads: list[threading.Thread], seconds: float) -> bool:
        """Returns whether the threads finish in time. Raises ClusterError if too many nodes have crashed to continue."""
        deadline = time.monotonic() + seconds
        while any(thread.is_alive() for thread in threads):
            if sum(node.exited and not node.killed for node in self.cluster.nodes) >= 2:
                raise ClusterError("two nodes have exited, so some keys have no quorum")
            if time.monotonic() > deadline:
                return False
            time.sleep(0.2)
        return True

    def stop_tasks(self, threads: list[threading.Thread]) -> None:
        """Stops the workloads' tasks. Every command has a timeout, so a stalled node cannot block this for long."""
        for workload in self.workloads:
            workload.stop.set()
        for thread in threads:
            thread.join()
        for workload in self.workloads:
            workload.stop.clear()

    def print_progress(self) -> None:
        while not self.cluster.stopping.wait(PROGRESS_SECONDS):
            memory = max((peaks.memory_mib for peaks in self.cluster.peaks.copy().values()), default=0)
            with self.recorder.lock:
                commands = self.recorder.commands.total()
                errors = total(self.recorder.errors)
            self.recorder.progress(f"{commands:,} commands, {errors:,} errors, peak memory {memory:.0f} MiB")

    def report(self, engine: str, interrupted: bool) -> Report:
        """Returns a snapshot of the results, which threads that are still running cannot change."""
        ends = [*list(self.phase_starts.values())[1:], self.recorder.elapsed()]
        seconds = {phase: round(end - start, 1) for (phase, start), end in zip(self.phase_starts.items(), ends)}
        with self.recorder.lock:
            report = Report(
                engine=engine,
                scale=self.plan.scale,
                memory_limit_mib=self.plan.memory_limit_mib(),
                interrupted=interrupted,
                phase_seconds=seconds,
                commands=dict(self.recorder.commands),
                errors=self.recorder.errors,
                expected_errors=self.recorder.expected_errors,
                violations=self.recorder.violations,
                unverified=[workload.name for workload in self.workloads if not workload.verified],
                operations=list(self.operations.values()),
                bystander=self.waits,
                nodes=self.cluster.peaks.copy(),
                caches={cache.name: cache.usage for cache in self.caches},
                large_trims=self.jobs.large_trims,
            )
            return copy.deepcopy(report)
