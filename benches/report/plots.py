"""Draws the plots that accompany some of the tables."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

import matplotlib
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.ticker import MaxNLocator
from table import Table, number, row_with

OURS, OTHERS = "#0072b2", "#d55e00"

# Keep text as text, and make the files depend only on the figures.
matplotlib.rcParams.update(
    {"svg.fonttype": "none", "svg.hashsalt": "", "axes.spines.top": False, "axes.spines.right": False}
)


@dataclass
class Plot:
    figure: Figure
    # The main result, as alternative text.
    description: str


def bars(axes: Axes, rows: Table, column: str, title: str) -> None:
    """Draws one bar for each system."""
    names = [row["System"].replace("`", "") for row in rows]
    colors = [OURS if name.startswith("DynamoMini") else OTHERS for name in names]
    values = [number(row[column]) for row in rows]
    axes.bar_label(axes.barh(names, values, color=colors), [f"{value:,g}" for value in values], padding=3)
    axes.set(title=title, xticks=[], xlim=(0, 1.3 * max(*values, 1)), ylim=(len(rows) - 0.5, -0.5))
    axes.spines["bottom"].set_visible(False)


def requests(table: Table) -> Plot:
    figure = Figure(figsize=(10, 3.8), layout="constrained")
    figure.suptitle("Writes and reads of 1 KiB from redis-benchmark, with 64 connections")
    for line, operation in zip(figure.subplots(2, 3, sharey=True), ["SET", "GET"], strict=True):
        rows = [row for row in table if row["Operation"] == f"`{operation}`"]
        for axes, column in zip(line, ["Operations/s", "p99 (ms)", "Server CPU (µs)"], strict=True):
            bars(axes, rows, column, f"{operation}: {column}")

    def rates(system: str) -> str:
        writes, reads = (
            number(row_with(table, {"System": system, "Operation": operation})["Operations/s"])
            for operation in ["`SET`", "`GET`"]
        )
        return f"{writes:,.0f} writes and {reads:,.0f} reads per second"

    return Plot(figure, f"DynamoMini serves {rates('DynamoMini')}, and synced Redis {rates('Redis, synced')}")


def failures(table: Table) -> Plot:
    figure = Figure(figsize=(10, 3.8), layout="constrained")
    figure.suptitle("Stalls and lost writes when one of three hosts fails")
    faults = dict.fromkeys(row["Fault"] for row in table)
    for line, column in zip(
        figure.subplots(2, len(faults), sharey=True), ["Longest stall (s)", "Lost writes"], strict=True
    ):
        for axes, fault in zip(line, faults, strict=True):
            bars(axes, [row for row in table if row["Fault"] == fault], column, f"{fault}: {column.lower()}")
            axes.set_xlim(0, 1.3 * max(1, *(number(row[column]) for row in table)))

    def worst(system: str) -> str:
        rows = [row for row in table if row["System"] == system]
        stall = max(number(row["Longest stall (s)"]) for row in rows)
        lost = max(number(row["Lost writes"]) for row in rows)
        return f"{stall:g} s and loses {lost:,.0f} writes"

    return Plot(
        figure,
        f"At worst, DynamoMini stalls for {worst('DynamoMini')}. Redis Sentinel stalls for {worst('Redis Sentinel')}",
    )


def loss(table: Table, kind: str) -> Plot:
    figure = Figure(figsize=(8, 3.6), layout="constrained")
    figure.suptitle(f"Latency under {kind} packet loss, with a round trip of 50 ms")
    operations = list(dict.fromkeys(row["Operation"] for row in table))
    # The lines of puts and gets nearly coincide, so the first is wide and the second is dashed.
    styles = [("#56b4e9", "-", 5, "s"), (OURS, "--", 1.5, "."), (OTHERS, "-", 1.5, "o")]
    panels = figure.subplots(1, 2)
    for axes, column, title in zip(panels, ["p50", "p99"], ["Median", "99th percentile"], strict=True):
        for operation, (color, dashes, width, marker) in zip(operations, styles, strict=True):
            rows = [row for row in table if row["Operation"] == operation]
            losses = [number(row["Loss (%)"]) for row in rows]
            latencies = [number(row[column]) for row in rows]
            axes.plot(losses, latencies, color=color, linestyle=dashes, linewidth=width, marker=marker, label=operation)
        axes.set(title=title, xlabel="Packet loss in each direction (%)", ylabel="Latency (round trips)")
        axes.set_ylim(0, 1.1 * max(number(row[column]) for row in table))
        axes.yaxis.set_major_locator(MaxNLocator(integer=True, steps=[1, 2, 5, 10]))
        axes.grid(axis="y", alpha=0.3)
    figure.legend(*panels[0].get_legend_handles_labels(), loc="outside lower center", ncols=3, frameon=False)

    highest = max((row["Loss (%)"] for row in table), key=number)
    put, _, redis = (row_with(table, {"Operation": operation, "Loss (%)": highest}) for operation in operations)
    return Plot(
        figure,
        f"At {highest}% {kind} packet loss, the median write takes {put['p50']} round trips with DynamoMini, "
        f"and {redis['p50']} with Redis and WAIT",
    )


# By the name of the table.
PLOTS: dict[str, Callable[[Table], Plot]] = {
    "requests": requests,
    "failures": failures,
    "loss": partial(loss, kind="independent"),
    "bursts": partial(loss, kind="bursty"),
}
