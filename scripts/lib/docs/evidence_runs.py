"""Summarises the runs of one part of `scripts/release evidence`.

usage: evidence_runs.py store|print PART DIR
       evidence_runs.py missing swarm|simulation DIR [OPERATIONS]
       evidence_runs.py next-seed simulation DIR FIRST_SEED
"""

import collections
import itertools
import json
import pathlib
import re
import sys

import evidence
import record
from pages import ROOT
from record import load

MIN_WORKLOAD_SECONDS = 3600
# The successful operations that the valid runs of a part must have. For `swarm`, only transactions count.
MIN_OPERATIONS = {"swarm": 1_000_000, "simulation": 2_000_000}


def summarise_run(results):
    faults = [fault["nemesis"] for fault in results["faults"] if not fault["error"]]
    run = {
        **{field: results["parameters"][field] for field in ["workload", "seed", "seconds", "nodes", "shards", "key_spread"]},
        "operations": {function: counts["ok"] for function, counts in results["counts"].items()},
        "faults": len(faults),
        "fault_kinds": sorted(set(faults)),
        "result": results["valid"],
    }
    if results["valid"] != "valid":
        anomalies = sorted({anomaly["name"] for anomaly in results["verdict"]["anomalies"] + results["findings"]})
        run["reason"] = ", ".join(anomalies) or " ".join(results["caveats"] or results["verdict"]["notes"])
    return run


def workloads(directory):
    runs = [summarise_run(load(path.with_name("results.json"))) for path in sorted(directory.glob("runs/*/report.html"))]
    return {"unfinished_runs": len(list(directory.glob("runs/*"))) - len(runs), "runs": runs}


def bugs(directory):
    """Requires that all bugs were found, each in its last attempt."""
    runs = []
    for bug in evidence.bug_effects():
        if attempts := sorted(directory.glob(f"runs/{bug}-*"), key=lambda path: int(path.name.split("-")[-1])):
            last = load(attempts[-1] / "results.json")
            anomalies = sorted({anomaly["name"] for anomaly in last["verdict"]["anomalies"] + last["findings"]})
            runs.append({"bug": bug, "workload": last["parameters"]["workload"], "attempts": len(attempts), "anomalies": anomalies})
    return {"runs": runs}


def simulator_output(directory):
    """Returns the objects that all invocations of the simulator have printed. An interrupted one may end with half a line."""
    paths = sorted(directory.glob("runs*.jsonl"))
    lines = [line for path in paths for line in path.read_text(encoding="utf-8").splitlines(keepends=True)]
    return [json.loads(line) for line in lines if line.endswith("\n")]


def simulated_runs(lines):
    """Returns the run of each seed. A seed that was repeated counts once, and as invalid if it ever was."""
    runs = sorted((line for line in lines if "result" in line), key=lambda run: run["valid"] == "invalid")
    return {run["parameters"]["seed"]: run for run in runs}


def simulated_operations(runs):
    return sum(run["result"]["successful_operations"] for run in runs if run["valid"] == "valid")


def markers_in_source():
    """Returns the names in all calls of `kvorum_platform::reached` in the server's code."""
    sources = (path for path in (ROOT / "src").rglob("*.rs") if "tests" not in path.relative_to(ROOT).parts)
    return {name for path in sources for name in re.findall(r'\breached\("([\w-]+)"\)', path.read_text(encoding="utf-8"))}


def simulation(directory):
    lines = simulator_output(directory)
    by_seed = simulated_runs(lines)
    summaries = [line for line in lines if "totals" in line]
    if not by_seed or not summaries:
        sys.exit("error: nothing was stored, because the simulation has not finished")

    runs = by_seed.values()
    results = [run["result"] for run in runs]
    faults = [fault["nemesis"] for result in results for fault in result["faults"] if not fault["error"]]
    reached = {marker for result in results for marker in result["reached"]}
    crashed_at = {step for result in results for step in result["crashed_at"]}

    # The totals of each invocation list all steps.
    steps = set(summaries[0]["totals"]["crashed_at"])
    commit_steps = set(summaries[0]["commit_steps"])
    markers = markers_in_source() | steps
    return {
        "first_seed": min(by_seed),
        "last_seed": max(by_seed),
        "verdicts": dict(collections.Counter(run["valid"] for run in runs)),
        "invalid_seeds": sorted(seed for seed, run in by_seed.items() if run["valid"] == "invalid"),
        "invalid_commands": [run["command"] for run in runs if run["valid"] == "invalid"],
        "heavy_seeds": sum(run["load"] == "heavy" for run in runs),
        "simulated_s": round(sum(result["simulated_s"] for result in results)),
        "operations": simulated_operations(runs),
        "workload_operations": {
            workload: simulated_operations(run for run in runs if run["parameters"]["workload"] == workload)
            for workload in sorted({run["parameters"]["workload"] for run in runs})
        },
        "faults": len(faults),
        "fault_kinds": len(set(faults)),
        "crashed_steps": len(steps & crashed_at),
        "steps": len(steps),
        "coverage": {
            "markers": len(markers),
            "unreached_markers": sorted(markers - reached),
            "steps_without_crash": sorted(steps - crashed_at),
            "commit_steps": len(commit_steps),
            "commit_steps_without_crash": sorted(commit_steps - crashed_at),
        },
    }


def simulated_bugs(directory):
    return {"runs": simulator_output(directory)}


def missing_operations(name, directory, goal):
    """Returns how many successful operations the valid runs of a part lack."""
    if name == "swarm":
        return max(0, goal - evidence.transactions(workloads(directory)["runs"]))

    lines = simulator_output(directory)
    missing = goal - simulated_operations(simulated_runs(lines).values())
    # The report needs the lists of steps, which the simulator prints only if it is not interrupted.
    has_totals = any("totals" in line for line in lines)
    return max(missing, 0 if has_totals else 1)


def next_seed(directory, first_seed):
    """Returns the lowest seed without a result, so that an interruption never skips a slow seed."""
    finished = simulated_runs(simulator_output(directory))
    return next(seed for seed in itertools.count(first_seed) if seed not in finished)


def gaps(name, runs, directory):
    """Yields everything that the runs of a part should cover, but don't."""
    if name.endswith("bugs"):
        expected = evidence.bugs_for_real_clusters() if name == "bugs" else set(evidence.bug_effects())
        yield from sorted(expected - {run["bug"] for run in runs})
    if name == "workloads":
        covered = {item for run in runs for item in [run["workload"], *run["fault_kinds"]]}
        for file in ["workloads.txt", "faults.txt"]:
            yield from (item for item in (directory / file).read_text().split() if item not in covered)
        if (seconds := sum(run["seconds"] for run in runs)) < MIN_WORKLOAD_SECONDS:
            yield f"{MIN_WORKLOAD_SECONDS - seconds} of {MIN_WORKLOAD_SECONDS} seconds"
    if name == "swarm":
        covered = {(run["workload"], evidence.keys(run)) for run in runs if run["result"] == "valid"}
        needed = set(itertools.product(evidence.TRANSACTION_WORKLOADS, ["hot", "spread", "sparse"])) - {("bank", "spread"), ("bank", "sparse")}
        yield from (f"{workload} with {keys} keys (raise --operations)" for workload, keys in sorted(needed - covered))
    if name in MIN_OPERATIONS and (missing := missing_operations(name, directory, MIN_OPERATIONS[name])):
        yield f"{missing:,} of {MIN_OPERATIONS[name]:,} operations (the same command continues)"


def failures(name, part, stores):
    """Yields the reasons why a complete part has failed."""
    if name == "workloads" and any(run["result"] != "valid" for run in part["runs"]):
        yield "not all runs are valid"
    # A random fault sometimes finds no target, so these two parts may have runs with an unknown result.
    if name == "swarm" and (seeds := [run["seed"] for run in part["runs"] if run["result"] == "invalid"]):
        yield f"these seeds are invalid: {seeds}"
    if name == "simulation":
        if commands := part["invalid_commands"]:
            yield f"these runs are invalid: {', '.join(commands)}"
        # A trial is too short to reach all steps.
        if stores and (steps := part["coverage"]["commit_steps_without_crash"]):
            yield f"no node has crashed at these steps of a commit: {', '.join(steps)} (raise --operations)"


def report(name, directory, stores):
    collect = {"workloads": workloads, "swarm": workloads, "bugs": bugs, "simulation": simulation, "simulated-bugs": simulated_bugs}
    origin = load(directory / "origin.json")
    part = {field: origin[field] for field in ["sha256", "harness_commit"]} | collect[name](directory)
    print(evidence.PARTS[name](part))

    if stores:
        if missing := ", ".join(gaps(name, part.get("runs"), directory)):
            sys.exit(f"error: nothing was stored, because the runs lack: {missing}")
        record.store(record.EVIDENCE, origin["commit"], {name: part})
    if reasons := "; ".join(failures(name, part, stores)):
        sys.exit(f"error: {reasons}")


def main(action, name, directory, number=None):
    directory = pathlib.Path(directory)
    if action == "missing":
        print(missing_operations(name, directory, int(number or MIN_OPERATIONS[name])))
    elif action == "next-seed":
        print(next_seed(directory, int(number)))
    else:
        report(name, directory, stores=action == "store")


if __name__ == "__main__":
    main(*sys.argv[1:])
