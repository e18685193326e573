"""Generates the tables and the README's counts from the results that `scripts/release evidence` has stored."""

import collections
import json
import re

from pages import fill, origin, paragraph, read, series, table

RESULTS = "docs/results/jepsen/results.json"
FAULTS, SIMULATION = "docs/reference/fault-injection.md", "docs/reference/simulation.md"


def stored():
    return json.loads(read(RESULTS))


def bug_effects():
    """Returns the effect of each bug that can be injected, by its name."""
    return dict(re.findall(r'bug: "(\w+)",\s*about: "([^"]+)"', read("jepsen/src/run/bugs.rs")))


def bugs_for_real_clusters():
    """Returns the names of the bugs that don't need a fault of the simulation."""
    simulated = re.findall(r'bug: "(\w+)",\s*about: "[^"]+",\s*needs_simulation: true', read("jepsen/src/run/bugs.rs"))
    return set(bug_effects()) - set(simulated)


def verdicts(counts):
    return ", ".join(f"{counts.get(verdict, 0):,} {verdict}" for verdict in ["valid", "unknown", "invalid"])


def causes(page, seeds):
    """Returns a sentence on why the runs with these seeds were invalid, from the page's table of causes."""
    if not seeds:
        return ""
    # A row of this table begins with the seed, and ends with the part in which the defect was fixed.
    fixed_in = dict(re.findall(r"^\| (\d+) \| invalid\b.*\| ([^|]*[^| ]) \|$", read(page), re.MULTILINE))
    parts = [fixed_in[str(seed)] for seed in seeds if str(seed) in fixed_in]
    text = ""
    if parts:
        runs = "The invalid runs" if len(parts) == len(seeds) else f"{len(parts)} of the invalid runs"
        text += f"{runs} exposed [defects]({page}) in {series(dict.fromkeys(parts))}, now fixed. "
    if len(parts) < len(seeds):
        text += f"**Invalid runs without a fix: {len(seeds) - len(parts)}.** "
    return text


def workload_table(part):
    rows = []
    for workload in sorted({run["workload"] for run in part["runs"]}):
        runs = [run for run in part["runs"] if run["workload"] == workload]
        totals = [f"{sum(run[field] for run in runs):,}" for field in ["seconds", "operations", "faults"]]
        seeds = ", ".join(str(run["seed"]) for run in runs)
        rows.append([f"`{workload}`", seeds, *totals, ", ".join(sorted({run["result"] for run in runs}))])
    nodes = " or ".join(sorted({str(run["nodes"]) for run in part["runs"]}))
    kinds = sorted({kind for run in part["runs"] for kind in run["fault_kinds"]})
    about = f"{origin(part)} Each cluster had {nodes} nodes. These faults occurred: {', '.join(f'`{kind}`' for kind in kinds)}."
    if part.get("unfinished_runs"):
        about += f" Further runs that were interrupted or failed before a verdict: {part['unfinished_runs']}."
    return f"{paragraph(about)}\n\n{table(['Workload', 'Seeds', 'Seconds', 'Successful operations', 'Faults', 'Result'], rows)}"


def valid_operations(runs):
    return sum(run["operations"] for run in runs if run["result"] == "valid")


def swarm_table(part):
    def row(title, runs):
        totals = [sum(run["seconds"] for run in runs), valid_operations(runs), sum(run["faults"] for run in runs)]
        return [title, *(f"{total:,}" for total in totals), verdicts(collections.Counter(run["result"] for run in runs))]

    runs = part["runs"]
    workloads = sorted({run["workload"] for run in runs})
    rows = [row(f"`{workload}`", [run for run in runs if run["workload"] == workload]) for workload in workloads]
    rows.append(row("All", runs))

    kinds = {kind for run in runs for kind in run["fault_kinds"]}
    about = f"{origin(part)} The runs had {len(kinds)} kinds of faults."
    for result in ["invalid", "unknown"]:
        if seeds := [f"{run['seed']} (`{run['workload']}`)" for run in runs if run["result"] == result]:
            about += f" Seeds with an {result} result: {', '.join(seeds)}."
    if part["unfinished_runs"]:
        about += f" Further runs that were interrupted or failed before a verdict: {part['unfinished_runs']}."
    return f"{paragraph(about)}\n\n{table(['Workload', 'Seconds', 'Successful operations of valid runs', 'Faults', 'Results'], rows)}"


def bug_table(part):
    effects = bug_effects()
    rows = [[f"`{bug['bug']}`", effects[bug["bug"]], f"`{bug['workload']}`", bug["attempts"], ", ".join(bug["anomalies"])] for bug in part["runs"]]
    return f"{paragraph(origin(part))}\n\n{table(['Bug', 'Effect', 'Workload', 'Found in attempt', 'Anomalies'], rows)}"


def detail_rows(part):
    def names(items):
        return ", ".join(f"`{item}`" for item in items) or "none"

    coverage = part["coverage"]
    commit_steps, markers = coverage["commit_steps"], coverage["markers"]
    return [
        ["Steps of the commit protocol among them", f"{commit_steps - len(coverage['commit_steps_without_crash'])} of {commit_steps}"],
        ["Steps without a crash", names(coverage["steps_without_crash"])],
        ["Markers that were reached", f"{markers - len(coverage['unreached_markers'])} of {markers}"],
        ["Markers that were never reached", names(coverage["unreached_markers"])],
        ["Seeds with a heavy load", f"{part['heavy_seeds']:,}"],
        ["Operations by workload", ", ".join(f"`{name}` {count:,}" for name, count in part["workload_operations"].items())],
    ]


def simulation_table(part):
    rows = [
        ["Results", verdicts(part["verdicts"])],
        ["Invalid seeds", ", ".join(map(str, part["invalid_seeds"])) or "none"],
        ["Simulated time", f"{part['simulated_s'] / 3600:.1f} hours"],
        ["Successful operations", f"{part['operations']:,}"],
        ["Faults", f"{part['faults']:,}, of {part['fault_kinds']} kinds"],
        ["Steps at which a node crashed", f"{part['crashed_steps']} of {part['steps']}"],
    ]
    if "coverage" in part:
        rows += detail_rows(part)
    header = [f"Seeds {part['first_seed']} to {part['last_seed']}", ""]
    return f"{paragraph(origin(part))}\n\n{table(header, rows)}"


def simulated_bug_table(part):
    def cells(found):
        return [f"{found['cpu_s']:.1f} s", found["seed"], ", ".join(found["anomalies"])] if found else ["**not found**", "", ""]

    rows = [[f"`{run['bug']}`", *cells(run["found"])] for run in part["runs"]]
    about = f"{origin(part)} Each row is the median of five searches."
    return f"{paragraph(about)}\n\n{table(['Bug', 'CPU time', 'Seed', 'Anomalies'], rows)}"


# The page and the table of each part.
PARTS = {
    "workloads": (FAULTS, workload_table),
    "swarm": (FAULTS, swarm_table),
    "bugs": (FAULTS, bug_table),
    "simulation": (SIMULATION, simulation_table),
    "simulated-bugs": (SIMULATION, simulated_bug_table),
}


def readme(results):
    runs, bugs = results["workloads"]["runs"], results["bugs"]
    kinds = {kind for run in runs for kind in run["fault_kinds"]}
    text = (
        f"The [recorded runs]({FAULTS}), at commit {results['workloads']['commit']}, cover {len({run['workload'] for run in runs})} "
        f"workloads and {len(kinds)} kinds of faults in {sum(run['seconds'] for run in runs) / 60:.0f} minutes: "
        f"{verdicts(collections.Counter(run['result'] for run in runs))}. "
    )
    text += causes(FAULTS, [run["seed"] for run in runs if run["result"] == "invalid"])
    if part := results.get("simulation"):
        text += (
            f"The [simulated runs]({SIMULATION}), at commit {part['commit']}, cover {part['operations']:,} operations: "
            f"{verdicts(part['verdicts'])}. "
        )
        text += causes(SIMULATION, part["invalid_seeds"])
    known, found = len(bug_effects()), len(bugs["runs"])
    text += (
        f"To validate these tests, {known} known bugs can be injected into the server. Runs on real clusters "
        f"[found]({FAULTS}#injected-bugs) {found} of them at commit {bugs['commit']}."
    )
    if part := results.get("simulated-bugs"):
        text += f" The simulation found {sum(bool(run['found']) for run in part['runs'])} of {len(part['runs'])}."
    if part := results.get("swarm"):
        text += (
            f" Runs under [heavy loads]({FAULTS}#heavy-loads) checked {valid_operations(part['runs']):,} operations on real clusters: "
            f"{verdicts(collections.Counter(run['result'] for run in part['runs']))}. "
        )
        text += causes(FAULTS, [run["seed"] for run in part["runs"] if run["result"] == "invalid"])
    return paragraph(text)


def files():
    """Returns the new text of each page. A part without stored results keeps its text."""
    pages = {}
    for name, part in stored().items():
        page, render = PARTS[name]
        pages.setdefault(page, {})[name] = render(part)
    return {page: fill(page, parts) for page, parts in pages.items()}
