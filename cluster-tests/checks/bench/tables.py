"""Figures and tables as text."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

Result = dict[str, Any]  # a line of a table

OUTCOMES = {"pass": "met", "MISS": "missed", "FAIL": "broky failed", "shown": "", "-": "not measured"}  # by verdict


def show(metric: str, value: float | None) -> str:
    if value is None:
        return "-"
    if metric == "cpu":
        return f"{value:.2f} %"
    if metric == "rss":
        return f"{value:.1f} MiB"
    if metric != "delivered":
        return f"{value:.1f} us"
    return f"{value / 1e6:.2f} M/s" if value >= 1e6 else f"{value / 1e3:.1f} k/s"


def table(head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """A table that is also one in Markdown."""
    lines = [head, *rows]
    widths = [max(len(line[column]) for line in lines) for column in range(len(head))]
    rule = "|" + "|".join("-" * (width + 2) for width in widths) + "|"
    texts = ["| " + " | ".join(cell.ljust(width) for cell, width in zip(line, widths)) + " |" for line in lines]
    return "\n".join([texts[0], rule, *texts[1:]])
