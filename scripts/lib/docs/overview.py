"""Generates the README's chart and its text from the section `overview` of the benchmark."""

import charts
from pages import paragraph, series, table

CHART = "docs/images/overview.svg"
CHART_TEXT = "Rates of kvorum, PostgreSQL and etcd, with independent processes and with callers that share one process."
# The loads of the section, and their names in the text.
LOADS = {"get": "gets", "put": "puts", "rmw": "transactions", "scan": "scans"}
# The fields of a row that are CPU times, and their headings.
CPU_TIMES = {"client_cpu_us": "Client, µs", "server_cpu_us": "All servers, µs", "busiest_cpu_us": "Busiest, µs"}


def clients_text(row):
    if row["processes"] > 1:
        return f"{row['processes']} processes"
    return f"{row['callers_each']} callers in one process" if row["callers_each"] > 1 else "one client"


def independent(part):
    return [row for row in part["results"] if row["processes"] > 1]


def sharing(part):
    return [row for row in part["results"] if row["callers_each"] > 1]


def is_complete(part):
    """Whether a run has all bars of the chart."""
    needed = {(load, system) for load in LOADS for system in charts.OVERVIEW_SYSTEMS}
    return all(needed <= {(row["operation"], row["system"]) for row in rows} for rows in (independent(part), sharing(part)))


def chart(part):
    def panel(rows):
        return f"{clients_text(rows[0])}: thousands per second", [{**row, "load": LOADS[row["operation"]]} for row in rows]

    return charts.overview(CHART_TEXT, [panel(independent(part)), panel(sharing(part))])


def comparison(part):
    """Returns the sentence that compares kvorum with PostgreSQL, for independent clients."""
    rows = independent(part)
    rate = {(row["operation"], row["system"]): row["ops_per_s"] for row in rows}
    ratios = [f"{rate[load, 'kvorum'] / rate[load, 'PostgreSQL']:.2f} for {name}" for load, name in LOADS.items()]
    across = rate["rmw", "kvorum, 3 shards"] / rate["rmw", "PostgreSQL"]
    return f"With {clients_text(rows[0])}, kvorum's rate divided by PostgreSQL's is **{series(ratios)}**. For transactions over two shards, it is {across:.2f}."


def readme(part):
    method = (
        f"One run at commit {part['commit']}, on one machine with {part['cores']} cores: three nodes each of kvorum, "
        f"PostgreSQL {part['postgres']} and etcd {part['etcd']}."
    )
    return f"![{CHART_TEXT}]({CHART})\n\n{paragraph(f'{comparison(part)} {method}')}"


def figures(part):
    blocks = []
    for rows in independent(part), [row for row in part["results"] if clients_text(row) == "one client"], sharing(part):
        lines = [
            [row["operation"], row["system"], f"{row['ops_per_s']:,.0f}", *(f"{row[field] / 1000:,.2f} ms" for field in ("p50_us", "p99_us")),
             *(f"{row[field]:,.0f}" for field in CPU_TIMES)]
            for row in rows
        ]
        if lines:
            blocks.append(table([f"Load, {clients_text(rows[0])}", "System", "Per s", "p50", "p99", *CPU_TIMES.values()], lines))
    return "\n\n".join(blocks)
