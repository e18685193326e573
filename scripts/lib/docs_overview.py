"""Generates the README's chart and its text from the section `overview` of the benchmark."""

import charts
from docs_pages import paragraph, series, table

CHART = "docs/images/overview.svg"
CHART_TEXT = "Maximum rates and p99 latencies of kvorum, etcd and PostgreSQL."
# The loads of the section, and their names in the text.
LOADS = {"get": "gets", "put": "puts", "transfer": "transfers", "scan of 100 rows": "scans"}
OWN = ["kvorum", "kvorum, 3 shards"]
OTHERS = ["etcd", "PostgreSQL"]


def rows(part, setup, load):
    """Returns the row of each system. `setup` is "maximum rate" or "fixed rate"."""
    return {row["system"]: row for row in part["results"] if row["operation"] == f"{setup}: {load}"}


def fixed_rate(part, load):
    return part["metrics"][f"{load}: due per second"]


def is_complete(part):
    return all(rows(part, "fixed rate", load) for load in LOADS)


def chart(part):
    def panel_rows(setup, caption):
        return [{**row, "load": caption(load)} for load in LOADS for row in rows(part, setup, load).values()]

    rates = panel_rows("maximum rate", LOADS.get)
    latencies = panel_rows("fixed rate", lambda load: f"{LOADS[load]}, {fixed_rate(part, load):,.0f} per s")
    return charts.overview(CHART_TEXT, rates, latencies)


def lost_loads(part, other, setup, is_better):
    """Names the loads in which `other` is better than kvorum, with one shard or with three."""
    lost = []
    for load, name in LOADS.items():
        by_system = rows(part, setup, load)
        one, three = (is_better(by_system[other], by_system[own]) for own in OWN)
        if one and three:
            lost.append(name)
        elif one or three:
            lost.append(f"{name} with {'one shard' if one else 'three shards'}")
    if lost == list(LOADS.values()):
        return "all loads"
    return series(lost) if lost else None


def losses(part):
    """Returns the sentence that says where kvorum loses."""
    clauses = []
    for other in OTHERS:
        rate = lost_loads(part, other, "maximum rate", lambda theirs, ours: theirs["ops_per_s"] > ours["ops_per_s"])
        latency = lost_loads(part, other, "fixed rate", lambda theirs, ours: theirs["p99_us"] < ours["p99_us"])
        measures = [f"the {measure} of {loads}" for measure, loads in [("rate", rate), ("p99 latency", latency)] if loads]
        if measures:
            clauses.append(f"to {other} in {', and in '.join(measures)}")
    return f"**kvorum loses** {'; and '.join(clauses)}." if clauses else "kvorum loses none of these comparisons."


def readme(part):
    method = (
        f"One run at commit {part['commit']}, on one machine with {part['cores']} cores: three nodes each of kvorum, "
        f"etcd {part['etcd']} and PostgreSQL {part['postgres']}. Latencies are measured below saturation."
    )
    return f"![{CHART_TEXT}]({CHART})\n\n{paragraph(f'{losses(part)} {method}')}"


def figures(part):
    lines = []
    for load in LOADS:
        for system, row in rows(part, "fixed rate", load).items():
            maximum = rows(part, "maximum rate", load)[system]["ops_per_s"]
            rates = [f"{rate:,.0f}" for rate in (maximum, fixed_rate(part, load), row["ops_per_s"])]
            latencies = [f"{row[field] / 1000:,.1f} ms" for field in ("p50_us", "p99_us")]
            lines.append([load, system, *rates, *latencies])
    return table(["Load", "System", "Maximum per s", "Due per s", "Done per s", "p50", "p99"], lines)
