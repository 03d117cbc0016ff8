"""Draws the plots that accompany some of the tables."""

from collections.abc import Callable

import matplotlib
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from table import Table, number

OURS, OTHERS = "#0072b2", "#d55e00"

# Keep text as text, and make the files depend only on the figures.
matplotlib.rcParams.update(
    {"svg.fonttype": "none", "svg.hashsalt": "", "axes.spines.top": False, "axes.spines.right": False}
)


def bars(axes: Axes, rows: Table, column: str, title: str) -> None:
    """Draws one bar for each system."""
    names = [row["System"].replace("`", "") for row in rows]
    colors = [OURS if name.startswith("DynamoMini") else OTHERS for name in names]
    values = [number(row[column]) for row in rows]
    axes.bar_label(axes.barh(names, values, color=colors), [f"{value:,g}" for value in values], padding=3)
    axes.set(title=title, xticks=[], xlim=(0, 1.3 * max(*values, 1)), ylim=(len(rows) - 0.5, -0.5))
    axes.spines["bottom"].set_visible(False)


def requests(table: Table) -> Figure:
    figure = Figure(figsize=(10, 3.8), layout="constrained")
    figure.suptitle("redis-benchmark with 64 connections")
    for line, operation in zip(figure.subplots(2, 3, sharey=True), ["SET", "GET"], strict=True):
        rows = [row for row in table if row["Operation"] == f"`{operation}`"]
        for axes, column in zip(line, ["Operations/s", "p99 (ms)", "Server CPU (µs)"], strict=True):
            bars(axes, rows, column, f"{operation}: {column}")
    return figure


def failures(table: Table) -> Figure:
    figure, faults = Figure(figsize=(10, 3.8), layout="constrained"), dict.fromkeys(row["Fault"] for row in table)
    for line, column in zip(
        figure.subplots(2, len(faults), sharey=True), ["Longest stall (s)", "Lost writes"], strict=True
    ):
        for axes, fault in zip(line, faults, strict=True):
            bars(axes, [row for row in table if row["Fault"] == fault], column, f"{fault}: {column.lower()}")
            axes.set_xlim(0, 1.3 * max(1, *(number(row[column]) for row in table)))
    return figure


def loss(table: Table) -> Figure:
    figure = Figure(figsize=(7, 3), layout="constrained")
    axes = figure.subplots()
    for operation, color in zip(
        dict.fromkeys(row["Operation"] for row in table), [OURS, "#56b4e9", OTHERS], strict=True
    ):
        points = [(number(row["Loss (%)"]), number(row["p99"])) for row in table if row["Operation"] == operation]
        axes.plot(*zip(*points, strict=True), marker="o", color=color, label=operation)
    axes.set(xlabel="Packet loss in each direction (%)", ylabel="p99 (round trips)", yscale="log")
    axes.set_yticks([1, 2, 5, 10], ["1", "2", "5", "10"])
    axes.minorticks_off()
    figure.legend(loc="outside right center", frameon=False)
    return figure


# By the name of the table.
PLOTS: dict[str, Callable[[Table], Figure]] = {"requests": requests, "failures": failures, "loss": loss}
