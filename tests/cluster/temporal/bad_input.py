"""Sends invalid and late requests, and observes the errors and their effects. See `observe.py` for the usage."""

import asyncio
import uuid

import grpc
from google.protobuf.any_pb2 import Any
from temporalio.api.update.v1 import Rejection, Request

from observe import attributes, event_name, main, run_scenarios, scenario
from raw import LONG, MIB, SECOND, RawObserver, as_dict, command, complete, json_payload, open_channels, payloads

TOO_LARGE = payloads(3 * MIB)
UNKNOWN_RUN = str(uuid.uuid4())


@scenario
async def namespaces(t):
    def register(name="twice", retention=86400 * SECOND):
        return t.call("RegisterNamespace", namespace=name, workflow_execution_retention_period=retention)

    await t.attempt("no retention", register(retention=None))
    await t.attempt("short retention", register(retention=60 * SECOND))
    await t.attempt("first", register())
    await t.attempt("second", register())
    for name in ("unknown", ""):
        await t.attempt(f"start in {name!r}", t.start(namespace=name))
        await t.attempt(f"signal in {name!r}", t.signal(namespace=name))
        await t.attempt(f"describe {name!r}", t.call("DescribeNamespace", namespace=name))
        await t.attempt(f"list in {name!r}", t.call("ListWorkflowExecutions", namespace=name))
        await t.attempt(f"poll in {name!r}", t.call("PollActivityTaskQueue", namespace=name, task_queue={"name": "q"}))


@scenario
async def invalid_starts(t):
    def attribute(name, text):
        return {"search_attributes": {"indexed_fields": {name: json_payload(text)}}}

    for label in ("register", "register again"):
        await t.attempt(label, t.call("AddSearchAttributes", search_attributes={"Number": "INDEXED_VALUE_TYPE_INT"}))
    requests = {
        "longest id": {"workflow_id": "i" * 1000},
        "long id": {"workflow_id": "i" * 1001},
        "long id in bytes": {"workflow_id": "é" * 600},
        "empty id": {"workflow_id": ""},
        "no request id": {"request_id": ""},
        "no type": {"workflow_type": None},
        "no queue": {"task_queue": None},
        "empty queue": {"task_queue": {"name": ""}},
        "reserved queue": {"task_queue": {"name": "/_sys/queue"}},
        "invalid cron": {"cron_schedule": "daily"},
        "cron and delay": {"cron_schedule": "* * * * *", "workflow_start_delay": SECOND},
        "negative timeout": {"workflow_run_timeout": -SECOND},
        "small coefficient": {"retry_policy": {"backoff_coefficient": 0.5}},
        "negative attempts": {"retry_policy": {"maximum_attempts": -1}},
        "contradictory policies": {
            "workflow_id_reuse_policy": "WORKFLOW_ID_REUSE_POLICY_TERMINATE_IF_RUNNING",
            "workflow_id_conflict_policy": "WORKFLOW_ID_CONFLICT_POLICY_USE_EXISTING",
        },
        # The framing adds eight bytes to the data.
        "largest input": {"input": payloads(2 * MIB - 8)},
        "large input": {"input": payloads(2 * MIB - 7)},
        "large memo": {"memo": {"fields": {"large": TOO_LARGE["payloads"][0]}}},
        "large message": {"input": payloads(5 * MIB)},
        "unknown attribute": attribute("Unknown", "1"),
        "attribute of another type": attribute("Number", '"x"'),
        "system attribute": attribute("WorkflowId", '"x"'),
    }
    for label, fields in requests.items():
        await t.attempt(label, t.start(label, **fields))
        if "workflow_id" not in fields:
            await t.attempt(f"{label}, then describe", t.describe(label))


@scenario
async def duplicate_starts(t):
    first = await t.start(request_id="first")

    async def start(label, reuse="UNSPECIFIED", conflict="UNSPECIFIED", **fields):
        starting = t.start(
            workflow_id_reuse_policy=f"WORKFLOW_ID_REUSE_POLICY_{reuse}",
            workflow_id_conflict_policy=f"WORKFLOW_ID_CONFLICT_POLICY_{conflict}",
            **fields,
        )
        await t.attempt(label, starting, lambda answer: [answer.run_id == first.run_id, answer.started, answer.status])

    await start("running")
    await start("running, same request", request_id="first")
    await start("running, reject", "REJECT_DUPLICATE")
    await start("running, use", conflict="USE_EXISTING")
    await start("running, attach", conflict="USE_EXISTING", on_conflict_options={"attach_request_id": True})
    await t.respond(await t.poll(), complete())
    await start("completed, same request", request_id="first")
    await start("completed, reject", "REJECT_DUPLICATE")
    await start("completed, failed only", "ALLOW_DUPLICATE_FAILED_ONLY")
    await t.history("first run")


@scenario
async def missing_and_closed_workflows(t):
    await t.respond(await t.first_task("closed"), complete())
    targets = {"never": ("never", ""), "closed": ("closed", ""), "other run": ("closed", UNKNOWN_RUN)}
    for label, target in {**targets, "invalid run": ("closed", "run")}.items():
        execution = t.execution(*target)
        await t.attempt(f"{label}, signal", t.on_workflow("Signal", *target, signal_name="signal"))
        await t.attempt(f"{label}, cancel", t.on_workflow("RequestCancel", *target))
        await t.attempt(f"{label}, terminate", t.on_workflow("Terminate", *target))
        await t.attempt(f"{label}, update", update(t, *target))
        await t.attempt(f"{label}, describe", t.describe(*target))
        await t.attempt(f"{label}, history", t.call("GetWorkflowExecutionHistory", execution=execution))
    await t.attempt("never, query", query(t, "never"))
    await t.attempt("never, delete", t.on_workflow("Delete", "never"))
    await t.attempt("never, reset", t.on_workflow("Reset", "never", workflow_task_finish_event_id=3))
    rejecting = query(t, "closed", query_reject_condition="QUERY_REJECT_CONDITION_NOT_OPEN")
    await t.attempt("closed, rejected query", rejecting, as_dict)
    await t.history("closed", "closed")


@scenario
async def repeated_and_invalid_messages(t):
    await t.start()
    for number, request_id in enumerate(["one", "one", "two"]):
        await t.attempt(f"signal {number}", t.signal(request_id=request_id))
        await t.attempt(f"cancel {number}", t.on_workflow("RequestCancel", request_id=request_id))
    await t.attempt("large signal", t.signal(input=TOO_LARGE))
    await t.attempt("signal without a name", t.signal(signal_name=""))
    await t.attempt("terminate another chain", t.on_workflow("Terminate", first_execution_run_id=UNKNOWN_RUN))
    await t.attempt("query without a type", t.call("QueryWorkflow", execution=t.execution(), query={}))
    bad_page = t.call("GetWorkflowExecutionHistory", execution=t.execution(), next_page_token=b"garbage")
    await t.attempt("invalid page token", bad_page)
    await t.history("main")


@scenario
async def invalid_tokens(t):
    methods = ["RespondWorkflowTaskCompleted", "RespondWorkflowTaskFailed", "RespondQueryTaskCompleted"]
    methods += [f"RespondActivityTask{end}" for end in ("Completed", "Failed", "Canceled")]
    for method in [*methods, "RecordActivityTaskHeartbeat"]:
        await t.attempt(f"{method}, garbage", t.call(method, task_token=b"garbage"))
        await t.attempt(f"{method}, none", t.call(method))


@scenario
async def late_workflow_tasks(t):
    task = await t.first_task("twice")
    await t.respond(task)
    await t.attempt("twice", t.respond(task, complete()))
    await t.attempt("failed after completed", t.call("RespondWorkflowTaskFailed", task_token=task.task_token))
    await t.history("twice", "twice")
    task = await t.first_task("terminated")
    await t.on_workflow("Terminate", "terminated")
    await t.attempt("terminated", t.respond(task, complete()))
    await t.history("terminated", "terminated")
    task = await t.first_task("slow", workflow_task_timeout=SECOND)
    await t.has_event("WORKFLOW_TASK_TIMED_OUT", "slow")
    await t.attempt("timed out", t.respond(task, complete()))
    await t.history("timed out", "slow")


@scenario
async def failed_workflow_tasks(t):
    task = await t.first_task()
    for _ in range(3):
        cause = "WORKFLOW_TASK_FAILED_CAUSE_NON_DETERMINISTIC_ERROR"
        await t.call("RespondWorkflowTaskFailed", task_token=task.task_token, cause=cause, failure={"message": "bug"})
        failed, task = task, await t.poll()
        ids = [task.previous_started_event_id, task.started_event_id]
        t.note(f"attempt {task.attempt}", [ids, [event_name(event) for event in task.history.events]])
    await t.attempt("earlier attempt", t.respond(failed, complete()))
    await t.respond(task, complete())
    await t.history("main")


@scenario
async def signals_during_a_task(t):
    task = await t.first_task()
    await t.signal()
    await t.history("buffered")
    await t.respond(task)
    task = await t.poll()
    await t.signal()
    await t.attempt("complete with an unhandled signal", t.respond(task, complete()))
    t.note("next attempt", (await t.poll()).attempt)
    await t.history("main")


@scenario
async def abandoned_sticky_queue(t):
    sticky = {"name": t.id("sticky"), "kind": "TASK_QUEUE_KIND_STICKY", "normal_name": t.id()}
    stickiness = {"worker_task_queue": sticky, "schedule_to_start_timeout": 5 * SECOND}
    await t.respond(await t.first_task(), sticky_attributes=stickiness)
    await t.signal()
    task = await t.poll()
    t.note("whole history", [task.history.events[0].event_id, task.previous_started_event_id, task.attempt])
    await t.attempt("completed", t.respond(task, complete()))


@scenario
async def invalid_commands(t):
    def timer(**fields):
        return command("start_timer", **{"timer_id": "t", "start_to_fire_timeout": LONG, **fields})

    def child(**fields):
        fields = {"workflow_id": t.id("child"), "workflow_type": {"name": "Raw"}, **fields}
        return command("start_child_workflow_execution", **fields)

    def upsert(name, text):
        return command("upsert_workflow_search_attributes", search_attributes={"indexed_fields": {name: json_payload(text)}})

    target = {"execution": t.execution("target")}
    cases = {
        "activity without a timeout": [t.activity(start_to_close_timeout=None)],
        "activity without an id": [t.activity(activity_id="")],
        "activity without a type": [t.activity(activity_type=None)],
        "activity with a bad policy": [t.activity(retry_policy={"backoff_coefficient": 0.5})],
        "duplicate activity": [t.activity(), t.activity()],
        "cancel an unknown activity": [command("request_cancel_activity_task", scheduled_event_id=99)],
        "timer without an id": [timer(timer_id="")],
        "negative timer": [timer(start_to_fire_timeout=-SECOND)],
        "duplicate timer": [timer(), timer()],
        "cancel an unknown timer": [command("cancel_timer", timer_id="unknown")],
        "marker without a name": [command("record_marker")],
        "child without an id": [child(workflow_id="")],
        "child without a type": [child(workflow_type=None)],
        "signal without a target": [command("signal_external_workflow_execution", signal_name="signal")],
        "signal without a name": [command("signal_external_workflow_execution", **target)],
        "cancel without a target": [command("request_cancel_external_workflow_execution")],
        "unknown attribute": [upsert("Unknown", "1")],
        "fail without a failure": [command("fail_workflow_execution")],
        "cancel without a request": [command("cancel_workflow_execution")],
        "complete twice": [complete(), complete()],
        "timer after the end": [complete(), timer()],
        "unknown message": [command("protocol_message", message_id="unknown")],
        "large result": [complete(result=TOO_LARGE)],
        "large activity input": [t.activity(input=TOO_LARGE)],
        "large marker": [command("record_marker", marker_name="large", details={"data": TOO_LARGE})],
        "large child input": [child(input=TOO_LARGE)],
        "large next input": [command("continue_as_new_workflow_execution", input=TOO_LARGE)],
    }
    for label, commands in cases.items():
        await t.attempt(label, t.respond(await t.first_task(label), *commands))
        await t.history(label, label, skip=3)


@scenario
async def defaults_of_activities_and_timers(t):
    cases = [
        {},
        {"retry_policy": {"maximum_attempts": 3}},
        {"start_to_close_timeout": None, "schedule_to_close_timeout": LONG},
        {"schedule_to_close_timeout": LONG / 2, "heartbeat_timeout": LONG, "schedule_to_start_timeout": LONG},
    ]
    activities = [t.activity(activity_id=str(number), **fields) for number, fields in enumerate(cases)]
    await t.respond(await t.first_task(), *activities, command("start_timer", timer_id="no duration"))
    await t.has_event("TIMER_FIRED")
    for event in (await t.history("main"))[4:8]:
        fields = as_dict(attributes(event))
        t.note(f"event {event.event_id}", {key: fields[key] for key in fields if key.endswith(("timeout", "policy"))})


async def late_answers(t, label, task):
    failure = {"message": "failed", "application_failure_info": {}}
    await t.attempt(f"{label}, heartbeat", t.call("RecordActivityTaskHeartbeat", task_token=task.task_token))
    await t.attempt(f"{label}, complete", t.call("RespondActivityTaskCompleted", task_token=task.task_token))
    await t.attempt(f"{label}, fail", t.call("RespondActivityTaskFailed", task_token=task.task_token, failure=failure))


@scenario
async def late_activities(t):
    task = await t.started_activity("completed")
    await t.call("RespondActivityTaskCompleted", task_token=task.task_token)
    await late_answers(t, "completed", task)
    task = await t.started_activity("terminated")
    await t.on_workflow("Terminate", "terminated")
    await late_answers(t, "terminated", task)
    task = await t.started_activity("timed out", start_to_close_timeout=SECOND, retry_policy={"maximum_attempts": 1})
    await t.has_event("ACTIVITY_TASK_TIMED_OUT", "timed out")
    await late_answers(t, "timed out", task)
    task = await t.started_activity("retried", start_to_close_timeout=SECOND)
    t.note("next attempt", (await t.poll("retried", "Activity")).attempt)
    await late_answers(t, "retried", task)
    for suffix in ("completed", "terminated", "timed out", "retried"):
        await t.history(suffix, suffix, skip=4)


@scenario
async def invalid_activity_answers(t):
    def answer(method, task, **fields):
        return t.call(method, task_token=task.task_token, **fields)

    task = await t.started_activity()
    await t.attempt("cancelled without a request", answer("RespondActivityTaskCanceled", task))
    await t.attempt("failure of another type", answer("RespondActivityTaskFailed", task, failure={"message": "plain"}))
    by_id = {"workflow_id": t.id(), "activity_id": "unknown"}
    await t.attempt("unknown id", t.call("RespondActivityTaskCompletedById", **by_id))
    await t.attempt("no id", t.call("RecordActivityTaskHeartbeatById", workflow_id=t.id()))
    await t.history("unchanged", skip=4)
    await t.attempt("large result", answer("RespondActivityTaskCompleted", task, result=TOO_LARGE))
    failure = attributes((await t.history("large result", skip=4))[6]).failure
    t.note("failure", as_dict(failure.server_failure_info))
    task = await t.started_activity("heartbeat")
    await t.attempt("large heartbeat", answer("RecordActivityTaskHeartbeat", task, details=TOO_LARGE), as_dict)
    await t.history("large heartbeat", "heartbeat", skip=4)


@scenario
async def invalid_resets(t):
    await t.respond(await t.first_task())
    await t.attempt("no request id", t.on_workflow("Reset", workflow_task_finish_event_id=3, request_id=""))
    for event_id in (0, 2, 99):
        await t.attempt(f"event {event_id}", t.on_workflow("Reset", workflow_task_finish_event_id=event_id))
    await t.history("unchanged")
    await t.attempt("event 3", t.on_workflow("Reset", workflow_task_finish_event_id=3))
    await t.history("reset")


def query(t, suffix="main", **fields):
    return t.call("QueryWorkflow", execution=t.execution(suffix), query={"query_type": "query"}, **fields)


def update(t, suffix="main", run_id="", stage="COMPLETED", name="update", **fields):
    policy = {"lifecycle_stage": f"UPDATE_WORKFLOW_EXECUTION_LIFECYCLE_STAGE_{stage}"}
    request = {"meta": {"update_id": "id"}, "input": {"name": name}}
    return t.on_workflow("Update", suffix, run_id, wait_policy=policy, request=request, **fields)


@scenario
async def failed_query(t):
    await t.respond(await t.first_task())
    querying = asyncio.create_task(t.attempt("query", query(t)))
    task = await t.poll()
    t.note("task", [task.query.query_type, task.started_event_id, len(task.history.events)])
    answer = {"task_token": task.task_token, "completed_type": "QUERY_RESULT_TYPE_FAILED", "error_message": "no handler"}
    await t.call("RespondQueryTaskCompleted", **answer)
    await querying
    await t.attempt("second answer", t.call("RespondQueryTaskCompleted", **answer))
    await t.history("main")


@scenario
async def query_before_the_first_task(t):
    await t.start()
    await t.attempt("query", query(t))


@scenario
async def query_without_a_worker(t):
    # An eager start completes the first task without a poll.
    await t.respond((await t.start(request_eager_execution=True)).eager_workflow_task)
    await t.attempt("query", query(t))


@scenario
async def rejected_update(t):
    await t.respond(await t.first_task())
    await t.attempt("no name", update(t, name=""))
    await t.attempt("only admitted", update(t, stage="ADMITTED"))
    await t.attempt("another chain", update(t, first_execution_run_id=UNKNOWN_RUN))
    updating = asyncio.create_task(t.attempt("update", update(t), lambda answer: [answer.stage, as_dict(answer.outcome)]))
    task = await t.poll()
    (message,) = task.messages
    t.note("task", [message.id, message.protocol_instance_id, message.event_id, task.started_event_id])
    request, body = Request.FromString(message.body.value), Any()
    body.Pack(Rejection(rejected_request_message_id=message.id, rejected_request=request, failure={"message": "no"}))
    answer = await t.respond(task, messages=[{"id": "reject", "protocol_instance_id": "id", "body": body}])
    await updating
    t.note("last event that is kept", answer.reset_history_event_id)
    await t.history("main")


async def before_deadline(calling):
    """Repeats a long poll if the machine was too busy to deliver its empty answer before the deadline."""
    for _ in range(3):
        try:
            return await calling()
        except grpc.aio.AioRpcError as error:
            if error.code() != grpc.StatusCode.DEADLINE_EXCEEDED:
                raise
    return await calling()


@scenario
async def update_without_a_worker(t):
    await t.start()
    await t.attempt("update", update(t, stage="ACCEPTED"), lambda answer: [answer.stage, answer.HasField("outcome")])
    await t.history("main")
    t.note("messages for the next worker", len((await t.poll()).messages))


@scenario
async def empty_polls(t):
    def poll(kind, **fields):
        return t.call(f"Poll{kind}TaskQueue", **{"task_queue": {"name": t.id("empty")}, **fields})

    for kind in ("Workflow", "Activity"):
        await t.attempt(f"{kind}, empty", before_deadline(lambda: poll(kind, deadline_s=4)), as_dict)
        await t.attempt(f"{kind}, short deadline", before_deadline(lambda: poll(kind, deadline_s=1)))
        await t.attempt(f"{kind}, no queue", poll(kind, task_queue=None))
    await t.start()
    options = {"wait_new_event": True, "history_event_filter_type": "HISTORY_EVENT_FILTER_TYPE_CLOSE_EVENT"}
    waiting = before_deadline(lambda: t.call("GetWorkflowExecutionHistory", 4, execution=t.execution(), **options))
    await t.attempt("history", waiting, lambda page: [len(page.history.events), bool(page.next_page_token)])


@scenario
async def invalid_list_queries(t):
    queries = [
        "ORDER BY StartTime",
        "Unknown = 1",
        "workflowid = 'a'",
        "WorkflowId LIKE 'a%'",
        "ExecutionStatus = 'running'",
        "StartTime > '2026-01-01'",
        "WorkflowId = unquoted",
        "HistoryLength = 'text'",
        "WorkflowId = 'a' AND",
        "(WorkflowId = 'a'",
    ]
    for text in queries:
        await t.attempt(text.replace(" = ", "="), t.call("ListWorkflowExecutions", query=text))
    await t.attempt("list with groups", t.call("ListWorkflowExecutions", query="GROUP BY ExecutionStatus"))
    await t.attempt("other groups", t.call("CountWorkflowExecutions", query="GROUP BY WorkflowType"))


@scenario
async def invalid_schedules(t):
    def create(name, **spec):
        schedule = {"spec": spec, "action": {"start_workflow": t.start_fields(name)}}
        return t.call("CreateSchedule", schedule_id=name, schedule=schedule)

    await t.attempt("invalid cron", create("cron", cron_string=["daily"]))
    await t.attempt("short interval", create("short", interval=[{"interval": SECOND / 2}]))
    await t.attempt("invalid hour", create("hour", calendar=[{"hour": "25"}]))
    await t.attempt("unknown time zone", create("zone", timezone_name="Atlantis/Capital"))
    await t.attempt("no id", create(""))
    await t.attempt("first", create("twice"))
    await t.attempt("second", create("twice"))
    await t.call("DeleteSchedule", schedule_id="twice")
    for name in ("unknown", "twice"):
        await t.attempt(f"describe {name}", t.call("DescribeSchedule", schedule_id=name))
        await t.attempt(f"patch {name}", t.call("PatchSchedule", schedule_id=name, patch={"pause": "note"}))
        await t.attempt(f"delete {name}", t.call("DeleteSchedule", schedule_id=name))


@scenario
async def invalid_batch_operations(t):
    valid = {"job_id": "job", "reason": "test", "visibility_query": "WorkflowId = 'none'", "termination_operation": {}}
    for field in valid:
        await t.attempt(f"no {field}", t.call("StartBatchOperation", **{**valid, field: None}))
    await t.attempt("describe unknown", t.call("DescribeBatchOperation", job_id="unknown"))
    await t.attempt("stop unknown", t.call("StopBatchOperation", job_id="unknown", reason="test"))


@scenario
async def outside_the_scope(t):
    for method in ["ListArchivedWorkflowExecutions"]:
        (answer,) = await asyncio.gather(t.call(method), return_exceptions=True)
        is_error = isinstance(answer, grpc.aio.AioRpcError)
        t.note(method, is_error and answer.code() == grpc.StatusCode.UNIMPLEMENTED and bool(answer.details()))


async def program():
    channels = open_channels()
    return await run_scenarios(lambda name: RawObserver(name, channels), concurrency=30)


main(program)
