"""Kubernetes' control plane, and a small client for it."""

import json
import secrets
import select
import ssl
import threading
from contextlib import closing
from urllib.parse import urlencode

from sandbox import HttpError, connect, parse, send

# Kubernetes refuses to advertise a loopback address. This one is reserved for documentation, and nothing connects to it.
ADVERTISED = "192.0.2.1"


def create_certificates(sandbox, pki="pki", node="control-1"):
    """Lets kubeadm create the certificates of one machine. It keeps the CAs that the directory already has."""
    api = {"apiVersion": "kubeadm.k8s.io/v1beta4"}
    machine = {
        "kind": "InitConfiguration",
        "localAPIEndpoint": {"advertiseAddress": ADVERTISED},
        "nodeRegistration": {"name": node, "criSocket": "unix:///unused"},
    }
    cluster = {
        "kind": "ClusterConfiguration",
        "kubernetesVersion": sandbox.run("kubeadm", "version", "-o", "short").strip(),
        "certificatesDir": str(sandbox.directory / pki),
        "apiServer": {"certSANs": sandbox.hosts},
        "etcd": {"local": {"serverCertSANs": sandbox.hosts, "peerCertSANs": sandbox.hosts}},
    }
    config = sandbox.write("kubeadm.yaml", f"---\n{json.dumps(api | machine)}\n---\n{json.dumps(api | cluster)}")
    sandbox.run("kubeadm", "init", "phase", "certs", "all", "--config", config)


def name_of(item):
    return item["metadata"]["name"]


def version_of(item):
    return int(item["metadata"]["resourceVersion"])


def config_map(name, value=""):
    return {"metadata": {"name": name}, "data": {"value": value}}


class ApiServer:
    def __init__(self, sandbox, urls, *flags, host=0):
        if not (sandbox.directory / "pki").exists():
            create_certificates(sandbox)
        self.sandbox, self.address, self.token = sandbox, f"{sandbox.hosts[host]}:16443", secrets.token_hex()
        self.tls = ssl.create_default_context(cafile=sandbox.directory / "pki/ca.crt")
        self.headers, self.local = {"Authorization": f"Bearer {self.token}"}, threading.local()
        tokens = sandbox.write(f"tokens-{host}.csv", f"{self.token},admin,admin,system:masters\n")
        command = f"""kube-apiserver --etcd-servers={",".join(urls)} --bind-address={sandbox.hosts[host]}
            --secure-port=16443 --advertise-address={ADVERTISED} --service-cluster-ip-range=10.96.0.0/16
            --tls-cert-file=pki/apiserver.crt --tls-private-key-file=pki/apiserver.key --authorization-mode=RBAC
            --token-auth-file={tokens.name} --service-account-issuer=https://kubernetes.default.svc
            --service-account-key-file=pki/sa.pub --service-account-signing-key-file=pki/sa.key"""
        self.process = sandbox.spawn(f"kube-apiserver-{host}", *command.split(), *flags)
        self.wait_until_ready()

    def wait_until_ready(self):
        self.process.until("the API server is ready", lambda: self.get("/readyz"))

    def restart(self):
        self.process.kill()
        self.process.start()
        self.wait_until_ready()

    def write_kubeconfig(self, name):
        cluster = {"server": f"https://{self.address}", "certificate-authority": "pki/ca.crt"}
        config = {
            "clusters": [{"name": "test", "cluster": cluster}],
            "users": [{"name": "test", "user": {"token": self.token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "current-context": "test",
        }
        return self.sandbox.write(f"{name}.json", config)

    def start_controller_manager(self, name, *flags):
        path = self.write_kubeconfig(name)
        return self.sandbox.spawn(name, "kube-controller-manager", f"--kubeconfig={path}", "--secure-port=0", *flags)

    def call(self, method, path, body=None, headers=None, **query):
        """Each thread keeps its connection, so that measurements don't include handshakes."""
        if not hasattr(self.local, "connection"):
            self.local.connection = connect(self.address, self.tls)
        connection, headers = self.local.connection, self.headers | (headers or {})
        # An idle connection is readable only if the server has closed it.
        if connection.sock and select.select([connection.sock], [], [], 0)[0]:
            connection.close()
        try:
            return parse(send(connection, method, f"{path}?{urlencode(query)}", body, headers))
        except Exception:
            connection.close()
            raise

    def get(self, path, **query):
        return self.call("GET", path, **query)

    def create(self, path, body):
        return self.call("POST", path, body)

    def status(self, method, path, body=None, **query):
        """Returns the HTTP status of an error, or 200."""
        try:
            self.call(method, path, body, **query)
        except HttpError as error:
            return error.status
        return 200

    def create_namespace(self, name):
        """Returns the path of the namespace's ConfigMaps."""
        self.create("/api/v1/namespaces", {"metadata": {"name": name}})
        return f"/api/v1/namespaces/{name}/configmaps"

    def pages(self, path, **query):
        while True:
            page = self.get(path, **query)
            yield page
            query["continue"] = page["metadata"].get("continue")
            if not query["continue"]:
                return

    def watch(self, path, after):
        """Yields the type and the object of each event after a resource version."""
        with closing(connect(self.address, self.tls)) as connection:
            for line in send(connection, "GET", f"{path}?watch=true&resourceVersion={after}", None, self.headers):
                event = json.loads(line)
                yield event["type"], event["object"]
