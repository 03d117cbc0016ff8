"""The benchmarks of the report. Each returns its tables by the names of their places in the documents."""

import os
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path

import failures
import footprint
from processes import output
from table import Table, from_markdown, from_tsv, number

TARGET = Path(os.environ.get("CARGO_TARGET_DIR", "target")).resolve()
PROGRAM = TARGET / "release/dynamomini"
NETLAB = TARGET / "release/netlab"

LINK_PROFILES = ["lan", "wan", "wifi-bad", "4g", "satellite-geo"]
# A brief stall of the machine can double the p99 of a single run.
LOSS_RUNS = 3

Tables = dict[str, Table]


def harness(name: str, *arguments: str) -> list[str]:
    """Returns the command that runs a benchmark program.

    The program gets the profile `sim`, because `cargo bench` would optimize a second copy of the whole crate for as long as
    the release build takes. The load generators in these programs mostly wait in system calls and optimized dependencies.
    """
    cargo = ["cargo", "bench", "--locked", "--profile", "sim", "--all-features", "--package", "dynamomini"]
    return [*cargo, "--bench", name, "--", "--program", str(PROGRAM), *arguments]


def requests() -> Tables:
    table = from_markdown(output(*harness("peers", "--nodes", "3", "--seconds", "3", "3", "embedded,redis")))
    return {"requests": [{heading: cell for heading, cell in row.items() if heading != "Nodes"} for row in table]}


def commands() -> Tables:
    return {"commands": from_markdown(output("benches/redis-listener", PROGRAM, "--seconds", "3"))}


def run_lab(directory: Path, result: Path, *arguments: str | Path) -> Table:
    subprocess.run([NETLAB, *arguments, "--program", PROGRAM], cwd=directory, stdout=sys.stderr, check=True)
    table = from_tsv(directory / result)
    if any(row["unmodelled"] != "0" for row in table):
        raise RuntimeError("the lab has dropped packets unintentionally; run it on an idle machine")
    return table


def loss(directory: Path) -> Table:
    """Returns the median latencies and the total errors of several runs, for each operation and loss rate."""
    operations = {"put": "DynamoMini put", "get": "DynamoMini get", "redis": "Redis SET and WAIT 1"}
    percentiles = {"p50_rtt": "p50", "p99_rtt": "p99", "p99_9_rtt": "p99.9"}

    runs: dict[tuple[str, str], Table] = {}
    for run in range(LOSS_RUNS):
        result = Path(f"trips-{run}.tsv")
        for row in run_lab(directory, result, "trips", "--seconds", "10", "--storage", "memory", "--out", result):
            runs.setdefault((row["what"], row["loss_percent"]), []).append(row)

    table = [
        {"Operation": operations[what], "Loss (%)": percent}
        | {new: f"{statistics.median(number(row[old]) for row in rows):.2f}" for old, new in percentiles.items()}
        | {"Errors": str(sum(int(row["errors"]) + int(row["not_begun"]) for row in rows))}
        for (what, percent), rows in runs.items()
    ]
    return sorted(table, key=lambda row: number(row["Loss (%)"]))


def links(directory: Path) -> Table:
    columns = {
        "profile": "Profile",
        "per_second": "Operations/s",
        "p50_ms": "p50 (ms)",
        "p99_ms": "p99 (ms)",
        "errors": "Errors",
        "suspicions": "False suspicions",
        "detected_all_s": "Crash detected by all (s)",
    }
    cluster = ["--nodes", "3", "--engines", "embedded", "--profiles", ",".join(LINK_PROFILES)]
    table = run_lab(directory, Path("netem-results/ladder.tsv"), "run", *cluster)
    return [{new: row[old] for old, new in columns.items()} for row in table]


def network() -> Tables:
    with tempfile.TemporaryDirectory() as directory:
        return {"loss": loss(Path(directory)), "links": links(Path(directory))}


SECTIONS: dict[str, Callable[[], Tables]] = {
    "requests": requests,
    "commands": commands,
    "failures": lambda: {"failures": failures.measure(PROGRAM)},
    "network": network,
    "footprint": lambda: {"footprint": footprint.measure(PROGRAM)},
}
