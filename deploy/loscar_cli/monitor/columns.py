"""Lays out a table as plain lines, whose cells may hold any text."""

from __future__ import annotations

from collections.abc import Sequence

from rich.cells import cell_len

from loscar_cli.log_format import escape


def format_columns(rows: Sequence[Sequence[str]]) -> list[str]:
    """Return the rows with their columns aligned to the left."""
    cells = [list(map(escape, row)) for row in rows]
    widths = [max(map(cell_len, column)) for column in zip(*cells, strict=True)]
    padded = ((cell + " " * (width - cell_len(cell)) for cell, width in zip(row, widths, strict=True)) for row in cells)
    return ["  ".join(row).rstrip() for row in padded]
