"""Runs the code blocks of the guide "Kubernetes on kvorum". Only the addresses and directories are replaced."""

import re
import shutil
from pathlib import Path

from kube import ApiServer, config_map, create_certificates, version_of
from stores import Etcd, wait_until_listening

GUIDE = Path(__file__).parents[2] / "docs/guides/kubernetes.md"


def start_nodes(sandbox, serve):
    """Each machine has its own certificates, from the first machine's CA."""
    nodes = []
    for number, host in enumerate(sandbox.hosts, 1):
        pki = "pki" if number == 1 else f"pki-{number}"
        if number > 1:
            (sandbox.directory / pki / "etcd").mkdir(parents=True)
            sandbox.run("cp", "pki/etcd/ca.crt", "pki/etcd/ca.key", f"{pki}/etcd")
            create_certificates(sandbox, pki, f"control-{number}")
        command = serve.replace("pki/", f"{pki}/").replace("/var/lib/kvorum", f"data/{number}")
        nodes.append(sandbox.spawn(f"kvorum-{number}", "bash", "-c", f"ADDRESS={host}; exec {command}"))
    wait_until_listening(sandbox, nodes)
    return nodes


def test_guide(sandbox):
    text = GUIDE.read_text().replace("10.0.0.", sandbox.network).replace("/etc/kubernetes/", "")
    blocks = re.findall(r"^```\w+\n(.*?)^```", text, re.DOTALL | re.MULTILINE)
    serve, create_root, variables, bootstrap, migrate, flags, back_up, restore = blocks
    servers, *tls_flags = flags.split()

    def run(block):
        sandbox.run("bash", "-euc", variables + block)

    create_certificates(sandbox)
    etcd = Etcd(sandbox, "pki")
    api = ApiServer(sandbox, etcd.urls, *tls_flags)
    path = api.create_namespace("shop")
    old = api.create(path, config_map("old", "x" * 2**20))

    nodes = start_nodes(sandbox, serve)
    run(create_root)
    run(bootstrap)
    api.process.kill()
    run(migrate)
    for node in etcd.nodes:
        node.kill()
    api = ApiServer(sandbox, servers.removeprefix("--etcd-servers=").split(","), *tls_flags)
    assert api.get(f"{path}/old") == old
    updated = api.call("PUT", f"{path}/old", old | {"data": {"value": "updated"}})
    assert version_of(updated) > version_of(old)

    run(back_up)
    lost = api.create(path, config_map("lost"))
    for process in [api.process, *nodes]:
        process.kill()
    shutil.rmtree(sandbox.directory / "data")
    for node in nodes:
        node.start()
    wait_until_listening(sandbox, nodes)
    run(restore)
    api.restart()
    assert api.get(f"{path}/old") == updated
    assert api.status("GET", f"{path}/lost") == 404
    assert next(api.watch(path, version_of(lost)))[1].get("code") == 410
