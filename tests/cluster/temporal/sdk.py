"""Helpers for scenarios that use Temporal's Python SDK.

A history must not depend on timing. So a scenario waits until a workflow is idle before it sends the next request.
"""

import logging
from datetime import timedelta

from temporalio.api.operatorservice.v1 import AddSearchAttributesRequest
from temporalio.client import Client, WorkflowFailureError
from temporalio.exceptions import TemporalError
from temporalio.runtime import LogForwardingConfig, LoggingConfig, Runtime, TelemetryConfig
from temporalio.service import RPCError
from temporalio.worker import UnsandboxedWorkflowRunner, Worker

from definitions import ACTIVITIES, QUEUE, TASK_TIMEOUT, WORKFLOWS, describe_error
from observe import ADDRESSES, Observer, event_name, event_type, eventually

# The sandbox only costs time here. The debug mode turns off deadlock detection, which a busy machine would trigger.
RUNNER_OPTIONS = {"workflows": WORKFLOWS, "workflow_runner": UnsandboxedWorkflowRunner(), "debug_mode": True}


async def connect():
    """Returns a client for each address."""
    # The SDK logs a warning for each of the intended failures. By default, its core prints to the standard output.
    logger = logging.getLogger("temporalio")
    logger.setLevel(logging.ERROR)
    forwarding = LoggingConfig(LoggingConfig.default.filter, LogForwardingConfig(logger))
    Runtime.set_default(Runtime(telemetry=TelemetryConfig(logging=forwarding)))
    return [await Client.connect(address) for address in ADDRESSES]


def create_worker(client, queue, **options):
    return Worker(
        client,
        task_queue=queue,
        activities=ACTIVITIES,
        sticky_queue_schedule_to_start_timeout=TASK_TIMEOUT,
        default_heartbeat_throttle_interval=timedelta(milliseconds=300),
        **RUNNER_OPTIONS,
        **options,
    )


def in_namespace(client, namespace):
    return Client(client.service_client, namespace=namespace)


async def add_search_attributes(client, keys):
    types = {key.name: int(key.indexed_value_type) for key in keys}
    request = AddSearchAttributesRequest(namespace=client.namespace, search_attributes=types)
    await client.operator_service.add_search_attributes(request)


async def outcome(awaitable):
    """Returns the result, or a description of the error."""
    try:
        return await awaitable
    except RPCError as error:
        return error.status.name
    except TemporalError as error:
        return describe_error(error)


async def events(handle):
    return [event async for event in handle.fetch_history_events()]


async def idle(handle, after="WORKFLOW_TASK_COMPLETED", count=1):
    """Waits until the history has `count` events of the type `after`, and all workflow tasks have been completed."""

    async def check():
        types = [event_type(event) for event in await events(handle)]
        tasks = [name for name in types if name.startswith("WORKFLOW_TASK_")]
        return types.count(after) >= count and tasks[-1:] == ["WORKFLOW_TASK_COMPLETED"]

    await eventually(check)
    return handle


async def has_event(handle, name):
    async def check():
        return name in map(event_type, await events(handle))

    await eventually(check)


async def send(handle, signal, *arguments):
    """Sends a signal, and waits until the workflow has handled it."""
    await handle.signal(signal, args=arguments)
    await idle(handle)


class SdkObserver(Observer):
    """`client` and `worker_client` are connected to different nodes. Observed histories are added to `histories`."""

    def __init__(self, name, client, worker_client, histories):
        super().__init__(name)
        self.client, self.worker_client, self.histories = client, worker_client, histories

    async def start(self, workflow, *arguments, suffix="main", **options):
        """Starts a workflow, and returns a handle of its first run."""
        options = {"id": self.id(suffix), "task_queue": QUEUE, "task_timeout": TASK_TIMEOUT, **options}
        handle = await self.client.start_workflow(workflow, args=arguments, **options)
        return self.client.get_workflow_handle(handle.id, run_id=handle.result_run_id)

    async def mailbox(self, suffix="main", **options):
        return await idle(await self.start("Mailbox", suffix=suffix, **options))

    def handle(self, suffix, run_id=None):
        return self.client.get_workflow_handle(self.id(suffix), run_id=run_id)

    async def history(self, label, handle, tasks=True):
        """Notes the events. If other events race with workflow tasks, `tasks=False` leaves out the tasks."""
        history = await handle.fetch_history()
        names = [event_name(event) for event in history.events]
        self.note(f"{label}, events", [name for name in names if tasks or not name.startswith("WORKFLOW_TASK_")])
        if "WORKFLOW_TASK_COMPLETED" in names:
            self.histories.append(history)

    async def finish(self, label, handle, tasks=True):
        """Waits for the result of a workflow, and notes it, the status and the events."""
        try:
            self.note(f"{label}, result", await handle.result())
        except WorkflowFailureError as error:
            self.note(f"{label}, result", describe_error(error.cause))
        self.note(f"{label}, status", (await handle.describe()).status.name)
        await self.history(label, handle, tasks)

    async def run(self, label, workflow, *arguments, tasks=True, **options):
        handle = await self.start(workflow, *arguments, suffix=label.replace(" ", "-"), **options)
        await self.finish(label, handle, tasks)
        return handle
