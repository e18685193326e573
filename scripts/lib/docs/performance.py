"""Generates the page on performance, and the README's chart, from the recorded sections of the benchmark.

usage: performance.py DIR COMMIT

Records the sections that `scripts/bench --write-docs` has written to DIR.
"""

import pathlib
import re
import statistics
import sys

import charts
import record
from pages import fill, paragraph, series, table
from record import Json

PAGE = "docs/reference/performance.md"
CHART = "docs/images/overview.svg"
CHART_TEXT = "Rates of kvorum, PostgreSQL and etcd, with independent processes and with callers that share one process."
# The loads of the section `overview`, and their names in the text.
LOADS = {"get": "gets", "put": "puts", "rmw": "transactions", "scan": "scans"}
# The fields of a row that the page needs.
FIELDS = {
    "operation", "system", "clients", "processes", "callers_each", "ops_per_s", "p99_us", "errors",
    "client_cpu_us", "server_cpu_us", "busiest_cpu_us", "server_cpu_us_per_op",
}


def independent(section: Json) -> list[Json]:
    return [row for row in section["results"] if row["processes"] > 1]


def sharing(section: Json) -> list[Json]:
    return [row for row in section["results"] if row["callers_each"] > 1]


def clients_text(row: Json) -> str:
    if row["processes"] > 1:
        return f"{row['processes']} processes"
    return f"{row['callers_each']} callers in one process" if row["callers_each"] > 1 else "one client"


def has_all_bars(section: Json) -> bool:
    needed = {(load, system) for load in LOADS for system in charts.OVERVIEW_SYSTEMS}
    panels = [independent(section), sharing(section)]
    return all(needed <= {(row["operation"], row["system"]) for row in rows} for rows in panels)


def chart(section: Json) -> str:
    panels = [
        (f"{clients_text(rows[0])}: thousands per second", [{**row, "load": LOADS[row["operation"]]} for row in rows])
        for rows in (independent(section), sharing(section))
    ]
    return charts.overview(CHART_TEXT, panels)


def overview_tables(section: Json) -> str:
    """Returns the rates of all kinds of clients, and the latencies and CPU times of the independent ones."""

    def by_load(title: str, rows: list[Json], cell: str) -> str:
        cells = {(row["system"], row["operation"]): cell.format(p99_ms=row["p99_us"] / 1000, **row) for row in rows}
        systems = dict.fromkeys(row["system"] for row in rows)
        return table([title, *LOADS], [[system, *(cells.get((system, load), "") for load in LOADS)] for system in systems])

    alone = [row for row in section["results"] if row["processes"] == row["callers_each"] == 1]
    many = independent(section)
    blocks = [
        by_load(f"Per second, {clients_text(rows[0])}", rows, "{ops_per_s:,.0f}")
        for rows in (many, alone, sharing(section))
        if rows
    ]
    blocks.append(by_load(f"p99 in ms, {clients_text(many[0])}", many, "{p99_ms:.1f}"))
    cpu = "{client_cpu_us:,.0f}/{server_cpu_us:,.0f}/{busiest_cpu_us:,.0f}"
    blocks.append(by_load(f"CPU time in µs, {clients_text(many[0])}: client/all servers/busiest", many, cpu))
    return "\n\n".join(blocks)


def transactions_table(section: Json) -> str:
    metrics = section["metrics"]
    clusters = {"3x1": "kvorum, 1 shard", "3x3": "kvorum, 3 shards", "PostgreSQL": "PostgreSQL"}
    loads = [match[1] for name in metrics if (match := re.fullmatch(r"(.*): PostgreSQL, per second", name))]

    def cell(name: str) -> str:
        return f"{metrics[f'{name}, per second']:,.0f} ({metrics[f'{name}, CPU time in us']:,.0f} µs)"

    rows = [[load, *(cell(f"{load}: {cluster}") for cluster in clusters)] for load in loads]
    return table(["Per second (servers' CPU time)", *clusters.values()], rows)


def loads_table(section: Json) -> str:
    rows = [
        [
            row["operation"], f"{row['clients']:,}", row["system"], f"{row['ops_per_s']:,.0f}", f"{row['p99_us'] / 1000:,.1f}",
            f"{row['server_cpu_us_per_op']:,.0f}", f"{row['errors']:,}",
        ]
        for row in section["results"]
    ]
    return table(["Load", "Clients", "System", "Per s", "p99, ms", "Servers' CPU, µs", "Errors"], rows)


def failover_table(section: Json) -> str:
    rows = [[name.removesuffix(", ms"), f"{value:,.0f}"] for name, value in section["metrics"].items() if name.endswith(", ms")]
    return table(["Measurement", "ms"], rows)


# The sections that the page shows.
TABLES = {
    "overview": overview_tables,
    "transactions": transactions_table,
    "scale": loads_table,
    "delay": loads_table,
    "failover": failover_table,
}


def section_text(name: str, section: Json | None) -> str:
    if section is None:
        return f"`scripts/bench --section {name}` has not been recorded at this commit."
    method = f"`scripts/bench --section {name} --rounds {section['rounds']} --seconds {section['round_seconds']}`"
    return f"{method}, with {section['stolen_percent']:.0f}% stolen time:\n\n{TABLES[name](section)}"


def peers(overview: Json) -> str:
    return f"PostgreSQL {overview['postgres']} and etcd {overview['etcd']}"


def readme() -> str:
    performance = record.stored(record.PERFORMANCE)
    overview = performance["parts"]["overview"]
    rows = independent(overview)
    rate = {(row["operation"], row["system"]): row["ops_per_s"] for row in rows}
    ratios = [f"{rate[load, 'kvorum'] / rate[load, 'PostgreSQL']:.2f} for {name}" for load, name in LOADS.items()]
    across = rate["rmw", "kvorum, 3 shards"] / rate["rmw", "PostgreSQL"]
    text = (
        f"With {clients_text(rows[0])}, kvorum's rate divided by PostgreSQL's is **{series(ratios)}**. "
        f"For transactions over two shards, it is {across:.2f}. "
        f"Measured at {record.origin(performance)}, with three nodes each of kvorum, {peers(overview)}."
    )
    return f"![{CHART_TEXT}]({CHART})\n\n{paragraph(text)}"


def files() -> dict[str, str]:
    performance = record.stored(record.PERFORMANCE)
    sections = performance["parts"]
    parts = {name: section_text(name, sections.get(name)) for name in TABLES}
    parts["origin"] = paragraph(f"All figures are from {record.origin(performance)}, beside {peers(sections['overview'])}.")
    return {PAGE: fill(PAGE, parts), CHART: chart(sections["overview"])}


def summarise(section: Json) -> Json:
    """Returns what the page needs of a section's results. It shows only the current program."""
    rows = [row for row in section["results"] if "baseline" not in row["system"]]
    has_metrics_only = not rows
    return {
        **{field: section[field] for field in ["rounds", "round_seconds", "stolen_percent"]},
        "etcd": (section["etcd_version"] or "unknown").split()[-1],
        "postgres": (section["postgres_version"] or "unknown").split()[0],
        "metrics": {name: statistics.median(rounds) for name, rounds in section["metrics"].items() if has_metrics_only},
        "results": [{field: value for field, value in row.items() if field in FIELDS} for row in rows],
    }


def main(directory: str, commit: str) -> None:
    measured = {path.stem: record.load(path) for path in pathlib.Path(directory).glob("*.json") if path.stem in TABLES}
    sections = {name: summarise(section) for name, section in measured.items() if not section["error"]}
    if "overview" in sections and not has_all_bars(sections["overview"]):
        sys.exit("error: nothing was recorded, because the chart needs all loads of the section overview: omit --only")
    old = record.stored(record.PERFORMANCE)
    if "overview" not in sections and (old["commit"], old["machine"]) != (commit, record.this_machine()):
        sys.exit("error: nothing was recorded, because a new commit or machine needs the section overview first")
    record.store(record.PERFORMANCE, commit, sections)
    print(f"recorded: {', '.join(sections) or 'nothing'}")


if __name__ == "__main__":
    main(*sys.argv[1:])
