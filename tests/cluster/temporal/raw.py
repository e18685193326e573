"""Helpers for scenarios that make gRPC calls themselves, both as the client and as the worker."""

import sys
import uuid
from datetime import timedelta

import grpc
from google.protobuf.any_pb2 import Any
from google.protobuf.json_format import MessageToDict
from temporalio.api.command.v1 import Command
from temporalio.api.common.v1 import GrpcStatus
from temporalio.api.errordetails import v1 as error_details
from temporalio.api.operatorservice import v1 as operator
from temporalio.api.update import v1 as update
from temporalio.api.workflowservice import v1 as api

from observe import ADDRESSES, Observer, event_name, eventually

SECOND = timedelta(seconds=1)
# Longer than any scenario, so that nothing times out by accident.
LONG = timedelta(minutes=10)
TASK_TIMEOUT = timedelta(minutes=2)
MIB = 1 << 20
# The attributes of each command are in a field that is named after it.
COMMAND_SUFFIX = "_command_attributes"
# Error messages are compared only by these phrases, which SDKs and programs look for. The rest is each server's own.
PHRASES = [
    "UnhandledCommand",
    "received message larger than max",
    "Blob data size exceeds limit",
    "workflow execution already completed",
    "workflow not found for ID",
    "Workflow task not found",
    "Workflow execution is already running",
    "activity already timed out",
    "no poller seen for task queue recently",
]


def payloads(size=1):
    return {"payloads": [{"data": b"x" * size}]}


def json_payload(text):
    return {"metadata": {"encoding": b"json/plain"}, "data": text.encode()}


def command(name, **fields):
    return Command(command_type=f"COMMAND_TYPE_{name.upper()}", **{name + COMMAND_SUFFIX: fields})


def complete(**fields):
    return command("complete_workflow_execution", **fields)


def update_message(task, kind, **fields):
    """Returns a worker's `Acceptance`, `Rejection` or `Response` for the first update in a task."""
    request, body = task.messages[0], Any()
    if kind == "Response":
        fields["meta"] = {"update_id": request.protocol_instance_id}
    else:
        prefix = {"Acceptance": "accepted", "Rejection": "rejected"}[kind]
        fields |= {f"{prefix}_request_message_id": request.id, f"{prefix}_request_sequencing_event_id": request.event_id}
    body.Pack(getattr(update, kind)(**fields))
    return {"id": kind, "protocol_instance_id": request.protocol_instance_id, "body": body}


def without_none(fields):
    return {name: value for name, value in fields.items() if value is not None}


def describe_details(error):
    """Returns the details of an error, each with its type and the names of the fields that are set."""
    trailer = dict(tuple(error.trailing_metadata() or ())).get("grpc-status-details-bin", b"")
    described = []
    for detail in GrpcStatus.FromString(trailer).details:
        name = detail.type_url.rsplit(".", 1)[-1]
        message = getattr(error_details, name).FromString(detail.value)
        described.append([name, sorted(field.name for field, _ in message.ListFields())])
    return described


def as_dict(message):
    return MessageToDict(message, preserving_proto_field_name=True)


def open_channels():
    options = [("grpc.max_receive_message_length", 128 * MIB), ("grpc.enable_http_proxy", 0)]
    return [grpc.aio.insecure_channel(address, options) for address in ADDRESSES]


class RawObserver(Observer):
    """Sends each call to the next node. A workflow's task queue has the same name as the workflow."""

    def __init__(self, name, channels):
        super().__init__(name)
        self.channels, self.calls = channels, 0

    async def call(self, method, deadline_s=70, **fields):
        self.calls += 1
        channel = self.channels[self.calls % len(self.channels)]
        module = api if hasattr(api, f"{method}Request") else operator
        stub = api.WorkflowServiceStub(channel) if module is api else operator.OperatorServiceStub(channel)
        request_type = getattr(module, f"{method}Request")
        defaults = {"namespace": "default", "identity": "test", "request_id": str(uuid.uuid4())}
        defaults = {name: value for name, value in defaults.items() if name in request_type.DESCRIPTOR.fields_by_name}
        request = request_type(**without_none({**defaults, **fields}))
        return await getattr(stub, method)(request, timeout=deadline_s)

    async def attempt(self, label, calling, summarize=lambda response: ""):
        """Notes the code, the details and the well-known phrases of an error, or a summary of the response."""
        try:
            response = await calling
        except grpc.aio.AioRpcError as error:
            phrases = [phrase for phrase in PHRASES if phrase in error.details()]
            self.note(label, [error.code().name, *describe_details(error), *phrases])
            print(f"{self.name}: {label}: {error.details()}", file=sys.stderr)
        else:
            self.note(label, ["OK", summarize(response)])

    def start_fields(self, suffix):
        name = self.id(suffix)
        return {
            "workflow_id": name,
            "workflow_type": {"name": "Raw"},
            "task_queue": {"name": name},
            "workflow_task_timeout": TASK_TIMEOUT,
        }

    async def start(self, suffix="main", **fields):
        return await self.call("StartWorkflowExecution", **{**self.start_fields(suffix), **fields})

    def execution(self, suffix="main", run_id=""):
        return {"workflow_id": self.id(suffix), "run_id": run_id}

    async def on_workflow(self, verb, suffix="main", run_id="", **fields):
        """Calls a method such as `SignalWorkflowExecution`."""
        return await self.call(f"{verb}WorkflowExecution", workflow_execution=self.execution(suffix, run_id), **fields)

    async def signal(self, suffix="main", **fields):
        return await self.on_workflow("Signal", suffix, **{"signal_name": "signal", **fields})

    def update_fields(self, update_id, suffix="main", stage="COMPLETED"):
        return {
            "workflow_execution": self.execution(suffix),
            "request": {"meta": {"update_id": update_id}, "input": {"name": "update"}},
            "wait_policy": {"lifecycle_stage": f"UPDATE_WORKFLOW_EXECUTION_LIFECYCLE_STAGE_{stage}"},
        }

    async def describe(self, suffix="main", run_id=""):
        return await self.call("DescribeWorkflowExecution", execution=self.execution(suffix, run_id))

    async def poll(self, suffix="main", kind="Workflow", **queue):
        async def check():
            task = await self.call(f"Poll{kind}TaskQueue", task_queue={"name": self.id(suffix), **queue})
            return task.task_token and task

        return await eventually(check)

    async def first_task(self, suffix="main", **fields):
        await self.start(suffix, **fields)
        return await self.poll(suffix)

    async def respond(self, task, *commands, **fields):
        return await self.call("RespondWorkflowTaskCompleted", task_token=task.task_token, commands=commands, **fields)

    def activity(self, suffix="main", **fields):
        defaults = {"activity_id": "a", "activity_type": {"name": "Raw"}, "task_queue": {"name": self.id(suffix)}}
        return command("schedule_activity_task", **without_none({**defaults, "start_to_close_timeout": LONG, **fields}))

    async def started_activity(self, suffix="main", **fields):
        await self.respond(await self.first_task(suffix), self.activity(suffix, **fields))
        return await self.poll(suffix, "Activity")

    async def events(self, suffix="main", run_id=""):
        events, token = [], b""
        while True:
            execution = self.execution(suffix, run_id)
            page = await self.call("GetWorkflowExecutionHistory", execution=execution, next_page_token=token)
            events += page.history.events
            if not (token := page.next_page_token):
                return events

    async def history(self, label, suffix="main", run_id="", skip=0):
        events = await self.events(suffix, run_id)
        self.note(f"{label}, events", [event_name(event) for event in events[skip:]])
        return events

    async def has_event(self, name, suffix="main"):
        async def check():
            return any(event_name(event).startswith(name) for event in await self.events(suffix))

        await eventually(check)

    async def wait_for_endpoint(self, operation):
        await self.start("probe")

        # Temporal's workflows see a new endpoint after a delay. This operation ends with its workflow.
        async def is_known():
            probe = command("schedule_nexus_operation", **operation)
            try:
                await self.respond(await self.poll("probe"), probe, complete())
                return True
            except grpc.aio.AioRpcError as error:
                assert "not found" in error.details(), error

        await eventually(is_known)
