"""Draws what `scripts/compare --out FILE` measured, as an SVG that reads well on light and on dark pages.

One bar per row: broky's figure as a multiple of the reference's. The line at 1x is the reference (nats-server, JetStream,
or broky itself in an easier case). Standard library only.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any
from xml.sax.saxutils import escape

from checks.script import plain_parser

Row = dict[str, Any]  # one of "rows" in the file that scripts/compare writes

WIDTH, ROW, TOP, LABEL, VALUE = 860, 26, 64, 250, 190

# Mid tones that hold on white and on black; viewers that tell their colour scheme get better ones.
STYLE = """
  text { font: 12px ui-sans-serif, system-ui, 'Segoe UI', Helvetica, Arial, sans-serif; fill: #6e7781; }
  .title { font-size: 15px; font-weight: 600; }
  .head { font-weight: 600; }
  .bar { fill: #2f81f7; }
  .line { stroke: #8b949e; stroke-width: 1; } .one { stroke: #6e7781; stroke-width: 1.5; stroke-dasharray: 3 3; }
  @media (prefers-color-scheme: light) { text { fill: #24292f; } .one { stroke: #24292f; } }
  @media (prefers-color-scheme: dark) { text { fill: #d0d7de; } .one { stroke: #d0d7de; } }
"""


def figure(value: float | None, metric: str) -> str:
    if value is None:
        return "-"
    if metric == "cpu":
        return f"{value:.2f} %"
    if metric != "delivered":
        return f"{value:,.0f} µs"
    return f"{value / 1e6:.2f} M/s" if value >= 1e6 else f"{value / 1e3:,.1f} k/s"


def show_ratio(ratio: float) -> str:
    return f"{ratio:.2f}" if ratio >= 0.01 else "below 0.01"


class Drawing:
    def __init__(self, label_width: int = LABEL, value_width: int = VALUE) -> None:
        self.left, self.right = label_width, WIDTH - value_width
        self.parts: list[str] = []
        self.y = TOP

    def text(self, x: float, y: float, words: str, anchor: str = "start", kind: str = "") -> None:
        self.parts.append(f'<text x="{x:.1f}" y="{y:.1f}" text-anchor="{anchor}" class="{kind}">{escape(words)}</text>')

    def line(self, x: float, top: float, bottom: float, kind: str) -> None:
        self.parts.append(f'<line x1="{x:.1f}" x2="{x:.1f}" y1="{top:.1f}" y2="{bottom:.1f}" class="{kind}"/>')

    def section(self, head: str, rows: list[Row]) -> None:
        """Rows that share one scale, from 0 to a little above the longest bar."""
        if not rows:
            return
        longest = max(max(row["ratio"] or 0, 1) for row in rows) * 1.08

        def place(ratio: float) -> float:
            return float(self.left + (self.right - self.left) * ratio / longest)

        self.text(16, self.y, head, kind="head")
        self.y += 10
        top = self.y
        for row in rows:
            self.row(row, place)
        self.line(place(1), top, self.y + 2, "one")
        self.line(self.left, top, self.y + 2, "line")
        self.text(place(1), self.y + 15, "1x", anchor="middle")
        self.y += 44

    def row(self, row: Row, place: Callable[[float], float]) -> None:
        ratio, y = row["ratio"] or 0, self.y
        self.text(self.left - 10, y + 17, row["label"], anchor="end")
        self.parts.append(f'<rect x="{self.left}" y="{y + 5}" width="{place(ratio) - self.left:.1f}" height="{ROW - 10}" '
                          'rx="2" class="bar"/>')
        figures = " : ".join(figure(row[side], row["metric"]) for side in ("broky_median", "reference_median") if side in row)
        times = f"{show_ratio(row['ratio'])}x" if row["ratio"] else "-"
        self.text(self.right + 12, y + 17, f"{times}  {figures}")
        self.y += ROW

    def svg(self, title: str, note: str) -> str:
        height = self.y + 6
        body = "\n".join(self.parts)
        return (f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}" width="{WIDTH}" '
                f'height="{height}" role="img" aria-label="{escape(title)}">\n<style>{STYLE}</style>\n'
                f'<text x="16" y="22" class="title">{escape(title)}</text>\n'
                f'<text x="16" y="40">{escape(note)}</text>\n{body}\n</svg>\n')


def draw_single(drawing: Drawing, lines: list[Row]) -> None:
    """The main figure of each work with single messages, for each shape of broky."""
    metrics = {"p50": "latency at p50", "cpu_us": "CPU per message", "rate": "messages per second"}
    for reference, name in (("nats", "NATS core"), ("jetstream", "JetStream with 3 copies")):
        for metric, words in metrics.items():
            rows = [{"label": f"{line['label']}, {line['broker'].removeprefix('broky-').replace('x', ' x ')}",
                     "metric": "delivered" if metric == "rate" else metric, "ratio": line["ratios"][metric],
                     "broky_median": line["medians"][metric], "reference_median": line["reference_medians"][metric]}
                    for line in lines if line["broker"].startswith("broky") and line["ratios"]
                    and (line["reference"], line["metric"]) == (reference, metric)]
            better = "longer" if metric == "rate" else "shorter"
            drawing.section(f"single messages, {words}, broky (nodes x workers) : {name} ({better} is better)", rows)


def draw(document: dict[str, Any]) -> str:
    rows = [row for row in document["rows"] if row["ratio"] and not row.get("limit")]
    groups = [row for row in rows if "group-" in row["name"]]
    rows = [row for row in rows if row not in groups]
    # Rows of a cluster are drawn with others of their kind; documents of one node have none.
    one, three = ([row for row in rows if row["name"].startswith("r3-") == is_three] for is_three in (False, True))
    drawing = Drawing()
    draw_single(drawing, document.get("single", []))
    against = [row for row in one if row["reference"] == "nats"]
    drawing.section("delivered messages per second, broky : nats-server (longer is better)",
                    [row for row in against if not row["lower_is_better"]])
    drawing.section("latency, broky : nats-server (shorter is better)", [row for row in against if row["lower_is_better"]])
    drawing.section("1,000 key_partitions : one (longer is better)", [row for row in one if row["name"] == "keys-1-1-128"])
    drawing.section("with TLS, delivered per second, broky : nats-server (longer is better)",
                    [row for row in one if row["reference"] == "nats-tls"])
    drawing.section("broky with TLS : without (longer is better)", [row for row in one if row["name"].startswith("tls-cost-")])
    drawing.section("3 copies, delivered per second, broky : JetStream in memory (longer is better)",
                    [row for row in three if row["reference"] == "jetstream"])
    drawing.section("3 copies, delivered per second, broky : nats-server without any (longer is better)",
                    [row for row in three if row["reference"] == "nats"])
    drawing.section("3 copies : one copy, latency (shorter is better)", [row for row in three if row["reference"] == "broky"])
    drawing.section("groups, delivered per second, broky : JetStream in memory, or a plain subscription (longer is better)",
                    [row for row in groups if not row["lower_is_better"]])
    drawing.section("groups, latency and CPU per delivery, in the same way (shorter is better)",
                    [row for row in groups if row["lower_is_better"]])
    machine = document["machine"]
    note = (f"{machine['cores']} cores for broker and load generator together, {machine['cpu']}; "
            f"median of {document['runs']}, {machine['date']}.")
    return drawing.svg("broky beside nats-server, same machine, same generator", note)


def main() -> None:
    parser = plain_parser(__doc__)
    parser.add_argument("results", help="file written by scripts/compare --out")
    parser.add_argument("--out", metavar="FILE", help="SVG to write (default: stdout)")
    options = parser.parse_args()
    svg = draw(json.loads(Path(options.results).read_text()))
    if options.out:
        Path(options.out).write_text(svg)
    else:
        sys.stdout.write(svg)
