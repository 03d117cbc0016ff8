"""Rehearses production use on a local cluster of real processes, in about 20 minutes.

Three nodes with a memory limit serve a million sessions, counters, two full caches, a stream and a job queue with a
backlog of 500,000. Meanwhile, the backlog is trimmed, a backup runs, a node is killed and returns, and a fourth node
joins. Progress goes to standard error, and the report to standard output, also after an interruption. Needs Linux.

The exit status is 0 if all checks pass, 1 if a check fails, 2 if the run cannot start, and 130 if it is interrupted.
"""

import argparse
import contextlib
import shutil
import signal
import sys
import tempfile
from pathlib import Path
from types import FrameType

from cluster import Cluster, ClusterError
from plan import Plan
from recorder import Recorder
from report import Report
from scenario import Scenario

STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="benches/rehearsal/run", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("program", help="the dynamomini executable, preferably a release build")
    parser.add_argument(
        "--engine", choices=["embedded", "redis"], default="embedded", help="the storage engine (default: embedded)"
    )
    parser.add_argument(
        "--scale",
        type=float,
        default=1.0,
        help="the share of the data, from 0.001 to 1; durations and rates shrink by its square root (default: 1)",
    )
    parser.add_argument("--json", action="store_true", help="print the report as JSON")
    parser.add_argument("--dir", type=Path, help="keep the data and logs in this new directory (default: delete them)")
    parser.add_argument("--base-port", type=int, metavar="PORT", help="the first of 40 ports (default: a free range)")
    parser.add_argument(
        "--timeout",
        type=int,
        default=600,
        metavar="SECONDS",
        help="the time limit of the idle phase and of the final read; loading gets twice as long (default: 600)",
    )
    parser.add_argument(
        "--inject-loss",
        action="store_true",
        help="test the rehearsal itself: alter 2 sessions, 2 counters, 3 jobs and 2 events, which gives 9 violations",
    )
    arguments = parser.parse_args()
    if not 0.001 <= arguments.scale <= 1:
        parser.error("--scale must be between 0.001 and 1")
    if arguments.timeout <= 0:
        parser.error("--timeout must be positive")
    if shutil.which(arguments.program) is None:
        parser.error(f"{arguments.program} is not an executable file")
    return arguments


def ignore_stop_signals() -> None:
    """Keeps a further Ctrl-C from interrupting the cleanup."""
    for number in STOP_SIGNALS:
        signal.signal(number, signal.SIG_IGN)


def interrupt(_number: int, _frame: FrameType | None) -> None:
    ignore_stop_signals()
    raise KeyboardInterrupt


def rehearse(arguments: argparse.Namespace, directory: Path) -> Report:
    plan = Plan(arguments.scale)
    recorder = Recorder()
    cluster = Cluster(arguments.program, directory, recorder)
    scenario = Scenario(cluster, plan, arguments.timeout)
    sizes = f"a memory limit of {plan.memory_limit_mib()} MiB and a value cache of {plan.value_cache_mib()} MiB"
    recorder.progress(f"three nodes in {directory}, each with {sizes}")
    try:
        cluster.start(plan, arguments.engine, arguments.base_port)
        interrupted = False
        try:
            scenario.run(arguments.inject_loss)
        except ClusterError as error:
            recorder.error("rehearsal", "stopped early", str(error))
        except KeyboardInterrupt:
            interrupted = True
        scenario.finish_bystander()
        return scenario.report(arguments.engine, interrupted)
    finally:
        ignore_stop_signals()
        for workload in scenario.workloads:
            workload.stop.set()
        if scenario.bystander is not None:
            scenario.bystander.kill()
        cluster.stop()


def main() -> int:
    arguments = parse_arguments()
    for number in STOP_SIGNALS:
        # `nohup` ignores SIGHUP so that the run survives its terminal.
        if number != signal.SIGHUP or signal.getsignal(number) != signal.SIG_IGN:
            signal.signal(number, interrupt)
    try:
        with contextlib.ExitStack() as cleanup:
            if arguments.dir is None:
                directory = Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="rehearsal-")))
            else:
                directory = arguments.dir.resolve()
                directory.mkdir(parents=True)
            report = rehearse(arguments, directory)
    except KeyboardInterrupt:
        print("interrupted; all processes have been stopped", file=sys.stderr)
        return 130
    except (ClusterError, OSError) as error:
        print(f"failed to run the rehearsal: {error}", file=sys.stderr)
        return 2
    if arguments.json:
        report.print_json()
    else:
        report.print_text()
    if report.interrupted:
        return 130
    return 0 if report.passed() else 1


if __name__ == "__main__":
    sys.exit(main())
