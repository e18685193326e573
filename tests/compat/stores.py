"""Clusters of kvorum and of etcd, with three nodes each."""

import shutil
import socket


def wait_until_listening(sandbox, nodes):
    """Waits until new nodes of kvorum can be bootstrapped."""
    for host, node in zip(sandbox.hosts, nodes):
        node.until("the node listens", lambda: socket.create_connection((host, 7400))).close()


class Store:
    def __init__(self, sandbox, port, tls):
        self.sandbox, self.scheme = sandbox, "https" if tls else "http"
        self.addresses = [f"{host}:{port}" for host in sandbox.hosts]
        self.urls = [f"{self.scheme}://{address}" for address in self.addresses]
        self.nodes, self.credentials = [], []

    def etcdctl(self, *arguments, node=0):
        options = [f"--endpoints={self.urls[node]}", "--dial-timeout=30s", "--command-timeout=60s", *self.credentials]
        return self.sandbox.run("etcdctl", *options, *arguments)

    def wait_until_ready(self):
        for index, node in enumerate(self.nodes):
            node.until("the node serves reads", lambda: self.etcdctl("get", "ready", "-w", "json", node=index))

    def each_node_killed(self):
        """Yields once for each node while it is dead. The value is the index of a running node."""
        for index, node in enumerate(self.nodes):
            node.kill()
            try:
                yield (index + 1) % len(self.nodes)
            finally:
                node.start()
            self.wait_until_ready()

    def cpu_s(self):
        return sum(node.cpu_s() for node in self.nodes)

    def peak_memory_mib(self):
        return max(node.peak_memory_mib() for node in self.nodes)


class Kvorum(Store):
    def __init__(self, sandbox, memory_mib=1024, tls=False, init=()):
        super().__init__(sandbox, 2479, tls)
        peers = ",".join(f"{host}:7400" for host in sandbox.hosts)
        self.init, self.options = init, [f"--endpoints={peers}", "--deadline=60s"]
        serve = ["kvorum", "serve", f"--join={peers}", f"--memory-mib={memory_mib}"]
        if tls:
            for arguments in (["create-ca"], ["create-node", *sandbox.hosts], ["create-client", "root"]):
                sandbox.run("kvorum", "cert", *arguments)
            serve += ["--tls-ca=certs/ca.crt", "--tls-cert=certs/node.crt", "--tls-key=certs/node.key"]
            self.options += ["--tls-ca=certs/ca.crt", "--tls-cert=certs/root.crt", "--tls-key=certs/root.key"]
            self.credentials = ["--cacert=certs/ca.crt", "--cert=certs/root.crt", "--key=certs/root.key"]
        for index, host in enumerate(sandbox.hosts):
            ports = [f"--listen={host}:7400", f"--http={host}:7480", f"--etcd={self.addresses[index]}"]
            self.nodes.append(sandbox.spawn(f"kvorum-{index}", *serve, f"--data=data/{index}", *ports))
        self.bootstrap()

    def command(self, *arguments, stdin=""):
        return self.sandbox.run("kvorum", *self.options, *arguments, stdin=stdin)

    def bootstrap(self):
        wait_until_listening(self.sandbox, self.nodes)
        self.command("cluster", "init", *self.init)
        self.wait_until_ready()

    def replace(self):
        """Replaces the cluster with an empty one at the same addresses."""
        for node in self.nodes:
            node.kill()
        shutil.rmtree(self.sandbox.directory / "data")
        for node in self.nodes:
            node.start()
        self.bootstrap()


class Etcd(Store):
    def __init__(self, sandbox, pki=None):
        """`pki` is a directory with kubeadm's certificates."""
        super().__init__(sandbox, 2379, pki)
        members = ",".join(f"{host}=http://{host}:2380" for host in sandbox.hosts)
        serve = ["etcd", f"--initial-cluster={members}"]
        if pki:
            ca, cert, key = (f"{pki}/etcd/{name}" for name in ("ca.crt", "server.crt", "server.key"))
            serve += [f"--trusted-ca-file={ca}", f"--cert-file={cert}", f"--key-file={key}", "--client-cert-auth"]
            self.credentials = [f"--cacert={ca}", f"--cert={cert}", f"--key={key}"]
        for index, (host, url) in enumerate(zip(sandbox.hosts, self.urls)):
            urls = [f"--{kind}-client-urls={url}" for kind in ("listen", "advertise")]
            urls += [f"--{kind}-peer-urls=http://{host}:2380" for kind in ("listen", "initial-advertise")]
            self.nodes.append(sandbox.spawn(f"etcd-{index}", *serve, f"--name={host}", *urls))
        self.wait_until_ready()
