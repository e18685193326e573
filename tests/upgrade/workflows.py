"""Stores workflows and the other objects of Temporal's API, and continues them. Acts as client and as worker."""

import asyncio
import re
import uuid

from google.protobuf.any_pb2 import Any
from temporalio.api.enums.v1 import EventType
from temporalio.api.operatorservice import v1 as operator
from temporalio.api.update.v1 import Acceptance, Response
from temporalio.api.workflowservice import v1 as api
from temporalio.client import Client

from node import DAY_S, FOREVER_S, expect

NAMESPACE = "shop"
FOREVER = {"seconds": FOREVER_S}
VALUE = {"metadata": {"encoding": b"json/plain"}, "data": b'"ada"'}
VALUES = {"payloads": [VALUE]}
DEPLOYMENT = {"deployment_name": "app", "build_id": "one"}
VERSIONED = {"deployment_options": {**DEPLOYMENT, "worker_versioning_mode": "WORKER_VERSIONING_MODE_VERSIONED"}}
PINNED = {**VERSIONED, "versioning_behavior": "VERSIONING_BEHAVIOR_PINNED"}


def command(name, **fields):
    return {"command_type": f"COMMAND_TYPE_{name.upper()}", f"{name}_command_attributes": fields}


def workflow(name):
    """Each workflow has a task queue with its own name."""
    return {"workflow_id": name, "workflow_type": {"name": "Order"}, "task_queue": {"name": name}}


def activity(name):
    names = {"activity_id": name, "activity_type": {"name": "Pack"}, "task_queue": {"name": name}}
    return {**names, "input": VALUES, "start_to_close_timeout": FOREVER}


def update_message(body):
    packed = Any()
    packed.Pack(body)
    return {"id": str(uuid.uuid4()), "protocol_instance_id": "update", "body": packed}


class Temporal:
    def __init__(self, client):
        self.client = client

    async def call(self, method, **fields):
        is_operator = not hasattr(api, f"{method}Request")
        request = getattr(operator if is_operator else api, f"{method}Request")
        defaults = {"namespace": NAMESPACE, "identity": "fixture", "request_id": str(uuid.uuid4())}
        defaults = {name: value for name, value in defaults.items() if name in request.DESCRIPTOR.fields_by_name}
        service = self.client.operator_service if is_operator else self.client.workflow_service
        return await getattr(service, re.sub("(?<=.)([A-Z])", r"_\1", method).lower())(
            request(**defaults | fields), retry=True
        )

    async def start(self, name, **fields):
        attributes = {"search_attributes": {"indexed_fields": {"Customer": VALUE}}, "memo": {"fields": {"by": VALUE}}}
        await self.call("StartWorkflowExecution", **workflow(name), **attributes, input=VALUES, **fields)

    async def poll(self, queue, kind="Workflow", **fields):
        task = await self.call(f"Poll{kind}TaskQueue", task_queue={"name": queue}, **fields)
        assert task.task_token, f"the queue {queue} has no task"
        return task

    async def respond(self, task, *commands, **fields):
        await self.call("RespondWorkflowTaskCompleted", task_token=task.task_token, commands=commands, **fields)

    async def complete(self, name, **fields):
        await self.respond(await self.poll(name), command("complete_workflow_execution", result=VALUES), **fields)

    async def signal(self, name):
        await self.call("SignalWorkflowExecution", workflow_execution={"workflow_id": name}, signal_name="go")

    async def update(self, stage):
        return await self.call(
            "UpdateWorkflowExecution",
            workflow_execution={"workflow_id": "main"},
            request={"meta": {"update_id": "update"}, "input": {"name": "change"}},
            wait_policy={"lifecycle_stage": f"UPDATE_WORKFLOW_EXECUTION_LIFECYCLE_STAGE_{stage}"},
        )

    async def wait_for(self, name, *events):
        """Follows the history of a workflow until it has all of these events."""
        missing, token = {EventType.Value(f"EVENT_TYPE_{event}") for event in events}, b""
        while missing:
            page = await self.call(
                "GetWorkflowExecutionHistory",
                execution={"workflow_id": name},
                wait_new_event=True,
                next_page_token=token,
            )
            missing -= {event.event_type for event in page.history.events}
            token = page.next_page_token
            assert token or not missing, f"{name} has ended without {[EventType.Name(event) for event in missing]}"


async def write(node):
    """Returns the values that `use` needs."""
    temporal = Temporal(await Client.connect(node.temporal))
    await temporal.call("RegisterNamespace", workflow_execution_retention_period=FOREVER)
    await temporal.call("AddSearchAttributes", search_attributes={"Customer": "INDEXED_VALUE_TYPE_KEYWORD"})
    target = {"worker": {"namespace": NAMESPACE, "task_queue": "nexus"}}
    await temporal.call("CreateNexusEndpoint", spec={"name": "billing", "target": target})
    notes = await write_main(temporal)

    await temporal.start("closed")
    await temporal.respond(await temporal.poll("closed"), command("continue_as_new_workflow_execution"))
    await temporal.complete("closed")
    # A signal is buffered while a workflow task runs.
    await temporal.start("busy", workflow_task_timeout={"seconds": 120}, retry_policy={"maximum_attempts": 3})
    await temporal.poll("busy")
    await temporal.signal("busy")

    polling = asyncio.create_task(temporal.poll("pinned", **VERSIONED))
    await temporal.call("SetWorkerDeploymentCurrentVersion", **DEPLOYMENT, allow_no_pollers=True)
    await temporal.start("pinned")
    await temporal.respond(await polling, **PINNED)

    await temporal.call("StartActivityExecution", **activity("standalone"))
    schedule = {"spec": {"cron_string": ["0 0 1 1 *"]}, "action": {"start_workflow": workflow("scheduled")}}
    await temporal.call("CreateSchedule", schedule_id="yearly", schedule={**schedule, "state": {"paused": True}})
    signals = {"executions": [{"workflow_id": "pinned"}], "signal_operation": {"signal": "go"}}
    await temporal.call("StartBatchOperation", job_id="batch", reason="a reason", **signals)
    await temporal.wait_for("pinned", "WORKFLOW_EXECUTION_SIGNALED")
    return notes


async def write_main(temporal):
    """Leaves a workflow with a timer, two activities, a child, a Nexus operation and an update, all unfinished."""
    await temporal.start("main", workflow_task_timeout={"seconds": 120})
    await temporal.respond(await temporal.poll("main"))
    updating = asyncio.create_task(temporal.update("ACCEPTED"))
    task = await temporal.poll("main")
    request = task.messages[0]
    accepted = Acceptance(accepted_request_message_id=request.id, accepted_request_sequencing_event_id=request.event_id)
    request.body.Unpack(accepted.accepted_request)
    await temporal.respond(
        task,
        command("start_timer", timer_id="day", start_to_fire_timeout={"seconds": DAY_S}),
        command("schedule_activity_task", **activity("running")),
        command("schedule_activity_task", **activity("queued")),
        command("start_child_workflow_execution", **workflow("child")),
        command("schedule_nexus_operation", endpoint="billing", service="invoices", operation="send", input=VALUE),
        messages=[update_message(accepted)],
    )
    await updating
    # Another workflow completes the Nexus operation, with a callback.
    task = await temporal.poll("nexus", "Nexus")
    operation = task.request.start_operation
    callback = {"nexus": {"url": operation.callback, "header": dict(operation.callback_header)}}
    await temporal.start("handler", completion_callbacks=[callback])
    started = {"start_operation": {"async_success": {"operation_token": "handler"}}}
    await temporal.call("RespondNexusTaskCompleted", task_token=task.task_token, response=started)
    await temporal.wait_for("main", "CHILD_WORKFLOW_EXECUTION_STARTED", "NEXUS_OPERATION_STARTED")
    token = (await temporal.poll("running", "Activity")).task_token
    await temporal.call("RecordActivityTaskHeartbeat", task_token=token, details=VALUES)
    return {"activity_token": token.hex()}


async def use(node, notes):
    temporal = Temporal(await Client.connect(node.temporal))
    listed = await temporal.call("ListWorkflowExecutions", query="Customer = 'ada' AND ExecutionStatus = 'Running'")
    expect({run.execution.workflow_id for run in listed.executions}, {"main", "handler", "busy", "pinned"})
    expect((await temporal.call("CountWorkflowExecutions", query="WorkflowId = 'closed'")).count, 2)
    await temporal.wait_for("closed", "WORKFLOW_EXECUTION_COMPLETED")
    await temporal.wait_for("busy", "WORKFLOW_TASK_TIMED_OUT", "WORKFLOW_EXECUTION_SIGNALED")
    await temporal.respond(await temporal.poll("pinned", **VERSIONED), **PINNED)
    expect((await temporal.call("DescribeBatchOperation", job_id="batch")).reason, "a reason")
    expect([found.spec.name for found in (await temporal.call("ListNexusEndpoints")).endpoints], ["billing"])
    await temporal.call("PatchSchedule", schedule_id="yearly", patch={"trigger_immediately": {}})
    for name in ["scheduled", "child", "handler"]:
        await temporal.complete(name)

    await temporal.call("RespondActivityTaskCompleted", task_token=bytes.fromhex(notes["activity_token"]))
    for name in ["queued", "standalone"]:
        task = await temporal.poll(name, "Activity")
        expect(task.input.payloads[0].data, VALUE["data"])
        await temporal.call("RespondActivityTaskCompleted", task_token=task.task_token)
    await temporal.wait_for("main", "TIMER_FIRED", "CHILD_WORKFLOW_EXECUTION_COMPLETED", "NEXUS_OPERATION_COMPLETED")
    result = Response(meta={"update_id": "update"}, outcome={"success": VALUES})
    await temporal.respond(await temporal.poll("main"), messages=[update_message(result)])
    expect((await temporal.update("COMPLETED")).outcome, result.outcome)
