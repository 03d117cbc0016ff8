"""Runs the rehearsal, and turns its reports into a table."""

import json
import subprocess
from pathlib import Path
from typing import Any

from table import Table

ENGINES = ["embedded", "redis"]


def parse(text: str) -> dict[str, Any]:
    """Parses the output of `benches/rehearsal/run --json`. A failed check is a result, but a partial run is an error."""
    report: dict[str, Any] = json.loads(text)
    if report["scale"] != 1 or report["interrupted"] or "verify" not in report["phase_seconds"]:
        raise ValueError("it is not the report of a complete rehearsal at scale 1")
    return report


def to_column(report: dict[str, Any]) -> dict[str, str]:
    def peak(measure: str) -> float:
        return float(max(node[measure] for node in report["nodes"].values()))

    def longest_wait_ms(phases: list[str]) -> str:
        return str(max(wait for phase in phases for wait in report["bystander"]["longest_ms"][phase].values()))

    failed = [check["name"] for check in report["checks"] if not check["passed"]]
    return {
        "Failed checks": ", ".join(failed) or "None",
        "Commands": str(sum(report["commands"].values())),
        "Errors, except at the killed node": str(sum(group["count"] for group in report["errors"])),
        "Lost writes": str(sum(group["count"] for group in report["violations"])),
        "Memory limit of a node (MiB)": str(report["memory_limit_mib"]),
        "Peak memory of a node (MiB)": f"{peak('memory_mib'):.0f}",
        "Peak memory of its Redis server (MiB)": f"{peak('redis_server_mib'):.0f}"
        if report["engine"] == "redis"
        else "-",
        "Peak disk use of a node (MiB)": f"{peak('disk_mib'):.0f}",
        "Longest wait under steady load (ms)": longest_wait_ms(["steady"]),
        "Longest wait in any phase (ms)": longest_wait_ms(list(report["bystander"]["longest_ms"])),
    }


def measure(program: Path, engine: str) -> Table:
    command: list[str | Path] = ["benches/rehearsal/run", program, "--engine", engine, "--json"]
    result = subprocess.run(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True, check=False)
    # The status 1 means that a check has failed.
    if result.returncode != 1:
        result.check_returncode()
    return [to_column(parse(result.stdout))]


def side_by_side(columns: dict[str, dict[str, str]]) -> Table:
    """Returns a table with one column for each engine."""
    measures = next(iter(columns.values()))
    return [
        {"Measure": measure} | {f"`{engine}` engine": column[measure] for engine, column in columns.items()}
        for measure in measures
    ]
