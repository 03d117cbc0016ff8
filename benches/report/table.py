"""The table in which every benchmark returns its results."""

import csv
import re
import statistics
from decimal import Context
from pathlib import Path

# Each row maps the column headings to formatted values.
Table = list[dict[str, str]]

# The headings of rates and times, which vary between runs. Counts and sizes are not rounded.
NOISY_HEADING = re.compile(r"/s$|\((s|ms|µs)\)$|^p\d\d$")


def number(cell: str) -> float:
    return float(cell.replace(",", ""))


def rounded(table: Table) -> Table:
    """Rounds the rates and times to two significant digits."""

    def round_cell(heading: str, cell: str) -> str:
        if not NOISY_HEADING.search(heading) or not re.fullmatch(r"[\d,.]+", cell):
            return cell
        # A decimal keeps trailing zeros, and gains no digits that were not measured.
        return f"{Context(prec=2).create_decimal(cell.replace(',', '')):f}"

    return [{heading: round_cell(heading, cell) for heading, cell in row.items()} for row in table]


def spread(rates: list[float]) -> str:
    """Returns the range of the rates, as a percentage of their median."""
    return f"{100 * (max(rates) - min(rates)) / statistics.median(rates):.0f}"


def row_with(table: Table, cells: dict[str, str]) -> dict[str, str]:
    """Returns the only row that has these cells."""
    [row] = [row for row in table if cells.items() <= row.items()]
    return row


def from_tsv(path: Path) -> Table:
    with path.open(encoding="utf-8") as file:
        return list(csv.DictReader(file, delimiter="\t"))


def to_markdown(table: Table) -> str:
    """Renders a table. Numbers are aligned to the right, and get thousands separators."""
    is_numeric = {
        heading: all(row[heading].replace(",", "").replace(".", "").isdigit() for row in table) for heading in table[0]
    }
    rows = [[f"{int(cell):,}" if cell.isdigit() else cell for cell in row.values()] for row in table]
    header, *body = (f"| {' | '.join(cells)} |" for cells in [list(table[0]), *rows])
    return "\n".join([header, "|" + "".join("--:|" if numeric else "---|" for numeric in is_numeric.values()), *body])
