"""Generates the page on evidence, and the README's counts, from the runs that `scripts/release evidence` has recorded."""

import collections
import re
from collections.abc import Callable, Iterable, Mapping

import record
from pages import fill, paragraph, read, series, table
from record import Json

PAGE = "docs/reference/evidence.md"
# The workloads whose operations are transactions over several keys.
TRANSACTION_WORKLOADS = ["append", "bank", "locking", "write-skew"]
KEY_SPREADS = {"hot": "hot", "wide": "spread", "sparse": "sparse", "usual": "usual"}


def bug_effects() -> dict[str, str]:
    """Returns the effect of each bug that can be injected, by its name."""
    return dict(re.findall(r'bug: "(\w+)",\s*about: "([^"]+)"', read("jepsen/src/run/bugs.rs")))


def bugs_for_real_clusters() -> set[str]:
    """Returns the names of the bugs that don't need a fault of the simulation."""
    simulated = re.findall(r'bug: "(\w+)",\s*about: "[^"]+",\s*needs_simulation: true', read("jepsen/src/run/bugs.rs"))
    return set(bug_effects()) - set(simulated)


def names(items: Iterable[str]) -> str:
    return ", ".join(f"`{item}`" for item in items) or "none"


def verdicts(counts: Mapping[str, int]) -> str:
    return ", ".join(f"{counts.get(verdict, 0):,} {verdict}" for verdict in ["valid", "unknown", "invalid"])


def run_verdicts(runs: list[Json]) -> str:
    return verdicts(collections.Counter(run["result"] for run in runs))


def valid_operations(runs: Iterable[Json]) -> int:
    return sum(sum(run["operations"].values()) for run in runs if run["result"] == "valid")


def transactions(runs: list[Json]) -> int:
    return valid_operations(run for run in runs if run["workload"] in TRANSACTION_WORKLOADS)


def keys(run: Json) -> str:
    # All clients of `bank` share eight accounts.
    return "hot" if run["workload"] == "bank" else KEY_SPREADS[run["key_spread"]]


def fault_kinds(runs: list[Json]) -> list[str]:
    return sorted({kind for run in runs for kind in run["fault_kinds"]})


def operations_by_kind(runs: list[Json]) -> str:
    counts: collections.Counter[str] = collections.Counter()
    for run in runs:
        if run["result"] == "valid":
            counts.update(run["operations"])
    return ", ".join(f"{count:,} {kind}" for kind, count in counts.most_common() if count)


def runs_table(part: Json) -> str:
    """Returns the totals of each workload and kind of keys, and lists each run that was not valid."""
    runs = part["runs"]
    groups: dict[tuple[str, str], list[Json]] = {}
    for run in runs:
        groups.setdefault((run["workload"], keys(run)), []).append(run)
    rows = [
        [f"`{workload}`", spread, len(group), sum(run["faults"] for run in group), operations_by_kind(group)]
        for (workload, spread), group in sorted(groups.items())
    ]

    def values(field: str) -> str:
        low, high = min(run[field] for run in runs), max(run[field] for run in runs)
        return f"{low}" if low == high else f"{low} to {high}"

    about = (
        f"**{run_verdicts(runs)}.** The runs took {values('seconds')} seconds each, on {values('nodes')} nodes that began with "
        f"{values('shards')} shards. The valid ones have {valid_operations(runs):,} successful operations. "
        f"These faults occurred: {names(fault_kinds(runs))}."
    )
    if part["unfinished_runs"]:
        about += f" Further runs that were interrupted or failed before a verdict: {part['unfinished_runs']}."
    blocks = [paragraph(about), table(["Workload", "Keys", "Runs", "Faults", "Successful operations, by kind"], rows)]
    if others := [run for run in runs if run["result"] != "valid"]:
        listed = [[f"`{run['workload']}`", run["seed"], run["result"], run["reason"]] for run in others]
        blocks.append(table(["Run that was not valid", "Seed", "Result", "Reason"], listed))
    return "\n\n".join(blocks)


def bug_table(part: Json) -> str:
    effects = bug_effects()
    rows = [[f"`{bug['bug']}`", effects[bug["bug"]], f"`{bug['workload']}`", bug["attempts"]] for bug in part["runs"]]
    return table(["Bug", "Effect", "Workload", "Found in attempt"], rows)


def simulation_table(part: Json) -> str:
    coverage = part["coverage"]
    commit_steps, markers = coverage["commit_steps"], coverage["markers"]
    rows = [
        ["Results", verdicts(part["verdicts"])],
        ["Invalid seeds", ", ".join(map(str, part["invalid_seeds"])) or "none"],
        ["Seeds with a heavy load", f"{part['heavy_seeds']:,}"],
        ["Simulated time", f"{part['simulated_s'] / 3600:.1f} hours"],
        ["Successful operations", f"{part['operations']:,}"],
        ["Operations by workload", ", ".join(f"`{name}` {count:,}" for name, count in part["workload_operations"].items())],
        ["Faults", f"{part['faults']:,}, of {part['fault_kinds']} kinds"],
        ["Steps at which a node crashed", f"{part['crashed_steps']} of {part['steps']}"],
        ["Steps of the commit protocol among them", f"{commit_steps - len(coverage['commit_steps_without_crash'])} of {commit_steps}"],
        ["Steps without a crash", names(coverage["steps_without_crash"])],
        ["Markers that were reached", f"{markers - len(coverage['unreached_markers'])} of {markers}"],
        ["Markers that were never reached", names(coverage["unreached_markers"])],
    ]
    return table([f"Seeds {part['first_seed']} to {part['last_seed']}", ""], rows)


def simulated_bug_text(part: Json) -> str:
    found = [run["found"]["cpu_s"] for run in part["runs"] if run["found"]]
    text = f"The simulation found {len(found)} of the {len(part['runs'])} bugs."
    if found:
        text += f" The median of five searches for one bug took {min(found):.1f} to {max(found):.1f} s of CPU time."
    if missed := [run["bug"] for run in part["runs"] if not run["found"]]:
        text += f" **Not found:** {names(missed)}."
    return paragraph(text)


PARTS: dict[str, Callable[[Json], str]] = {
    "swarm": runs_table,
    "workloads": runs_table,
    "bugs": bug_table,
    "simulation": simulation_table,
    "simulated-bugs": simulated_bug_text,
}


def readme() -> str:
    evidence = record.stored(record.EVIDENCE)
    parts = evidence["parts"]
    sentences = []
    if swarm := parts.get("swarm"):
        workloads = series(f"`{workload}`" for workload in TRANSACTION_WORKLOADS)
        sparse = transactions([run for run in swarm["runs"] if keys(run) == "sparse"])
        sentences.append(
            f"Runs under heavy loads and faults checked {transactions(swarm['runs']):,} transactions of the workloads "
            f"{workloads}, {sparse:,} of them with thousands of keys in use: {run_verdicts(swarm['runs'])}."
        )
    if part := parts.get("workloads"):
        runs = part["runs"]
        sentences.append(
            f"{len({run['workload'] for run in runs})} workloads ran with {len(fault_kinds(runs))} kinds of faults: {run_verdicts(runs)}."
        )
    if part := parts.get("simulation"):
        sentences.append(f"Simulated runs checked {part['operations']:,} operations: {verdicts(part['verdicts'])}.")
    if part := parts.get("bugs"):
        sentences.append(f"On real clusters, the tests found all {len(part['runs'])} bugs that were injected into the server.")
    sentences.append(f"See the [evidence]({PAGE}) of commit {evidence['commit']}.")
    return paragraph(" ".join(sentences))


def files() -> dict[str, str]:
    evidence = record.stored(record.EVIDENCE)
    parts = {
        name: render(part) if (part := evidence["parts"].get(name)) else f"The part `{name}` has not been recorded at this commit."
        for name, render in PARTS.items()
    }
    parts["origin"] = paragraph(f"All recorded runs are from {record.origin(evidence)}.")
    return {PAGE: fill(PAGE, parts)}
