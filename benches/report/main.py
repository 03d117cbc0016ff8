"""Runs the benchmarks on a release build, and writes their figures to docs/reference/benchmarks.md and README.md.

It needs root, redis-server, iproute2 and nftables, and an otherwise idle machine. The sections take 40 minutes
together. Results are kept in target/benchmarks for each commit of the program, so an
interrupted run resumes. The documents never mix commits: a section without a result is shown as not measured.
"""

import argparse
import json
import os
import platform
import re
import shutil
import subprocess
import sys
from pathlib import Path

from plots import PLOTS
from processes import output
from sections import PROGRAM, SECTIONS, TARGET, Tables
from table import row_with, to_markdown

DOCUMENTS = [Path("docs/reference/benchmarks.md"), Path("README.md")]
# The files from which the program is built.
SOURCES = ["src", "build.rs", "Cargo.toml", "Cargo.lock"]
BLOCK = re.compile(r"(<!-- benchmark: ([a-z-]+) -->\n).*?(<!-- end of benchmark -->)", re.DOTALL)


def describe_run(commit: str) -> str:
    model = re.search(r"^model name\s*: (.*)", Path("/proc/cpuinfo").read_text(), re.MULTILINE)
    memory = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") / 2**30
    file_system = output(
        "findmnt", "--noheadings", "--output", "FSTYPE", "--target", os.environ.get("TMPDIR", "/tmp")
    ).split()[0]
    redis = output("redis-server", "--version").split("v=")[1].split()[0]
    machine = f"{os.cpu_count()} cores ({model[1] if model else platform.machine()}), {memory:.0f} GiB of memory and {file_system}"
    return f"- **Program:** {output(PROGRAM, '--version').strip()} at commit `{commit}`, compared with Redis {redis}.\n- **Machine:** {machine}."


def headline(tables: Tables) -> str:
    """Returns the figures of the README."""
    table = []
    for name, system in [
        ("DynamoMini", "DynamoMini"),
        ("Redis Cluster, equally durable", "Redis Cluster, durable"),
        ("Redis Cluster, in memory with `WAIT 1`", "Redis Cluster, typical"),
    ]:
        put, get = (
            row_with(tables["requests"], {"System": system, "Operation": operation, "In flight": "64"})
            for operation in ["put", "get"]
        )
        table.append(
            {
                "System": name,
                "Writes/s": put["Operations/s"],
                "Write p99 (ms)": put["p99 (ms)"],
                "Reads/s": get["Operations/s"],
            }
        )
    ours, theirs = (
        row_with(tables["failures"], {"System": system, "Fault": "Killed"})["Longest stall (s)"]
        for system in ["DynamoMini", "Redis Cluster"]
    )
    return f"{to_markdown(table)}\n\nWhen a node was killed, clients waited up to {ours} s. With Redis Cluster, they waited up to {theirs} s."


def publish(commit: str, tables: Tables) -> None:
    blocks = {name: to_markdown(table) for name, table in tables.items()} | {"run": describe_run(commit)}
    if {"requests", "failures"} <= tables.keys():
        blocks["headline"] = headline(tables)
    for name in PLOTS.keys() & tables.keys():
        image = f"images/benchmark-{name}.svg"
        PLOTS[name](tables[name]).savefig(f"docs/{image}", metadata={"Date": None, "Creator": None})
        blocks[name] = f"![A plot of the following table](../{image})\n\n{blocks[name]}"

    def fill(block: re.Match[str]) -> str:
        return f"{block[1]}\n{blocks.get(block[2], 'Not measured at this commit.')}\n\n{block[3]}"

    for document in DOCUMENTS:
        document.write_text(BLOCK.sub(fill, document.read_text()))


def main() -> None:
    parser = argparse.ArgumentParser(prog="benches/report/run", description=__doc__)
    parser.add_argument("sections", nargs="*", help=f"the sections to run (default: {' '.join(SECTIONS)})")
    parser.add_argument(
        "--again", action="store_true", help="replace the results that these sections have for this commit"
    )
    options = parser.parse_args()
    if unknown := set(options.sections) - SECTIONS.keys():
        parser.error(f"unknown sections: {', '.join(sorted(unknown))}")
    if missing := [tool for tool in ["redis-server", "redis-cli", "ip", "nft"] if not shutil.which(tool)]:
        sys.exit(f"error: install {', '.join(missing)} first")
    if output("git", "status", "--porcelain", "--", *SOURCES):
        sys.exit("error: the source has uncommitted changes; commit them, so that the figures can name their commit")

    commit = output("git", "log", "-1", "--format=%h", "--", *SOURCES).strip()
    results = TARGET / "benchmarks" / commit
    results.mkdir(parents=True, exist_ok=True)
    subprocess.run(["cargo", "build", "--locked", "--release", "--bins"], check=True)
    for name in options.sections or SECTIONS:
        if options.again or not (results / f"{name}.json").exists():
            print(f"== {name}", file=sys.stderr)
            (results / f"{name}.json").write_text(json.dumps(SECTIONS[name]()))

    publish(
        commit, {name: table for path in results.glob("*.json") for name, table in json.loads(path.read_text()).items()}
    )
    print(f"updated {' and '.join(map(str, DOCUMENTS))}", file=sys.stderr)


if __name__ == "__main__":
    main()
