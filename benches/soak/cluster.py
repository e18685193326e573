"""Three nodes, and the resources that they use."""

import os
from contextlib import suppress
from pathlib import Path

from report import SURVIVOR, VICTIMS
from sandbox import eventually, request
from stores import wait_until_listening

MIB = 1 << 20
# With the smallest default memory limit, the caches fill early in the run.
SETTINGS = ["--memory-mib=512", "--changelog-retention=2m"]


def size_mib(directory):
    total = 0
    for parent, _, names in os.walk(directory):
        # The reserve for full disks has a fixed size, which would make any growth look small.
        for name in set(names) - {"reserve"}:
            with suppress(FileNotFoundError):
                total += Path(parent, name).stat().st_size
    return round(total / MIB, 2)


class Cluster:
    def __init__(self, sandbox, split_keys):
        self.sandbox, self.nodes = sandbox, []
        self.endpoints = [f"{host}:7400" for host in sandbox.hosts]
        self.temporal = f"{sandbox.hosts[SURVIVOR]}:7233"
        sandbox.environment["KVORUM_ENDPOINTS"] = peers = ",".join(self.endpoints)
        for index, host in enumerate(sandbox.hosts):
            ports = [f"--listen={host}:7400", f"--http={host}:7480", f"--temporal={host}:7233"]
            serve = ["kvorum", "serve", f"--data=data/{index}", f"--join={peers}", *ports, *SETTINGS]
            self.nodes.append(sandbox.spawn(f"node-{index + 1}", *serve))
        wait_until_listening(sandbox, self.nodes)
        self.command("cluster", "init", *(f"--split-key={key}" for key in split_keys))
        self.wait_until_ready()

    def command(self, *arguments):
        return self.sandbox.run("kvorum", "--deadline=60s", "--output=json", *arguments)

    def get(self, index, path):
        return request(f"{self.sandbox.hosts[index]}:7480", "GET", path)

    def wait_until_ready(self):
        for index, node in enumerate(self.nodes):
            node.until("the node is ready", lambda index=index: self.get(index, "/status")["ready"])

    def gather_leaders(self):
        """Moves all leaders to the survivor. A node frees a shard's engines when it stops leading, which hides leaks."""
        drained, killed = str(self.get(VICTIMS[0], "/status")["node"]["id"]), self.nodes[VICTIMS[1]]

        def leads_all():
            return all(replica["role"] == "leader" for replica in self.get(SURVIVOR, "/status")["replicas"])

        self.command("cluster", "settings", "--max-moves=0")
        # Only one of three nodes can be drained at a time.
        eventually("a node is drained", lambda: self.command("cluster", "drain", drained))
        killed.kill()
        eventually("one node leads all shards", leads_all)
        self.command("cluster", "activate", drained)
        killed.start()
        self.wait_until_ready()

    def count_sagas(self):
        return len(self.command("saga", "list").splitlines())

    def usage(self, index):
        """Returns the resources of a running node."""
        assert self.nodes[index].child.poll() is None, f"node {index + 1} has exited"
        process, data = Path(f"/proc/{self.nodes[index].child.pid}"), self.sandbox.directory / f"data/{index}"
        lines = self.get(index, "/metrics").decode().splitlines()
        metrics = dict(line.rsplit(" ", 1) for line in lines if line.startswith("kvorum_"))
        status = dict(line.split(":", 1) for line in (process / "status").read_text().splitlines())
        return {
            # This excludes the pages of the program's file, which the kernel loads and drops at will.
            "memory_mib": sum(int(status[name].split()[0]) for name in ("RssAnon", "VmSwap")) / 1024,
            "disk_mib": size_mib(data),
            "log_mib": size_mib(data / "log"),
            "tables": sum(name.endswith(".sst") for name in os.listdir(data / "store")),
            "descriptors": len(os.listdir(process / "fd")),
            "tasks": int(metrics["kvorum_async_tasks"]),
            "threads": int(status["Threads"]),
            "leaders": int(metrics["kvorum_shards_led"]),
            "cpu_s": self.nodes[index].cpu_s(),
        }
