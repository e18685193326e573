"""Draws the results of the benchmark as charts in SVG.

usage: charts.py DIR

Writes curve.svg and operations.svg for the results in DIR. `scripts/bench` calls this script after its run.
"""

import html
import json
import pathlib
import sys

COLOURS = {"kvorum": "#0969da", "etcd": "#bc4c00", "empty calls": "#8c959f"}
LINE_COLOURS = ["#0969da", "#bc4c00", "#1a7f37", "#8250df"]
PANEL_WIDTH, PANEL_HEIGHT = 420, 270
# The name and the colour of each system in the section `overview`.
OVERVIEW_SYSTEMS = {
    "kvorum": ("kvorum, 1 shard", COLOURS["kvorum"]),
    "kvorum, 3 shards": ("kvorum, 3 shards", "#54aeff"),
    "PostgreSQL": ("PostgreSQL", "#1a7f37"),
    "etcd": ("etcd", COLOURS["etcd"]),
}


def text(x, y, words, more='text-anchor="middle"'):
    return f'<text x="{x:.0f}" y="{y:.0f}" {more}>{html.escape(words)}</text>'


def panel(left, top, title, rows, field, label):
    """Draws a group of bars for each number of clients, on a linear scale. `label` formats the value of `field`."""
    groups = {}
    for system in COLOURS:
        for row in rows:
            if row["system"] == system:
                groups.setdefault(row["clients"], {})[system] = row[field]
    base, centre = top + 230, left + PANEL_WIDTH / 2
    largest = max(row[field] for row in rows) or 1
    yield text(centre, top + 32, title, 'text-anchor="middle" font-size="15" font-weight="bold"')
    yield f'<path d="M{left} {base}h{PANEL_WIDTH}" stroke="#8c959f"/>'
    for group, (count, bars) in enumerate(sorted(groups.items())):
        middle = left + (group + 0.5) * PANEL_WIDTH / len(groups)
        for bar, (system, value) in enumerate(bars.items()):
            x, height = middle + (bar - len(bars) / 2) * 32 + 1, max(value / largest * 160, 1)
            yield f'<rect x="{x:.0f}" y="{base - height:.1f}" width="30" height="{height:.1f}" fill="{COLOURS[system]}"/>'
            yield text(x + 15, base - height - 5, label(value), 'text-anchor="middle" font-size="11"')
        yield text(middle, base + 18, f"{count:,}")
    yield text(centre, base + 37, "clients")


def time_panel(left, top, title, series, minutes, marks):
    """Draws a line for each list of (minute, value) in `series`, on a scale from zero, and a dashed line at each mark."""
    start, width, base, height = left + 45, PANEL_WIDTH - 70, top + 220, 170
    largest = max(value for points in series.values() for _, value in points) or 1
    yield text(left + PANEL_WIDTH / 2, top + 32, title, 'text-anchor="middle" font-size="15" font-weight="bold"')
    for share in (0, 1 / 3, 2 / 3, 1):
        yield f'<path d="M{start} {base - share * height:.0f}h{width}" stroke="#d0d7de"/>'
        yield text(start - 6, base - share * height + 4, f"{share * largest:,.{int(largest < 30)}f}", 'text-anchor="end" font-size="11"')
        yield text(start + share * width, base + 18, f"{round(share * minutes, 1):g} min")
    for minute in marks:
        yield f'<path d="M{start + minute / minutes * width:.0f} {base}v-{height}" stroke="#8c959f" stroke-dasharray="3"/>'
    x = start
    for (name, points), colour in zip(series.items(), LINE_COLOURS):
        path = " ".join(f"{start + minute / minutes * width:.0f},{base - value / largest * height:.0f}" for minute, value in points)
        yield f'<polyline points="{path}" fill="none" stroke="{colour}" stroke-width="1.5"/>'
        yield text(x, base + 40, name, f'fill="{colour}"')
        x += 7 * len(name) + 16


def frame(title, panels, draw, panel_height=PANEL_HEIGHT):
    """Returns the height and the lines of an unfinished SVG document, with the panels in two columns."""
    height = (len(panels) + 1) // 2 * panel_height + 40
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 900 {height}" font-size="13" fill="#1f2328" role="img" '
        "font-family=\"-apple-system, 'Segoe UI', 'DejaVu Sans', Helvetica, Arial, sans-serif\">",
        f"<title>{title}</title>",
        f'<rect x="1" y="1" width="898" height="{height - 2}" rx="12" fill="#f6f8fa" stroke="#d0d7de"/>',
    ]
    for index, contents in enumerate(panels):
        lines += draw(20 + index % 2 * (PANEL_WIDTH + 20), index // 2 * panel_height, *contents)
    return height, lines


def over_time(title, panels, minutes, marks):
    """Returns an SVG document with a `time_panel` for each title in `panels`."""
    height, lines = frame(title, [(*contents, minutes, marks) for contents in panels.items()], time_panel)
    return "\n".join([*lines, text(450, height - 17, title), "</svg>\n"])


def chart(title, panels):
    """Returns an SVG document with bar charts and a legend."""
    height, lines = frame(title, panels, panel)
    measured = {row["system"] for _, rows, *_ in panels for row in rows}
    for index, system in enumerate(system for system in COLOURS if system in measured):
        x = 375 + index * 90
        lines.append(f'<rect x="{x}" y="{height - 28}" width="12" height="12" fill="{COLOURS[system]}"/>')
        lines.append(text(x + 18, height - 17, system, 'text-anchor="start"'))
    return "\n".join([*lines, "</svg>\n"])


def by_operation(rows):
    """Groups the rows that compare systems. The reads of one shard compare policies of the load balancer instead."""
    groups = {}
    for row in rows:
        if row["system"] in COLOURS and row.get("reads") in (None, "leader") and "get, one shard" not in row["operation"]:
            groups.setdefault(row["operation"], []).append(row)
    return groups


def thousands(value):
    return f"{value / 1000:.{1 if value < 100_000 else 0}f}"


def curve(rows):
    """Draws the puts by the number of clients."""
    puts = by_operation(rows).get("put")
    panels = [
        ("Thousand puts per second (higher is better)", puts, "ops_per_s", thousands),
        ("p99 latency in ms (lower is better)", puts, "p99_us", thousands),
    ]
    return chart("Throughput and p99 latency of kvorum and etcd", panels if puts else [])


def load_panel(left, top, title, rows, field):
    """Draws a horizontal bar for each system, grouped by the field `load`. Each load has its own linear scale from zero."""
    yield text(left + PANEL_WIDTH / 2, top + 32, title, 'text-anchor="middle" font-size="15" font-weight="bold"')
    start, y = left + 125, top + 42
    for load in dict.fromkeys(row["load"] for row in rows):
        values = {row["system"]: row[field] for row in rows if row["load"] == load}
        yield text(start, y + 16, load, 'font-weight="bold"')
        y += 23
        for system, (name, colour) in OVERVIEW_SYSTEMS.items():
            width = max(values[system] / max(values.values()) * 245, 1)
            yield text(start - 6, y + 11, name, 'text-anchor="end" font-size="12"')
            yield f'<rect x="{start}" y="{y}" width="{width:.1f}" height="14" fill="{colour}"/>'
            yield text(start + width + 5, y + 11, thousands(values[system]), 'font-size="12"')
            y += 17
        y += 4


def overview(title: str, rates: list[tuple[str, list[dict[str, object]]]]) -> str:
    """Draws the section `overview`, with a panel for each title and its rows in `rates`."""
    panels = [(caption, rows, "ops_per_s") for caption, rows in rates]
    _, lines = frame(title, panels, load_panel, panel_height=400)
    return "\n".join([*lines, "</svg>\n"])


def operations(rows):
    def label(rate):
        return f"{rate / 1000:.0f}k" if rate >= 10_000 else f"{rate:.0f}"

    return chart("Operations per second", [(f"{name} (per s)", group, "ops_per_s", label) for name, group in by_operation(rows).items()])


def main(directory):
    for name, draw in {"curve": curve, "operations": operations}.items():
        path = pathlib.Path(directory, f"{name}.json")
        if path.exists():
            rows = json.loads(path.read_text(encoding="utf-8"))["results"]
            path.with_suffix(".svg").write_text(draw(rows), encoding="utf-8")
            print(f"written: {path.with_suffix('.svg')}")


if __name__ == "__main__":
    main(*sys.argv[1:])
