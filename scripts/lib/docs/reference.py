"""Generates the references for metrics and limits from the source code."""

import collections
import re
import sys

from pages import ROOT, fill, read, table

BASE_LIMITS = "src/base/types/src/limits.rs"
NODE = "src/node/requests/src/"
# Limits that are defined next to the code that enforces them: the constant, its file, and what it limits.
NODE_LIMITS = [
    ("MAX_CONNECTIONS", "src/node/gateway/src/file_budget.rs", "Connections to all gRPC ports; fewer with little memory or few files."),
    ("MAX_CONNECTIONS", "src/programs/server/src/http/mod.rs", "Connections to the HTTP port."),
    ("MAX_READS", NODE + "in_flight.rs", "Reads in progress."),
    ("MAX_WAITS", NODE + "in_flight.rs", "Requests that wait, for example for changes."),
    ("MAX_WAITING_CALLS", "src/node/gateway/src/overload.rs", "Calls of Temporal's API, streams and waiting calls of etcd's API, `Wait` and `PollTasks`."),
    ("MAX_LOGINS", "src/node/gateway/src/overload.rs", "Logins in progress."),
    ("MAX_STREAMS", "src/node/grpc/src/services/changelog.rs", "Concurrent calls of `Subscribe`."),
    ("MAX_FIELDS", "src/base/memory/src/decode.rs", "Fields and elements in one message."),
]
CLUSTER_LIMITS = [
    ("MAX_REPLICAS", "src/kv/placement/src/policy.rs", "Replicas of a shard."),
    ("MAX_CONSUMERS", NODE + "consumers.rs", "Named consumers."),
    ("MAX_INDEXES", "src/features/index/engine/src/catalogue.rs", "Query indexes."),
]


def escape(text):
    """Escapes the characters that Markdown would interpret outside of backticks."""
    parts = text.split("`")
    parts[::2] = [re.sub(r"([<*\\\[])", r"\\\1", part) for part in parts[::2]]
    return "`".join(parts)


def code(text):
    return f"`{text}`" if text else ""


def metric_labels():
    """Returns the labels of each metric that the source code sets."""
    labels = collections.defaultdict(set)
    for path in (ROOT / "src").glob("**/src/**/*.rs"):
        text = path.read_text(encoding="utf-8")
        for name, rest in re.findall(r'\b(?:counter|gauge|histogram)!\(\s*"(kvorum_\w+)"(?=([^;]*))', text):
            if rest.startswith(", &labels"):
                labels[name] |= set(re.findall(r'\("(\w+)",', re.search(r"let labels = ([^;]*)", text)[1]))
            labels[name] |= set(re.findall(r'"(\w+)" =>', rest.split("metrics::")[0]))
        # The gateway counts the calls of each `GrpcDialect`.
        for name in re.findall(r'metric: Some\("(kvorum_\w+)"\)', text):
            labels[name].add("code")
    # `set_replica` sets a list of gauges in a loop.
    for name in re.findall(r'\(\s*"(kvorum_replica_\w+)",', read("src/programs/server/src/http/gauges.rs")):
        labels[name].add("shard")
    return labels


def metrics():
    labels, rows = metric_labels(), {}
    histograms, gauges, counters = re.split(r"const (?:GAUGES|COUNTERS)", read("src/programs/server/src/http/help.rs"))
    texts = [("histogram", histograms), ("gauge", gauges), ("counter", counters)]
    # Features describe their metrics in their own crates.
    for path in (ROOT / "src").glob("**/src/**/*.rs"):
        texts += re.findall(r'describe_(counter|gauge|histogram)!(\(\s*"\w+",\s*"[^"]+")', path.read_text(encoding="utf-8"))
    for kind, text in texts:
        for name, meaning in re.findall(r'\(\s*"(kvorum_\w+)",\s*"([^"]+)"(?! =>)', text):
            rows[name] = [code(name), kind, ", ".join(map(code, sorted(labels[name]))), escape(meaning)]
    if missing := sorted(set(labels) - set(rows)):
        sys.exit(f"error: these metrics have no help text in src/programs/server/src/http/help.rs: {missing}")
    return {"metrics": table(["Metric", "Type", "Labels", "Meaning"], [rows[name] for name in sorted(rows)])}


def constants(path):
    """Returns the expression and the doc comment of each integer constant in a Rust file."""
    pattern = r"((?:^///.*\n)*)^(?:pub(?:\(\w+\))? )?const ([A-Z_]+): [ui](?:size|\d+) =\s([^;]+);"
    return {name: (value, " ".join(comment.replace("///", "").split())) for comment, name, value in re.findall(pattern, read(path), re.M)}


def evaluate(name, known):
    expression = re.sub(r" as \w+", "", " ".join(known[name][0].split()))
    expression = re.sub(r"\b[A-Z][A-Z_]*\b", lambda other: str(evaluate(other[0], known)), expression)
    if not re.fullmatch(r"[\d_ +*/()<-]+", expression):
        sys.exit(f"error: can't compute the value of {name}: {expression}")
    return eval(expression.replace("/", "//"))


def quantity(name, value):
    """Formats a value in the largest unit that divides it."""
    units = []
    if name.endswith("_BYTES"):
        units = [(1 << 20, "MiB"), (1 << 10, "KiB"), (1, "bytes")]
    elif name.endswith("_MS"):
        units = [(86_400_000, "days")] + [(60_000, "min")] * (value < 86_400_000) + [(1_000, "s"), (1, "ms")]
    return next((f"{value // size:,} {unit}" for size, unit in units if value % size == 0), f"{value:,}")


def limits_of_file(path):
    own, rows = constants(path), []
    known = constants(BASE_LIMITS) | own
    for name, (_, comment) in own.items():
        if name.startswith(("MAX_", "MIN_", "DEFAULT_")):
            if not comment:
                sys.exit(f"error: {name} in {path} needs a doc comment")
            # The first sentence says what is limited. The table shows the unit with the value.
            meaning = re.split(r"(?<=[.:]) ", re.sub(r"\[(`\w+`)\]", r"\1", comment))[0][:-1]
            meaning = re.sub(r",? in (milliseconds|bytes( of (text|JSON))?)(?=$|,| \()", "", meaning)
            meaning = meaning.replace(", in bytes of", ", counting")
            rows.append([meaning + ".", quantity(name, evaluate(name, known)), code(name)])
    return table(["Limit", "Value", "Constant"], rows)


def listed_limits(limits):
    rows = [[meaning, quantity(name, evaluate(name, constants(path))), f"[`{name}`](../../{path})"] for name, path, meaning in limits]
    return table(["Maximum number of", "Value", "Constant"], rows)


def limits():
    return {
        "data": limits_of_file(BASE_LIMITS),
        "indexes": limits_of_file("src/client/definitions/src/index/limits.rs"),
        "sagas": limits_of_file("src/client/definitions/src/saga/limits.rs"),
        "leases": limits_of_file("src/client/protocol/src/lease/limits.rs"),
        "workflows": limits_of_file("src/compat/temporal/workflow/src/limits.rs"),
        "cluster": listed_limits(CLUSTER_LIMITS),
        "node": listed_limits(NODE_LIMITS),
    }


def files():
    """Returns the new text of each page."""
    pages = {"metrics": metrics(), "limits": limits()}
    return {f"docs/reference/{name}.md": fill(f"docs/reference/{name}.md", parts) for name, parts in pages.items()}
