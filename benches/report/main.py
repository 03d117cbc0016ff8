"""Runs the benchmarks on a release build, and writes their figures to the pages in `DOCUMENTS`.

It needs root, Redis, iproute2, nftables, strace, Node.js with npm, and an idle machine. The two rehearsals take half
an hour, and the other sections about 30 minutes. Results are kept in target/benchmarks for each commit of the program, so
an interrupted run resumes. The documents never mix commits: a section without a result is shown as not measured.
"""

import argparse
import json
import os
import platform
import re
import shutil
import subprocess
import sys
import time
import traceback
from collections.abc import Callable
from functools import partial
from pathlib import Path

import disk_writes
import failures
import footprint
import jobs
import network
import rehearsal
import throughput
from plots import PLOTS
from processes import TARGET, output
from table import Table, number, rounded, row_with, to_markdown

DOCUMENTS = [Path("docs/reference/benchmarks.md"), Path("benches/README.md"), Path("README.md")]
IMAGES = Path("docs/images")
# The files from which the program is built.
SOURCES = ["src", "build.rs", "Cargo.toml", "Cargo.lock"]
BLOCK = re.compile(r"(<!-- benchmark: ([a-z-]+) -->\n).*?(<!-- end of benchmark -->)", re.DOTALL)

# Each section measures the program, and returns the table for the block of the same name. The rehearsals share a block.
SECTIONS: dict[str, Callable[[Path], Table]] = {
    "requests": throughput.requests,
    "pipelines": throughput.pipelines,
    "commands": throughput.commands,
    "jobs": jobs.measure,
    "cache": throughput.beyond_cache,
    "nodes": throughput.cluster_sizes,
    "failures": failures.measure,
    "loss": network.loss,
    "bursts": network.bursts,
    "links": network.links,
    "footprint": footprint.measure,
    "disk-writes": disk_writes.measure,
    **{f"rehearsal-{engine}": partial(rehearsal.measure, engine=engine) for engine in rehearsal.ENGINES},
}


def describe_run(program: Path, commit: str) -> str:
    model = re.search(r"^model name\s*: (.*)", Path("/proc/cpuinfo").read_text(), re.MULTILINE)
    memory = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") / 2**30
    file_system = output(
        "findmnt", "--noheadings", "--output", "FSTYPE", "--target", os.environ.get("TMPDIR", "/tmp")
    ).split()[0]
    redis = output("redis-server", "--version").split("v=")[1].split()[0]
    machine = f"{os.cpu_count()} cores ({model[1] if model else platform.machine()}), {memory:.0f} GiB of memory and {file_system}"
    return f"- **Program:** {output(program, '--version').strip()} at commit `{commit}`, compared with Redis {redis}.\n- **Machine:** {machine}."


def describe_noise(requests: Table) -> str:
    """Compares two rates that would be equal without noise. The table must not be rounded."""
    lower, higher = sorted(
        number(row_with(requests, {"System": system, "Operation": "`GET`"})["Operations/s"])
        for system in ["Redis, synced", "Redis, in memory"]
    )
    return f"Reads do not sync, so the {higher / lower - 1:.0%} between the read rates of Redis with and without syncing is noise."


def headline(tables: dict[str, Table]) -> str:
    """Returns the figures of the README."""

    def rate(row: dict[str, str]) -> str:
        return f"{number(row['Operations/s']):,.0f} ({row['Spread (%)']}%)"

    table = []
    for system in ["DynamoMini", "Redis, synced", "Redis, in memory"]:
        write = row_with(tables["requests"], {"System": system, "Operation": "`SET`"})
        read = row_with(tables["requests"], {"System": system, "Operation": "`GET`"})
        table.append(
            {
                "System": system,
                "Writes/s (spread)": rate(write),
                "Write p99 (ms)": write["p99 (ms)"],
                # Reads do not sync, so a second figure for Redis would differ only by noise.
                "Reads/s (spread)": "As above" if system == "Redis, in memory" else rate(read),
            }
        )
    ours, theirs = (
        row_with(tables["failures"], {"System": system, "Fault": "Killed"})["Longest stall (s)"]
        for system in ["DynamoMini", "Redis Sentinel"]
    )
    return f"{to_markdown(table)}\n\nWhen a node was killed, clients waited up to {ours} s. With Redis Sentinel, they waited up to {theirs} s."


def publish(run: str, results: dict[str, Table]) -> None:
    tables = {name: rounded(table) for name, table in results.items()}
    blocks = {name: to_markdown(table) for name, table in tables.items()} | {"run": run}
    for name in {"loss", "bursts"} & tables.keys():
        blocks[name] = to_markdown(network.by_loss(tables[name]))
    engines = [engine for engine in rehearsal.ENGINES if f"rehearsal-{engine}" in tables]
    if engines:
        columns = {engine: tables[f"rehearsal-{engine}"][0] for engine in engines}
        blocks["rehearsal"] = to_markdown(rehearsal.side_by_side(columns))
    if "requests" in tables:
        blocks["requests"] += f"\n\n{describe_noise(results['requests'])}"
        if "failures" in tables:
            blocks["headline"] = headline(tables)
    for name in PLOTS.keys() & tables.keys():
        image = f"benchmark-{name}.svg"
        plot = PLOTS[name](tables[name])
        plot.figure.savefig(IMAGES / image, metadata={"Date": None, "Creator": None})
        blocks[f"{name}-plot"] = f"![{plot.description}]({IMAGES / image})"
        blocks[name] = f"{blocks[f'{name}-plot']}\n\n{blocks[name]}"

    def fill(document: Path, block: re.Match[str]) -> str:
        text = blocks.get(block[2], "Not measured at this commit.")
        text = text.replace(f"]({IMAGES}/", f"]({os.path.relpath(IMAGES, document.parent)}/")
        return f"{block[1]}\n{text}\n\n{block[3]}"

    for document in DOCUMENTS:
        document.write_text(BLOCK.sub(partial(fill, document), document.read_text()))


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="benches/report/run", description=__doc__)
    parser.add_argument("sections", nargs="*", help=f"the sections to run (default: {' '.join(SECTIONS)})")
    parser.add_argument(
        "--again", action="store_true", help="replace the results that these sections have for this commit"
    )
    parser.add_argument(
        "--program",
        type=Path,
        help="use this release build of the current source instead of building; netlab must be next to it",
    )
    parser.add_argument(
        "--rehearsal",
        type=Path,
        action="append",
        default=[],
        metavar="FILE",
        help="use this output of `benches/rehearsal/run --json` for the same program instead of rehearsing; may be repeated",
    )
    options = parser.parse_args()
    if unknown := set(options.sections) - SECTIONS.keys():
        parser.error(f"unknown sections: {', '.join(sorted(unknown))}")
    options.sections = options.sections or list(SECTIONS)
    return options


def main() -> None:
    options = parse_arguments()
    program = (options.program or TARGET / "release/dynamomini").absolute()
    if output("git", "status", "--porcelain", "--", *SOURCES):
        sys.exit("error: the source has uncommitted changes; commit them, so that the figures can name their commit")
    tools = ["redis-server", "redis-cli", "redis-benchmark", "ip", "nft"]
    if "jobs" in options.sections:
        tools += ["node", "npm"]
    if "disk-writes" in options.sections:
        tools.append("strace")
    if options.program:
        tools.append(str(program))
        if {"loss", "bursts", "links"} & set(options.sections):
            tools.append(str(network.lab_program(program)))
    if missing := [tool for tool in tools if not shutil.which(tool)]:
        sys.exit(f"error: failed to find {', '.join(missing)}")

    commit = output("git", "log", "-1", "--format=%h", "--", *SOURCES).strip()
    results = TARGET / "benchmarks" / commit
    results.mkdir(parents=True, exist_ok=True)
    pending = [name for name in options.sections if options.again or not (results / f"{name}.json").exists()]
    for path in options.rehearsal:
        try:
            report = rehearsal.parse(path.read_text())
        except (OSError, ValueError) as error:
            sys.exit(f"error: failed to read {path}: {error}")
        section = f"rehearsal-{report['engine']}"
        (results / f"{section}.json").write_text(json.dumps([rehearsal.to_column(report)]))
        pending = [name for name in pending if name != section]
    if not options.program:
        # Building both at once would enable more features of their dependencies, and so rebuild the program.
        for package in ["dynamomini", "netlab"]:
            subprocess.run(["cargo", "build", "--locked", "--release", "--package", package], check=True)

    failed = []
    for name in pending:
        print(f"== {name}", file=sys.stderr)
        began = time.monotonic()
        try:
            (results / f"{name}.json").write_text(json.dumps(SECTIONS[name](program)))
        except (OSError, RuntimeError, ValueError, subprocess.CalledProcessError):
            # The other sections do not depend on this one, so the idle machine is not wasted.
            traceback.print_exc()
            failed.append(name)
        print(f"== {name} took {time.monotonic() - began:.0f} s", file=sys.stderr)

    publish(describe_run(program, commit), {path.stem: json.loads(path.read_text()) for path in results.glob("*.json")})
    print(f"updated {', '.join(map(str, DOCUMENTS))}", file=sys.stderr)
    if failed:
        sys.exit(f"error: these sections have failed: {' '.join(failed)}")


if __name__ == "__main__":
    main()
