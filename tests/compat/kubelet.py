"""A stand-in for the kubelets of all machines, which runs their pods with runc.

A real kubelet changes settings of the whole kernel. This one implements what the chart uses: init containers, variables,
volumes, service accounts, users, capabilities, memory limits, HTTP probes, and the preStop hook. It applies no
seccomp profile. Each pod has its own network namespace, and a new address.
"""

import base64
import http.client
import json
import os
import re
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from datetime import datetime, timezone

from sandbox import TIMEOUT_S, UNAVAILABLE, HttpError, send

MERGE_PATCH = {"Content-Type": "application/merge-patch+json"}
POLL_S = 0.5


def with_port(address, port):
    return f"[{address}]:{port}" if address.version == 6 else f"{address}:{port}"


def expand(text, variables):
    return re.sub(r"\$\((\w+)\)", lambda match: variables[match[1]], text)


def bind(source, destination, read_only=True):
    options = ["bind", "ro" if read_only else "rw"]
    return {"type": "bind", "source": str(source), "destination": destination, "options": options}


class Kubelet:
    def __init__(self, sandbox, api, image, network):
        """`image` is an unpacked image. The bridge `pods` must have the first address of `network`."""
        self.sandbox, self.api, self.image, self.network = sandbox, api, image, network
        self.pods, self.powered_off, self.stopping = {}, set(), threading.Event()
        self.may_hooks_fail = False
        self.threads = ThreadPoolExecutor(max_workers=32)
        self.tasks = [self.threads.submit(self.watch)]

    def watch(self):
        while not self.stopping.wait(POLL_S):
            items = {item["metadata"]["uid"]: item for item in self.api.get("/api/v1/pods")["items"]}
            for uid, item in items.items():
                if uid not in self.pods and item["spec"].get("nodeName"):
                    self.pods[uid] = Pod(self, item, self.network[len(self.pods) + 2])
                    self.tasks.append(self.threads.submit(self.pods[uid].run))
            for uid, pod in self.pods.items():
                if uid not in items or "deletionTimestamp" in items[uid]["metadata"]:
                    pod.is_deleted = True

    def check(self):
        """Fails after a failed hook or liveness probe, and after an unexpected exit."""
        for task in self.tasks:
            if task.done() and task.exception():
                raise AssertionError("a pod has failed") from task.exception()

    def close(self):
        self.stopping.set()
        self.threads.shutdown()
        self.check()


class Pod:
    def __init__(self, kubelet, item, address):
        self.kubelet, self.sandbox, self.api = kubelet, kubelet.sandbox, kubelet.api
        self.item, self.spec, self.address = item, item["spec"], address
        self.name, self.id = item["metadata"]["name"], "pod" + item["metadata"]["uid"][:8]
        self.namespace = f"/api/v1/namespaces/{item['metadata']['namespace']}"
        self.directory = self.sandbox.directory / self.id
        self.runc = ["runc", f"--root={self.sandbox.directory}/runc"]
        (self.container,) = self.spec["containers"]
        self.is_deleted = self.is_ready = self.is_gone = False
        self.phase = self.process = None

    def execute(self, *command):
        return self.sandbox.run(*self.runc, "exec", self.id, *command)

    def run(self):
        self.directory.mkdir()
        self.connect()
        try:
            self.volumes = {volume["name"]: self.create_volume(volume) for volume in self.spec["volumes"]}
            self.report("Pending")
            for container in self.spec.get("initContainers", []):
                self.start(container)
                assert self.process.child.wait() == 0, self.process.log.read_text()
            while not self.kubelet.stopping.wait(POLL_S) and not self.is_deleted:
                if self.phase != "Succeeded" and self.has_power():
                    self.supervise()
        finally:
            self.kill()
            self.sandbox.run("ip", "link", "delete", self.id)
            self.sandbox.run("ip", "netns", "delete", self.id)
        if self.is_deleted:
            uid = {"uid": self.item["metadata"]["uid"]}
            self.change("DELETE", "", {"gracePeriodSeconds": 0, "preconditions": uid})
        self.is_gone = True

    def has_power(self):
        return self.spec["nodeName"] not in self.kubelet.powered_off and not self.kubelet.stopping.is_set()

    def connect(self):
        self.sandbox.run("ip", "netns", "add", self.id)
        self.sandbox.run(*f"ip link add {self.id} up master pods type veth peer name eth0 netns {self.id}".split())
        address = f"{self.address}/{self.kubelet.network.prefixlen} {'nodad' if self.address.version == 6 else ''}"
        commands = f"link set lo up\nlink set eth0 up\naddress add dev eth0 {address}\n"
        self.sandbox.run("ip", "-netns", self.id, "-batch", "-", stdin=commands)

    def create_volume(self, volume):
        directory, files, mode = self.directory / volume["name"], {}, 0o640
        if claim := volume.get("persistentVolumeClaim"):
            bound = self.api.get(f"{self.namespace}/persistentvolumeclaims/{claim['claimName']}")
            directory = self.sandbox.directory / bound["spec"]["volumeName"]
            (directory / "lost+found").mkdir(0o700, parents=True, exist_ok=True)
        elif secret := volume.get("secret"):
            data = self.api.get(f"{self.namespace}/secrets/{secret['secretName']}")["data"]
            files, mode = {name: base64.b64decode(value) for name, value in data.items()}, secret["defaultMode"]
        elif "projected" in volume:
            owner = {"spec": {"boundObjectRef": {"apiVersion": "v1", "kind": "Pod", "name": self.name}}}
            token = self.api.create(f"{self.namespace}/serviceaccounts/{self.spec['serviceAccountName']}/token", owner)
            files = {
                "token": token["status"]["token"].encode(),
                "namespace": self.item["metadata"]["namespace"].encode(),
                "ca.crt": (self.sandbox.directory / "pki/ca.crt").read_bytes(),
            }
        else:
            assert "emptyDir" in volume, volume
        directory.mkdir(exist_ok=True)
        os.chown(directory, 0, self.spec["securityContext"]["fsGroup"])
        directory.chmod(0o2770)
        for name, content in files.items():
            (directory / name).write_bytes(content)
            (directory / name).chmod(mode)
        return directory

    def variables(self, container):
        variables = {"KUBERNETES_SERVICE_HOST": str(self.kubelet.network[1]), "KUBERNETES_SERVICE_PORT": "16443"}
        for variable in container["env"]:
            if source := variable.get("valueFrom"):
                part, field = source["fieldRef"]["fieldPath"].split(".")
                variables[variable["name"]] = self.item[part][field]
            else:
                variables[variable["name"]] = expand(variable["value"], variables)
        return variables

    def start(self, container):
        image = json.loads((self.kubelet.image / "config.json").read_text())["process"]
        variables, security = self.variables(container), self.spec["securityContext"] | container["securityContext"]
        assert security["capabilities"] == {"drop": ["ALL"]}
        environment = dict(entry.split("=", 1) for entry in image["env"]) | variables
        process = {
            "args": container.get("command", image["args"][:1]) + [expand(argument, variables) for argument in container["args"]],
            "env": [f"{name}={value}" for name, value in environment.items()],
            "cwd": container.get("workingDir", image["cwd"]),
            "user": {"uid": security["runAsUser"], "gid": security["runAsGroup"]},
            "noNewPrivileges": not security["allowPrivilegeEscalation"],
            "capabilities": {},
        }
        mounts = [
            {"type": "proc", "source": "proc", "destination": "/proc"},
            {"type": "tmpfs", "source": "tmpfs", "destination": "/dev", "options": ["mode=755"]},
            {"type": "devpts", "source": "devpts", "destination": "/dev/pts"},
            {"type": "cgroup", "source": "cgroup", "destination": "/sys/fs/cgroup", "options": ["ro"]},
            bind("/etc/resolv.conf", "/etc/resolv.conf"),
            *(bind(self.volumes[it["name"]], it["mountPath"], it.get("readOnly")) for it in container["volumeMounts"]),
        ]
        namespaces = [{"type": kind} for kind in ("pid", "ipc", "uts", "mount", "cgroup")]
        linux = {"namespaces": [*namespaces, {"type": "network", "path": f"/run/netns/{self.id}"}]}
        if limit := container["resources"].get("limits", {}).get("memory"):
            linux["resources"] = {"memory": {"limit": int(limit[:-2]) << {"Mi": 20, "Gi": 30}[limit[-2:]]}}
        root = {"path": str(self.kubelet.image / "rootfs"), "readonly": security["readOnlyRootFilesystem"]}
        config = {"ociVersion": "1.0.2", "root": root, "process": process, "mounts": mounts, "linux": linux}
        (self.directory / "config.json").write_text(json.dumps(config))
        self.process = self.sandbox.spawn(self.name, *self.runc, "run", f"--bundle={self.directory}", self.id)

    def supervise(self):
        """Runs the main container until it exits, is deleted, or loses its power."""
        self.start(self.container)
        last_live, liveness = time.monotonic(), self.container.get("livenessProbe")
        while self.process.child.poll() is None and self.has_power() and not self.is_deleted:
            self.report("Running", self.passes("readinessProbe"))
            if self.passes("livenessProbe"):
                last_live = time.monotonic()
            elif time.monotonic() - last_live > liveness["periodSeconds"] * liveness["failureThreshold"]:
                raise AssertionError(f"{self.name} has failed its liveness probe")
            time.sleep(POLL_S)
        if not self.has_power():
            self.kill()
            return self.report("Running")
        if self.process.child.poll() is None:
            self.terminate()
        code, is_job = self.process.child.returncode, self.spec["restartPolicy"] != "Always"
        is_expected = (code == 0 or self.is_deleted) if is_job else (code == 0 and self.is_deleted)
        assert is_expected, f"{self.name} has exited with {code}: {self.process.log.read_text()[-1000:]}"
        self.report("Succeeded")

    def passes(self, name):
        if not (probe := self.container.get(name)):
            return True
        ports = {port["name"]: port["containerPort"] for port in self.container["ports"]}
        address = with_port(self.address, ports[probe["httpGet"]["port"]])
        connection = http.client.HTTPConnection(address, timeout=probe["timeoutSeconds"])
        with suppress(*UNAVAILABLE), closing(connection):
            return bool(send(connection, "GET", probe["httpGet"]["path"]))
        return False

    def terminate(self):
        # A job may be deleted before it handles signals, and must tolerate being killed.
        if self.spec["restartPolicy"] != "Always":
            return self.kill()
        if hook := self.container.get("lifecycle", {}).get("preStop"):
            try:
                self.execute(*hook["exec"]["command"])
            except ChildProcessError:
                if not self.kubelet.may_hooks_fail:
                    raise
        # runc passes the signal on to the container.
        self.process.child.terminate()
        self.process.child.wait(min(self.spec["terminationGracePeriodSeconds"], TIMEOUT_S))

    def kill(self):
        while self.process and self.process.child.poll() is None:
            # This fails while the container is starting or exiting.
            with suppress(ChildProcessError):
                self.sandbox.run(*self.runc, "kill", self.id, "KILL")
            time.sleep(0.1)

    def report(self, phase, is_ready=False):
        if (phase, is_ready) == (self.phase, self.is_ready):
            return
        now, ip = datetime.now(timezone.utc).isoformat(timespec="seconds"), str(self.address)
        conditions = [{"type": "Ready", "status": str(is_ready), "lastTransitionTime": now}]
        status = {"phase": phase, "podIP": ip, "podIPs": [{"ip": ip}], "conditions": conditions}
        self.change("PATCH", "/status", {"status": status}, MERGE_PATCH)
        self.phase, self.is_ready = phase, is_ready

    def change(self, method, suffix, body, headers=None):
        try:
            self.api.call(method, f"{self.namespace}/pods/{self.name}{suffix}", body, headers)
        except HttpError as error:
            # A controller may already have deleted or replaced a pod that has ended.
            if error.status not in (404, 409):
                raise
