"""The objects of the Helm chart. pods.py runs them."""

import re

import pytest
import yaml

from chart import CHART, MANIFEST, ROOT, helm, kubectl, use_cluster
from kube import ApiServer
from sandbox import Sandbox
from stores import Etcd

SECRETS = {name: "secret" for name in ("envSecretName", "keySecretName", "tlsSecretName")}
REQUIRED = "requiredDuringSchedulingIgnoredDuringExecution"
AFFINITY = {
    "nodeAffinity": {REQUIRED: {"nodeSelectorTerms": [{"matchExpressions": [{"key": "ssd", "operator": "Exists"}]}]}},
    "podAntiAffinity": {REQUIRED: [{"topologyKey": "rack", "labelSelector": {"matchLabels": {"a": "b"}}}]},
}
DIGEST = "sha256:" + 64 * "0"
EVERYTHING = {
    "replicas": 6,
    "image": {"pullSecrets": [{"name": "registry"}], "digest": DIGEST},
    "bootstrap": {"extraArgs": ["--shards=8"]},
    "tls": {"certManager": {"enabled": True, "extraDnsNames": ["db.example"]}},
    "zones": {"required": True},
    "etcd": {"enabled": True},
    "temporal": {"enabled": True},
    "service": {"type": "LoadBalancer", "annotations": {"a": "b"}},
    "storage": {"className": "fast", "enlargeTo": "1Ti"},
    "extraArgs": ["--changelog-retention=6h"],
    "extraEnv": [{"name": "KVORUM_LOG", "value": "debug"}],
    "nodeSelector": {"a": "b"},
    "tolerations": [{"operator": "Exists"}],
    "priorityClassName": "high",
    "affinity": AFFINITY,
    "podLabels": {"team": "1"},
    "podAnnotations": {"a": "b"},
    "backup": {"enabled": True, "location": "/backups", "claimName": "backups", "serviceAccountName": "s3", **SECRETS},
    "test": {"extraArgs": ["--all"], "tlsSecretName": "secret", "claimName": "reports"},
    "monitoring": {"enabled": True, "labels": {"release": "prometheus"}},
}
MINIMAL = {"replicas": 1, "bootstrap": {"enabled": False}, "zones": {"enabled": False}, "onePodPerMachine": False}
CUSTOM_KINDS = ("Issuer", "Certificate", "PodMonitor", "PrometheusRule")


def render(sandbox, values):
    return [item for item in yaml.safe_load_all(helm(sandbox, "template", values)) if item]


def specs(objects, kind):
    return [item["spec"] for item in objects if item["kind"] == kind]


def test_the_manifest_and_the_version_are_current(sandbox):
    script = "scripts/lib/generate/kubernetes-manifest"
    assert MANIFEST.read_text() == sandbox.run(ROOT / script), f"run {script} >{MANIFEST}"
    version = re.search(r'^version = "(.*)"', (ROOT / "Cargo.toml").read_text(), re.MULTILINE)[1]
    assert yaml.safe_load((CHART / "Chart.yaml").read_text())["appVersion"] == version


def test_an_api_server_accepts_the_chart_as_restricted(sandbox):
    use_cluster(sandbox, ApiServer(sandbox, Etcd(sandbox).urls))
    # The pod of `helm test` needs these. No controller runs that would create the account.
    kubectl(sandbox, "create", "serviceaccount", "default")
    kubectl(sandbox, "create", "priorityclass", EVERYTHING["priorityClassName"])

    def submit(values):
        objects = [item for item in render(sandbox, values) if item["kind"] not in CUSTOM_KINDS]
        kubectl(sandbox, "create", "--dry-run=server", "--validate=strict", "-f-", stdin=yaml.dump_all(objects))

    for values in ({}, MINIMAL, EVERYTHING):
        sandbox.run("helm", "lint", "--strict", CHART, "--values", sandbox.write("values.json", values))
        submit(values)
    with pytest.raises(ChildProcessError, match="violates? PodSecurity"):
        submit({"podSecurityContext": {"runAsNonRoot": False}})


def test_cert_manager_provides_the_secrets_for_nodes_and_prometheus(sandbox):
    objects = render(sandbox, EVERYTHING)
    certificates = {spec["secretName"]: spec for spec in specs(objects, "Certificate")}
    node = certificates[specs(objects, "StatefulSet")[0]["template"]["spec"]["volumes"][0]["secret"]["secretName"]]
    scrape = specs(objects, "PodMonitor")[0]["podMetricsEndpoints"][0]["tlsConfig"]
    assert {"*.kvorum.kvorum.svc", "kvorum-client.kvorum.svc", scrape["serverName"]} <= set(node["dnsNames"])
    assert certificates[scrape["keySecret"]["name"]]["commonName"] == "prometheus"
    general_rules = yaml.safe_load((CHART / "../monitoring/alerts.yml").read_text())
    assert specs(objects, "PrometheusRule")[0]["groups"][:-1] == general_rules["groups"]


def test_the_monitor_keeps_the_namespace_of_workflows(sandbox: Sandbox) -> None:
    (monitor,) = specs(render(sandbox, EVERYTHING), "PodMonitor")
    assert monitor["podMetricsEndpoints"][0]["honorLabels"] is True


def test_a_pod_without_an_address_raises_an_alert(sandbox: Sandbox) -> None:
    (rules,) = specs(render(sandbox, {"monitoring": {"enabled": True}}), "PrometheusRule")
    # The second pod is replaced within three minutes. The third one is pending from the tenth minute on.
    samples = {"kvorum-0": "1x30", "kvorum-1": "1x9 stale _x2 1x17", "kvorum-2": "1x9 stale"}
    labels = 'job="kvorum", namespace="kvorum"'
    alert = f'ALERTS{{alertname="KvorumPodMissing", alertstate="firing", severity="critical", {labels}'
    series = [{"series": f'up{{{labels}, instance="{pod}"}}', "values": values} for pod, values in samples.items()]
    firing = {"14m": [], "16m": [{"labels": alert + ', instance="kvorum-2"}', "value": 1}]}
    checks = [{"expr": alert + "}", "eval_time": time, "exp_samples": found} for time, found in firing.items()]
    test = {"interval": "1m", "input_series": series, "promql_expr_test": checks}
    tests = {"rule_files": [sandbox.write("rules.json", rules).name], "tests": [test]}
    sandbox.run("promtool", "test", "rules", sandbox.write("tests.json", tests))


def test_the_backup_schedule_takes_further_options(sandbox):
    values = {"backup": EVERYTHING["backup"] | {"extraArgs": ["--allow-unfinished"]}}
    (backup,) = specs(render(sandbox, values), "Deployment")
    assert backup["template"]["spec"]["containers"][0]["args"][-1] == "--allow-unfinished"


def test_all_pods_get_the_labels_and_the_digest(sandbox):
    objects = render(sandbox, EVERYTHING)
    (test,) = (item for item in objects if item["kind"] == "Pod")
    for pod in [test, *(specs(objects, kind)[0]["template"] for kind in ("StatefulSet", "Deployment", "Job"))]:
        assert pod["metadata"]["labels"]["team"] == "1"
        for container in pod["spec"]["containers"] + pod["spec"].get("initContainers", []):
            assert container["image"].endswith(f"@{DIGEST}")


def test_an_affinity_keeps_the_nodes_on_separate_machines(sandbox):
    objects = render(sandbox, {"affinity": AFFINITY, "backup": EVERYTHING["backup"] | {"affinity": AFFINITY}})
    affinity = specs(objects, "StatefulSet")[0]["template"]["spec"]["affinity"]
    assert affinity["nodeAffinity"] == AFFINITY["nodeAffinity"]
    assert [rule["topologyKey"] for rule in affinity["podAntiAffinity"][REQUIRED]] == ["rack", "kubernetes.io/hostname"]
    assert specs(objects, "Deployment")[0]["template"]["spec"]["affinity"] == AFFINITY


def test_an_upgrade_lets_the_pods_enlarge_only_the_volumes_of_the_chart(sandbox):
    use_cluster(sandbox, ApiServer(sandbox, Etcd(sandbox).urls))
    helm(sandbox, "install", MINIMAL)
    helm(sandbox, "upgrade", MINIMAL | {"storage": {"enlargeTo": "1Ti"}})
    nodes, role = yaml.safe_load(kubectl(sandbox, "get", "statefulset/kvorum", "role/kvorum", "-oyaml"))["items"]
    assert nodes["spec"]["template"]["spec"]["initContainers"][0]["args"][-1] == "--size=1Ti"
    assert role["rules"][-1]["resourceNames"] == ["data-kvorum-0"]


def test_scaling_restarts_no_pod(sandbox):
    one, six = (specs(render(sandbox, {"replicas": count}), "StatefulSet")[0]["template"] for count in (1, 6))
    assert one == six


@pytest.mark.parametrize(
    "values, error",
    [
        ({"replicaCount": 5}, "replicaCount"),
        ({"image": {"digest": "latest"}}, "digest"),
        ({"storage": {"enlargeTo": "1 TB"}}, "enlargeTo"),
        ({"podLabels": {"app.kubernetes.io/name": "other"}}, "podLabels"),
        ({"etcd": {"port": 7400}}, "port"),
        ({"backup": {"enabled": True, "location": "/backups"}}, "backup.claimName"),
    ],
)
def test_wrong_values_are_rejected(sandbox, values, error):
    with pytest.raises(ChildProcessError, match=error):
        render(sandbox, values)
