"""Measures the throughput and the CPU time of a job queue with BullMQ."""

import os
import statistics
import subprocess
import sys
import time
from dataclasses import dataclass
from pathlib import Path

from processes import TARGET, output, wait_until
from table import Table, spread
from throughput import HOST, RUNS, Servers, cpu_seconds, started, systems

PACKAGES = ["bullmq@6.9.0", "ioredis@6"]
PACKAGE_DIRECTORY = TARGET / "benchmarks/node"
COMPARED = ["DynamoMini", "Redis, synced"]
# After this many jobs, BullMQ's stream of events has reached its limit of 10,000 entries, so the runs include its trimming.
WARM_UP_JOBS = 4_000
RUN_SECONDS = 5


@dataclass
class Sample:
    jobs: int
    seconds: float
    cpu_seconds: float


def take_sample(application: subprocess.Popen[bytes], servers: Servers) -> Sample:
    assert application.stdin and application.stdout
    application.stdin.write(b"\n")
    line = application.stdout.readline()
    if not line:
        raise RuntimeError("the BullMQ application has failed")
    return Sample(int(line), time.monotonic(), cpu_seconds(servers.pids))


def measure_system(servers: Servers) -> dict[str, str]:
    command: list[str | Path] = ["node", Path(__file__).with_name("jobs.js"), HOST, str(servers.port)]
    environment = os.environ | {"NODE_PATH": str(PACKAGE_DIRECTORY / "node_modules")}
    rates = []
    cpu_us = []
    # The end of the block closes the application's input, which makes it exit.
    with subprocess.Popen(
        command, bufsize=0, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=environment
    ) as application:
        wait_until("the warm-up has finished", lambda: take_sample(application, servers).jobs >= WARM_UP_JOBS)
        for _ in range(RUNS):
            before = take_sample(application, servers)
            time.sleep(RUN_SECONDS)
            after = take_sample(application, servers)
            jobs = after.jobs - before.jobs
            if jobs == 0:
                raise RuntimeError(f"no job was completed in {RUN_SECONDS} s")
            rates.append(jobs / (after.seconds - before.seconds))
            cpu_us.append((after.cpu_seconds - before.cpu_seconds) / jobs * 1e6)
    cells = {
        "Jobs/s": f"{statistics.median(rates):.0f}",
        "Spread (%)": spread(rates),
        "Server CPU per job (µs)": f"{statistics.median(cpu_us):.0f}",
    }
    print(cells, file=sys.stderr)
    return cells


def measure(program: Path) -> Table:
    flags = ["--no-audit", "--no-fund", "--ignore-scripts", "--prefer-offline"]
    output("npm", "install", *flags, "--prefix", PACKAGE_DIRECTORY, *PACKAGES)
    table = []
    for name in COMPARED:
        with started(systems(program)[name]) as servers:
            table.append({"System": name} | measure_system(servers))
    return table
