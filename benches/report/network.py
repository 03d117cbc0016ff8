"""Measures requests on slow and lossy links with the network lab."""

import subprocess
import sys
import tempfile
from pathlib import Path

from table import Table, from_tsv, number

LOSS_PERCENTS = "0,1,5,10,20,30"
LINK_PROFILES = "wan,wifi-bad,satellite-geo"
SECONDS = 10
# The mean length of a burst of losses.
BURST_MS = 20


def lab_program(program: Path) -> Path:
    return program.with_name("netlab")


def run_lab(program: Path, result: str, *arguments: str) -> Table:
    with tempfile.TemporaryDirectory() as directory:
        command: list[str | Path] = [lab_program(program), *arguments, "--seconds", str(SECONDS), "--program", program]
        subprocess.run(command, cwd=directory, stdout=sys.stderr, check=True)
        table = from_tsv(Path(directory, "netem-results", result))
    if any(row["unmodelled"] != "0" for row in table):
        raise RuntimeError("the lab has dropped packets unintentionally; run it on an idle machine")
    return table


def loss(program: Path, *link_options: str) -> Table:
    operations = {"put": "DynamoMini put", "get": "DynamoMini get", "redis": "Redis SET and WAIT 1"}
    table = [
        {
            "Operation": operations[row["what"]],
            "Loss (%)": row["loss_percent"],
            "p50": row["p50_rtt"],
            "p99": row["p99_rtt"],
            "Errors": str(int(row["errors"]) + int(row["not_begun"])),
        }
        for row in run_lab(
            program, "sweep.tsv", "sweep", "--losses", LOSS_PERCENTS, "--storage", "memory", *link_options
        )
    ]
    return sorted(table, key=lambda row: number(row["Loss (%)"]))


def bursts(program: Path) -> Table:
    return loss(program, "--burst", str(BURST_MS))


def by_loss(table: Table) -> Table:
    """Rearranges the result of `loss` into one row for each loss rate."""

    def describe(row: dict[str, str]) -> str:
        failures = f" ({row['Errors']} requests failed)" if int(row["Errors"]) else ""
        return f"{row['p50']}, {row['p99']}{failures}"

    result = []
    for percent in dict.fromkeys(row["Loss (%)"] for row in table):
        rows = [row for row in table if row["Loss (%)"] == percent]
        result.append({"Loss (%)": percent} | {f"{row['Operation']}: p50, p99": describe(row) for row in rows})
    return result


def links(program: Path) -> Table:
    columns = {
        "profile": "Profile",
        "per_second": "Operations/s",
        "p50_ms": "p50 (ms)",
        "p99_ms": "p99 (ms)",
        "errors": "Errors",
        "suspicions": "False suspicions",
        "detected_all_s": "Crash detected by all (s)",
    }
    table = run_lab(program, "ladder.tsv", "run", "--nodes", "3", "--engines", "embedded", "--profiles", LINK_PROFILES)
    return [{new: row[old] for old, new in columns.items()} for row in table]
