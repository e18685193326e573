"""Helm and kubectl, with a namespace that admits only pods of the security level `restricted`."""

from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
CHART = ROOT / "examples/deploy/helm"
MANIFEST = ROOT / "examples/deploy/kubernetes/kvorum.yml"


def use_cluster(sandbox, api):
    """Directs `helm` and `kubectl` to the API server, and creates the namespace."""
    sandbox.environment["KUBECONFIG"] = str(api.write_kubeconfig("admin"))
    labels = {f"pod-security.kubernetes.io/{mode}": "restricted" for mode in ("enforce", "warn")}
    api.create("/api/v1/namespaces", {"metadata": {"name": "kvorum", "labels": labels}})


def kubectl(sandbox, *arguments, stdin=""):
    return sandbox.run("kubectl", "--namespace=kvorum", "--warnings-as-errors", *arguments, stdin=stdin)


def helm(sandbox, command, values, *options):
    path = sandbox.write("values.json", values)
    return sandbox.run("helm", command, "kvorum", CHART, "--namespace=kvorum", f"--values={path}", *options)
