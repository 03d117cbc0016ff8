"""The table in which every benchmark returns its results."""

import csv
from pathlib import Path

# Each row maps the column headings to formatted values.
Table = list[dict[str, str]]


def number(cell: str) -> float:
    return float(cell.replace(",", ""))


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
