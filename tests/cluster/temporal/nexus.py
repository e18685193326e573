"""Nexus endpoints, operations and callbacks. See `observe.py` for the usage."""

import re

import nexusrpc.handler
from temporalio import nexus, workflow
from temporalio.worker import Worker

from command_line import read, run
from observe import event_type, eventually, main, run_scenarios, scenario
from raw import LONG, SECOND, TASK_TIMEOUT, RawObserver, as_dict, command, complete, json_payload, open_channels
from sdk import RUNNER_OPTIONS, connect, in_namespace

RESULT = {"payloads": [json_payload("42")]}
# Each server has its own values for these fields.
PRIVATE = re.compile(r".*(_time|Time)|task_id|temporal-callback-token|execution_duration|state_(size|transition).*")


def comparable(value):
    if hasattr(value, "DESCRIPTOR"):
        value = as_dict(value)
    if isinstance(value, dict):
        return {name: comparable(field) for name, field in value.items() if not PRIVATE.fullmatch(name)}
    return [comparable(item) for item in value] if isinstance(value, list) else value


def handler_failure(kind):
    return {"message": "refused", "nexus_handler_failure_info": {"type": kind}}


class NexusObserver(RawObserver):
    """The workflow `main` calls an endpoint with the name of the scenario. It leads to the queue `handler`."""

    @property
    def endpoint(self):
        return self.name.replace("_", "-")

    def spec(self, suffix="handler", namespace="default", **fields):
        target = {"worker": {"namespace": namespace, "task_queue": self.id(suffix)}}
        return {"name": self.endpoint, "target": target, **fields}

    def operation(self, **fields):
        return {"endpoint": self.endpoint, "service": "shop", "operation": "buy", "input": json_payload("1"), **fields}

    async def create_endpoint(self, **fields):
        endpoint = (await self.call("CreateNexusEndpoint", spec=self.spec(**fields))).endpoint
        await self.wait_for_endpoint(self.operation())
        return endpoint

    async def schedule(self, suffix="main", **fields):
        await self.respond(await self.first_task(suffix), command("schedule_nexus_operation", **self.operation(**fields)))

    async def request(self, suffix="handler"):
        return await self.poll(suffix, "Nexus")

    async def answer(self, task, **start):
        response = {"start_operation": start} if start else {"cancel_operation": {}}
        await self.call("RespondNexusTaskCompleted", task_token=task.task_token, response=response)

    async def refuse(self, task, kind):
        await self.call("RespondNexusTaskFailed", task_token=task.task_token, failure=handler_failure(kind))

    async def back(self, task, suffix="backing", **fields):
        """Starts a workflow that completes the operation."""
        start = task.request.start_operation
        callback = {"nexus": {"url": start.callback, "header": {**start.callback_header, "Nexus-Operation-Token": "t"}}}
        return await self.start(suffix, request_id=start.request_id, completion_callbacks=[callback], **fields)

    async def started(self, suffix="main", backing="backing", **fields):
        await self.schedule(suffix)
        task = await self.request()
        response = await self.back(task, backing, **fields)
        await self.answer(task, async_success={"operation_token": "t"})
        await self.has_event("NEXUS_OPERATION_STARTED", suffix)
        return response

    async def ends(self, ending, suffix="main"):
        await self.has_event(f"NEXUS_OPERATION_{ending}", suffix)
        for event in await self.events(suffix):
            if event_type(event).startswith("NEXUS"):
                self.note(f"{suffix}, event {event.event_id}", comparable(event))

    async def callback_states(self, label, suffix="backing"):
        async def check():
            states = [as_dict(callback)["state"] for callback in (await self.describe(suffix)).callbacks]
            return "CALLBACK_STATE_SCHEDULED" not in states and states

        self.note(label, await eventually(check))


@workflow.defn
class Greeting:
    @workflow.run
    async def run(self, name: str) -> str:
        return f"hello {name} from {workflow.info().namespace}"


@nexusrpc.handler.service_handler
class Greeter:
    @nexus.workflow_run_operation
    async def greet(self, context: nexus.WorkflowRunOperationContext, name: str) -> nexus.WorkflowHandle[str]:
        return await context.start_workflow(Greeting.run, name, id=f"greeting/{name}", task_timeout=TASK_TIMEOUT)


@workflow.defn
class Visitor:
    @workflow.run
    async def run(self, endpoint: str) -> str:
        return await workflow.create_nexus_client(service=Greeter, endpoint=endpoint).execute_operation("greet", "ada")


@scenario
async def a_worker_hosts_a_service_for_another_namespace(t):
    """A worker stops if its polls for Nexus tasks fail. Here it must receive such a task, and also run a workflow."""
    await t.call("RegisterNamespace", namespace=t.name, workflow_execution_retention_period=86400 * SECOND)
    await t.create_endpoint(namespace=t.name)
    client, other, _ = await connect()
    options = {**RUNNER_OPTIONS, "task_queue": t.id("handler"), "workflows": [Visitor, Greeting]}
    async with Worker(client, **options), Worker(in_namespace(other, t.name), nexus_service_handlers=[Greeter()], **options):
        t.note("result", await client.execute_workflow(Visitor.run, t.endpoint, id=t.id(), task_queue=t.id("handler")))
    t.note("links", [comparable(link) for event in await t.events() for link in event.links])
    await t.attempt("delete the target", t.call("DeleteNamespace", namespace=t.name))


@scenario
async def endpoint_commands(t):
    endpoint, name = "operator nexus endpoint", f"--name {t.endpoint}"
    create = f"{endpoint} create {name} --target-namespace default --target-task-queue a"
    t.note("create", await run(f"{create} --description first"))
    await run(create, expect_success=False)
    t.note("get", comparable(await read(f"{endpoint} get {name}")))
    t.note("update", await run(f"{endpoint} update {name} --target-task-queue b --unset-description"))
    t.note("get as text", re.sub("Time .*", "Time", await run(f"{endpoint} get {name}")))
    t.note("list", [comparable(it) for it in await read(f"{endpoint} list") if it["spec"]["name"] == t.endpoint])
    t.note("delete", await run(f"{endpoint} delete {name}"))
    await run(f"{endpoint} get {name}", expect_success=False)


@scenario
async def invalid_endpoints(t):
    specs = {"name": t.spec(name="a_b"), "namespace": t.spec(namespace="none"), "target": t.spec(target={})}
    for label, spec in specs.items():
        await t.attempt(label, t.call("CreateNexusEndpoint", spec=spec))
    await t.attempt("call", t.schedule())
    await t.history("call")
    one = {"id": (await t.create_endpoint()).id}
    await t.attempt("wrong version", t.call("UpdateNexusEndpoint", **one, version=2, spec=t.spec()))
    await t.attempt("rename", t.call("UpdateNexusEndpoint", **one, version=1, spec=t.spec(name="renamed")), comparable)
    await t.attempt("old name", t.call("ListNexusEndpoints", name=t.endpoint), comparable)
    for label in ("delete", "delete again"):
        await t.attempt(label, t.call("DeleteNexusEndpoint", **one, version=1))
    await t.attempt("get", t.call("GetNexusEndpoint", **one))
    await t.attempt("callback", t.start("other", completion_callbacks=[{"nexus": {"url": "http://example.com"}}]))


@scenario
async def answers(t):
    await t.create_endpoint()
    failure = {"message": "sold out", "application_failure_info": {"type": "Stock"}}
    old = {"message": "sold out", "metadata": {"type": "temporal.api.failure.v1.Failure"}}
    old["details"] = b'{"applicationFailureInfo": {"type": "Stock"}, "cause": {"message": "empty"}}'
    cases = {
        "success": ("COMPLETED", {"sync_success": {"payload": json_payload("2")}}),
        "failure": ("FAILED", {"failure": failure}),
        "canceled": ("CANCELED", {"failure": {"message": "stopped", "canceled_failure_info": {}}}),
        "old": ("FAILED", {"operation_error": {"operation_state": "failed", "failure": old}}),
    }
    for suffix, (ending, start) in cases.items():
        await t.schedule(suffix, nexus_header={"Trace": "1"})
        await t.answer(task := await t.request(), **start)
        await t.ends(ending, suffix)
    t.note("request", [comparable(task.request.start_operation), task.request.header["trace"], task.request.endpoint])
    await t.attempt("second answer", t.answer(task, sync_success={}))


@scenario
async def retries(t):
    await t.create_endpoint()
    await t.schedule()
    await t.refuse(first := await t.request(), "INTERNAL")
    second = await t.request()
    t.note("same id", first.request.start_operation.request_id == second.request.start_operation.request_id)
    t.note("pending", comparable((await t.describe()).pending_nexus_operations[0]))
    await t.refuse(second, "BAD_REQUEST")
    await t.ends("FAILED")


@scenario
async def timeouts(t):
    await t.create_endpoint()
    await t.schedule(start_to_close_timeout=SECOND)
    await t.answer(await t.request(), async_success={"operation_token": "t"})
    await t.ends("TIMED_OUT")
    for kind in ("schedule_to_start_timeout", "schedule_to_close_timeout"):
        await t.schedule(kind, **{kind: SECOND})
        await t.ends("TIMED_OUT", kind)


@scenario
async def cancellation(t):
    await t.create_endpoint()
    for suffix, ending in (("accepted", "COMPLETED"), ("refused", "FAILED")):
        await t.started(suffix, f"{suffix}-backing")
        await t.respond(await t.poll(suffix), command("request_cancel_nexus_operation", scheduled_event_id=5))
        task = await t.request()
        t.note(f"{suffix}, request", comparable(task.request.cancel_operation))
        await (t.answer(task) if suffix == "accepted" else t.refuse(task, "BAD_REQUEST"))
        await t.has_event(f"NEXUS_OPERATION_CANCEL_REQUEST_{ending}", suffix)
        t.note(f"{suffix}, pending", comparable((await t.describe(suffix)).pending_nexus_operations[0]))
        await t.respond(await t.poll(f"{suffix}-backing"), command("cancel_workflow_execution"))
        await t.ends("CANCELED", suffix)


@scenario
async def callbacks_survive_new_runs(t):
    await t.create_endpoint()
    await t.started(retry_policy={"maximum_attempts": 2})
    await t.respond(await t.poll("backing"), command("fail_workflow_execution", failure={"message": "once"}))
    await t.respond(await t.poll("backing"), command("continue_as_new_workflow_execution"))
    await t.respond(await t.poll("backing"))
    await t.on_workflow("Reset", "backing", workflow_task_finish_event_id=4)
    await t.respond(await t.poll())
    await t.on_workflow("Reset", workflow_task_finish_event_id=9)
    await t.callback_states("waiting")
    await t.respond(await t.poll("backing"), complete(result=RESULT))
    await t.ends("COMPLETED")
    await t.callback_states("sent")
    await t.on_workflow("Reset", workflow_task_finish_event_id=9)
    await t.history("reset after the result")


@scenario
async def several_callers_share_a_workflow(t):
    await t.create_endpoint()
    options = {"attach_request_id": True, "attach_completion_callbacks": True}
    for suffix in ("first", "second"):
        policy = "WORKFLOW_ID_CONFLICT_POLICY_USE_EXISTING"
        response = await t.started(suffix, workflow_id_conflict_policy=policy, on_conflict_options=options)
        t.note(f"{suffix}, start", [response.started, comparable(response.link)])
    infos = (await t.describe("backing")).workflow_extended_info.request_id_infos.values()
    t.note("request ids", comparable(sorted(infos, key=lambda info: info.event_id)))
    await t.on_workflow("Terminate", "backing")
    for suffix in ("first", "second"):
        await t.ends("FAILED", suffix)


@scenario
async def early_and_late_callbacks(t):
    await t.create_endpoint()
    await t.schedule("early")
    await t.back(await t.request(), "fast")
    await t.respond(await t.poll("fast"), complete(result=RESULT))
    await t.ends("COMPLETED", "early")
    await t.started()
    await t.on_workflow("Terminate")
    await t.on_workflow("Terminate", "backing")
    await t.callback_states("late")


@scenario
async def standalone_operations(t):
    await t.create_endpoint()

    def call(verb, **fields):
        return t.call(f"{verb}NexusOperationExecution", operation_id=t.id(), **fields)

    start = t.operation(schedule_to_close_timeout=LONG)
    await t.attempt("describe unknown", call("Describe"))
    await t.attempt("unknown endpoint", call("Start", **t.operation(endpoint="none")))
    first = await call("Start", **start, request_id="first")
    await t.attempt("repeat", call("Start", **start, request_id="first"), comparable)
    await t.attempt("conflict", call("Start", **start))
    await t.back(task := await t.request())
    await t.answer(task, async_success={"operation_token": "t"})
    await t.attempt("started", call("Poll", wait_stage="NEXUS_OPERATION_WAIT_STAGE_STARTED"), comparable)
    await t.respond(await t.poll("backing"), complete(result=RESULT))
    await t.attempt("result", call("Poll"), comparable)
    await t.attempt("cancel closed", call("RequestCancel"))
    await call("Start", **start)
    for label in ("cancel", "cancel again"):
        await t.attempt(label, call("RequestCancel", reason="enough"))
    await call("Terminate", reason="stop")
    await t.attempt("terminated", call("Poll"), comparable)
    t.note("first run", comparable((await call("Describe", run_id=first.run_id)).info))

    async def listed():
        query = f"Endpoint = '{t.endpoint}' AND ExecutionStatus = 'Terminated'"
        return list((await t.call("ListNexusOperationExecutions", query=query)).operations)

    (entry,) = await eventually(listed)
    # Temporal adds an internal attribute.
    entry.ClearField("search_attributes")
    t.note("list", comparable(entry))
    await t.attempt("not a workflow", t.describe())


async def program():
    channels = open_channels()
    return await run_scenarios(lambda name: NexusObserver(name, channels), concurrency=12)


main(program)
