"""The client and the workers of the `temporal` workload. Both use Temporal's Python SDK.

The arguments are the seed and the addresses of the nodes. Each line of the standard input is a request in JSON, and each
line of the standard output is a response with the same `id`. The program ends when its input is closed.
"""

import asyncio
import json
import multiprocessing
import os
import random
import sys
import threading
from collections import Counter
from datetime import timedelta

from temporalio import activity, workflow
from temporalio.api.enums.v1 import EventType, RoutingConfigUpdateState, WorkerVersioningMode
from temporalio.api.workflowservice import v1 as api
from temporalio.client import Client, WorkflowFailureError
from temporalio.common import RetryPolicy, VersioningBehavior, WorkerDeploymentVersion, WorkflowIDReusePolicy
from temporalio.exceptions import WorkflowAlreadyStartedError
from temporalio.service import RPCError, RPCStatusCode
from temporalio.worker import Replayer, UnsandboxedWorkflowRunner, Worker, WorkerDeploymentConfig

QUEUE = "jepsen"
SECOND = timedelta(seconds=1)
# The time after which the task of a killed worker is dispatched again.
TASK_TIMEOUT = 4 * SECOND
# Starts wait while this many workflows are open, so that a slow machine is not overloaded.
MAX_OPEN_WORKFLOWS = 40
SECONDS_BETWEEN_KILLS = (2, 6)
DEPLOYMENT = "jepsen"
# In the epoch `n`, the version `n % VERSIONS` is current. The last version has no workers, so its tasks have to move on.
VERSIONS = 3
ABANDONED_VERSION = VERSIONS - 1
SECONDS_PER_EPOCH = (2, 5)


@activity.defn
async def double(number):
    await asyncio.sleep(0.05)
    return 2 * number


def run_double(number):
    retry = RetryPolicy(initial_interval=SECOND / 5, maximum_interval=SECOND)
    return workflow.execute_activity(double, number, start_to_close_timeout=TASK_TIMEOUT, retry_policy=retry)


@workflow.defn(versioning_behavior=VersioningBehavior.PINNED)
class Child:
    @workflow.run
    async def run(self, number):
        await workflow.get_external_workflow_handle(workflow.info().parent.workflow_id).signal("count", "reports")
        return await run_double(number)


@workflow.defn(versioning_behavior=VersioningBehavior.AUTO_UPGRADE)
class Parent:
    """Returns `8 * number + 4` as `value`, and how often it has received each signal."""

    def __init__(self):
        self.counts = Counter()

    @workflow.run
    async def run(self, number):
        first = await run_double(number)
        await workflow.sleep(SECOND)
        child_id = f"{workflow.info().workflow_id}-child"
        second = await workflow.execute_child_workflow(Child.run, number + 1, id=child_id, task_timeout=TASK_TIMEOUT)
        value = await run_double(first + second)
        return {"value": value, **self.counts}

    @workflow.signal
    def count(self, name):
        self.counts[name] += 1


@workflow.defn(versioning_behavior=VersioningBehavior.PINNED)
class PinnedParent(Parent):
    @workflow.run
    async def run(self, number):
        return await super().run(number)


# The sandbox only costs time here. The debug mode turns off deadlock detection, which a busy machine would trigger.
RUNNER_OPTIONS = {
    "workflows": [Parent, PinnedParent, Child],
    "workflow_runner": UnsandboxedWorkflowRunner(),
    "debug_mode": True,
}


def run_worker(address):
    def exit_with_parent():
        multiprocessing.parent_process().join()
        os._exit(0)

    async def connect():
        # A new process for each attempt would take CPU time from the nodes.
        while True:
            try:
                return await Client.connect(address)
            except RuntimeError:
                await asyncio.sleep(0.5)

    async def work():
        options = {"activities": [double], "sticky_queue_schedule_to_start_timeout": 2 * SECOND, **RUNNER_OPTIONS}
        client, workers = await connect(), []
        for build in map(str, range(ABANDONED_VERSION)):
            config = WorkerDeploymentConfig(WorkerDeploymentVersion(DEPLOYMENT, build), use_worker_versioning=True)
            workers.append(Worker(client, task_queue=QUEUE, identity=build, deployment_config=config, **options).run())
        try:
            await asyncio.gather(*workers)
        except Exception as error:
            # The remaining worker would keep the process alive, so it would not be replaced.
            print(f"A worker has stopped: {error!r}", file=sys.stderr, flush=True)
            os._exit(1)

    threading.Thread(target=exit_with_parent, daemon=True).start()
    asyncio.run(work())


class Workers:
    """One worker process for each node. Each runs all versions that have workers."""

    def __init__(self, addresses):
        self.context = multiprocessing.get_context("forkserver")
        self.context.set_forkserver_preload(["temporalio.client", "temporalio.worker"])
        self.processes = dict.fromkeys(addresses)
        self.kills, self.killing = 0, False

    async def keep_running(self):
        """Replaces workers that were killed, or that have exited because their node was down."""
        while True:
            for address, process in self.processes.items():
                if not (process and process.is_alive()):
                    self.processes[address] = self.context.Process(target=run_worker, args=[address])
                    await asyncio.to_thread(self.processes[address].start)
            await asyncio.sleep(0.5)

    async def kill_repeatedly(self, rng):
        while True:
            await asyncio.sleep(rng.uniform(*SECONDS_BETWEEN_KILLS))
            alive = [process for process in self.processes.values() if process and process.is_alive()]
            if self.killing and alive:
                rng.choice(alive).kill()
                self.kills += 1


class Releases:
    """Changes the current version. `settled` is the last epoch that the server has reported as in effect."""

    def __init__(self, clients):
        self.clients, self.requested, self.settled = clients, 0, 0

    async def call(self, method, request_type, **fields):
        """Returns `None` if the call fails."""
        send = getattr(random.choice(self.clients).workflow_service, method)
        try:
            return await send(request_type(namespace="default", **fields), timeout=3 * SECOND)
        except (RPCError, RuntimeError) as error:
            print(f"{method} has failed: {error!r}", file=sys.stderr)
            await asyncio.sleep(0.2)

    async def register(self, build):
        """Polls until the version has both types of the queue."""
        version = {"deployment_name": DEPLOYMENT, "build_id": str(build)}
        options = {**version, "worker_versioning_mode": WorkerVersioningMode.WORKER_VERSIONING_MODE_VERSIONED}
        fields, found = {"task_queue": {"name": QUEUE}, "deployment_options": options}, None
        while not (found and len(found.version_task_queues) == 2):
            await asyncio.gather(
                self.call("poll_workflow_task_queue", api.PollWorkflowTaskQueueRequest, **fields),
                self.call("poll_activity_task_queue", api.PollActivityTaskQueueRequest, **fields),
            )
            request_type = api.DescribeWorkerDeploymentVersionRequest
            found = await self.call("describe_worker_deployment_version", request_type, deployment_version=version)

    async def begin(self, epoch):
        self.requested, build, name = epoch, str(epoch % VERSIONS), {"deployment_name": DEPLOYMENT}
        while True:
            if not (found := await self.call("describe_worker_deployment", api.DescribeWorkerDeploymentRequest, **name)):
                continue
            info = found.worker_deployment_info
            if info.routing_config.current_deployment_version.build_id != build:
                # With the token, a delayed request has no effect in a later epoch.
                fields = {**name, "build_id": build, "conflict_token": found.conflict_token}
                request_type = api.SetWorkerDeploymentCurrentVersionRequest
                await self.call("set_worker_deployment_current_version", request_type, **fields)
            elif info.routing_config_update_state == RoutingConfigUpdateState.ROUTING_CONFIG_UPDATE_STATE_COMPLETED:
                self.settled = epoch
                return
            await asyncio.sleep(0.1)

    async def release_repeatedly(self, rng):
        while True:
            is_abandoned = self.settled % VERSIONS == ABANDONED_VERSION
            await asyncio.sleep(0.5 if is_abandoned else rng.uniform(*SECONDS_PER_EPOCH))
            await self.begin(self.settled + 1)


class Requests:
    """Executes requests. Each of them goes to a random node."""

    def __init__(self, clients, workers):
        self.clients, self.workers, self.releases = clients, workers, Releases(clients)
        self.open = asyncio.Semaphore(MAX_OPEN_WORKFLOWS)
        self.tasks = set()

    def spawn(self, coroutine):
        task = asyncio.create_task(coroutine)
        self.tasks.add(task)
        task.add_done_callback(self.tasks.discard)

    def handle(self, key):
        return random.choice(self.clients).get_workflow_handle(key)

    async def release_when_closed(self, key):
        while True:
            try:
                await asyncio.wait_for(self.handle(key).result(), 10)
            except (RPCError, asyncio.TimeoutError) as error:
                if not is_not_found(error):
                    await asyncio.sleep(0.5)
                    continue
            except WorkflowFailureError:
                pass  # The final read reports the failure.
            return self.open.release()

    async def start(self, key, number):
        """Returns 1 if this request has created the workflow, and 0 if it existed."""
        await self.open.acquire()
        try:
            options = {"task_timeout": TASK_TIMEOUT, "id_reuse_policy": WorkflowIDReusePolicy.REJECT_DUPLICATE}
            run = Parent.run if number % 2 else PinnedParent.run
            await random.choice(self.clients).start_workflow(run, number, id=key, task_queue=QUEUE, **options)
            return 1
        except WorkflowAlreadyStartedError:
            return 0
        finally:
            self.spawn(self.release_when_closed(key))

    async def signal(self, key, number):
        await self.handle(key).signal("count", f"signal-{number}")
        return number

    async def read(self, key, is_final):
        """Returns the number of events, which is 0 if there is no such workflow. A final read also waits for the end."""
        handle, settled = self.handle(key), self.releases.settled
        if is_final:
            self.workers.killing = False
        try:
            events = (await handle.describe()).history_length
        except RPCError as error:
            if is_not_found(error):
                return {"events": 0, "settled-epoch": settled}
            raise
        found = await self.inspect(handle) if is_final else {"events": events}
        return {**found, "settled-epoch": settled, "requested-epoch": self.releases.requested}

    async def inspect(self, handle):
        try:
            result = await handle.result()
        except WorkflowFailureError:
            result = {}
        history = await handle.fetch_history()
        histories, child_runs = [history], set()
        for event in history.events:
            if event.event_type == EventType.EVENT_TYPE_CHILD_WORKFLOW_EXECUTION_STARTED:
                child = event.child_workflow_execution_started_event_attributes.workflow_execution
                histories.append(await self.handle(child.workflow_id).fetch_history())
                # If the child was started twice, its latest run is not the one that the parent knows.
                child_runs |= {child.run_id, histories[-1].run_id}
        found = {"events": len(history.events), "child-runs": len(child_runs), "worker-kills": self.workers.kills}
        found |= versions(histories)
        return {**result, **found, "replay-failures": sum([await fails_to_replay(one) for one in histories])}

    async def answer(self, request):
        executing = getattr(self, request["f"])(request["key"], request["value"])
        try:
            response = {"ok": await asyncio.wait_for(executing, request["deadline_ms"] / 1000)}
        except Exception as error:
            # A signal to a closed workflow has had no effect. After any other error, the outcome is unknown.
            is_closed = is_not_found(error) and "already completed" in error.message
            response = {"fail" if is_closed else "info": repr(error)}
        RESPONSES.write(json.dumps({"id": request["id"], "outcome": response}) + "\n")


def versions(histories):
    """Returns the versions that have worked for a parent and its child. The identity of a worker is its version."""
    events = histories[0].events
    is_pinned = events[0].workflow_execution_started_event_attributes.workflow_type.name == "PinnedParent"
    found, pinned = {"versions": VERSIONS}, set()
    for history in histories if is_pinned else histories[1:]:
        for event in history.events:
            pinned.add(event.workflow_task_completed_event_attributes.identity)
            pinned.add(event.activity_task_started_event_attributes.identity)
    tasks = [event.workflow_task_completed_event_attributes for event in events]
    for task in [task for task in tasks if task.started_event_id][: 1 if is_pinned else None]:
        # A later attempt enters the history only when it completes, so the reads don't show when it has started.
        if events[task.scheduled_event_id - 1].workflow_task_scheduled_event_attributes.attempt == 1:
            found[f"task-{task.started_event_id}"] = int(task.identity)
    return {**found, "pinned-versions": len(pinned - {""})}


def is_not_found(error):
    return isinstance(error, RPCError) and error.status == RPCStatusCode.NOT_FOUND


async def fails_to_replay(history):
    replaying = Replayer(**RUNNER_OPTIONS).replay_workflow(history, raise_on_replay_failure=False)
    # A replay must not be interrupted by the deadline of a request.
    failure = (await asyncio.shield(replaying)).replay_failure
    if failure:
        print(f"The history of {history.workflow_id} is rejected: {failure}\n{history.to_json()}", file=sys.stderr)
    return failure is not None


async def serve(seed, addresses):
    workers = Workers(addresses)
    requests = Requests([await Client.connect(address, lazy=True) for address in addresses], workers)
    requests.spawn(workers.keep_running())
    requests.spawn(workers.kill_repeatedly(random.Random(seed)))
    await asyncio.wait_for(asyncio.gather(*map(requests.releases.register, range(VERSIONS))), 120)
    await asyncio.wait_for(requests.releases.begin(0), 120)
    await asyncio.wait_for(requests.clients[0].execute_workflow(Parent.run, 0, id="ready", task_queue=QUEUE), 120)
    workers.killing = True
    requests.spawn(requests.releases.release_repeatedly(random.Random(seed + 1)))
    RESPONSES.write("ready\n")
    while line := await asyncio.to_thread(sys.stdin.readline):
        requests.spawn(requests.answer(json.loads(line)))


if __name__ == "__main__":
    # The SDK's core logs to the standard output. Redirect that to the standard error, also for the workers.
    RESPONSES = os.fdopen(os.dup(1), "w", buffering=1)
    os.dup2(2, 1)
    try:
        asyncio.run(serve(int(sys.argv[1]), sys.argv[2:]))
    finally:
        for child in multiprocessing.active_children():
            child.kill()
