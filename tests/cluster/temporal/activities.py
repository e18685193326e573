"""Standalone activities, operators' changes of activities, timeouts and pauses. See `observe.py` for the usage."""

import asyncio
import json

from command_line import prints, read, run
from observe import attributes, eventually, main, run_scenarios, scenario
from raw import LONG, SECOND, RawObserver, as_dict, command, complete, open_channels, payloads

FAILURE = {"message": "broken", "application_failure_info": {"type": "Broken"}}
SLOW_RETRIES = {"initial_interval": LONG}
# Only the presence of these fields is compared.
VARYING = ("_time", "_token", "execution_duration", "state_transition_count")
# These fields depend on the server's internals.
IGNORED = ("state_size_bytes", "scheduled_event_id", "poller_scaling_decision", "TemporalNamespaceDivision", "kind")


def fields(message):
    """Returns the fields of a message by their paths."""

    def flatten(prefix, values):
        for name, value in values.items():
            if name in IGNORED:
                continue
            if isinstance(value, dict):
                yield from flatten(f"{prefix}{name}.", value)
            elif name == "current_retry_interval":
                yield prefix + name, round(float(value.removesuffix("s")))
            else:
                yield prefix + name, name.endswith(VARYING) or value

    return dict(flatten("", as_dict(message)))


def search_attribute(description, name):
    stored = description.workflow_execution_info.search_attributes.indexed_fields
    return sorted(json.loads(stored[name].data or "[]") or []) if name in stored else []


class Activity:
    """An activity, which is standalone or belongs to a workflow. Each step notes how its description has changed."""

    def __init__(self, t, suffix, is_standalone=True):
        self.t, self.suffix, self.is_standalone = t, suffix, is_standalone
        self.ids = {"activity_id": t.id(suffix)} | ({} if is_standalone else {"workflow_id": t.id(suffix)})
        self.described, self.steps, self.token = {}, 0, b""

    def call(self, method, **more):
        return self.t.call(method, **self.ids | more)

    async def start(self, **options):
        t, suffix = self.t, self.suffix
        if not self.is_standalone:
            return await t.respond(await t.first_task(suffix), t.activity(suffix, activity_id=t.id(suffix), **options))
        defaults = {"activity_type": {"name": "Raw"}, "task_queue": {"name": t.id(suffix)}}
        return await self.call("StartActivityExecution", **defaults | {"start_to_close_timeout": LONG} | options)

    async def describe(self, **more):
        if not self.is_standalone:
            pending = (await self.t.describe(self.suffix)).pending_activities
            return pending[0] if pending else pending.add()
        included = {f"include_{part}": True for part in ("input", "outcome", "heartbeat_details", "last_failure")}
        return await self.call("DescribeActivityExecution", **included, **more)

    async def step(self, label, calling):
        self.steps += 1
        label = f"{self.suffix} {self.steps} {label}"
        await self.t.attempt(label, calling, fields)
        before, now = self.described, fields(await self.describe())
        self.t.note(f"{label}, changes", {path: now.get(path) for path in before | now if before.get(path) != now.get(path)})
        self.described = now

    async def take(self):
        task = await self.t.poll(self.suffix, "Activity")
        self.token = task.task_token
        return task

    async def control(self, verb, **more):
        await self.step(verb, self.call(f"{verb}ActivityExecution", **more))

    async def update(self, *paths, restore_original=False, **options):
        request = {"activity_options": options, "update_mask": {"paths": paths or list(options)}}
        await self.step("update", self.call("UpdateActivityExecutionOptions", restore_original=restore_original, **request))

    async def heartbeat(self):
        await self.step("heartbeat", self.t.call("RecordActivityTaskHeartbeat", task_token=self.token, details=payloads()))

    async def report(self, result, **more):
        await self.step(result, self.t.call(f"RespondActivityTask{result}", task_token=self.token, **more))


async def controls(a):
    await a.step("start", a.start(retry_policy=SLOW_RETRIES, input=payloads()))
    await a.control("Unpause")
    await a.control("Pause", reason="why", request_id="first")
    await a.control("Pause", reason="why", request_id="first")
    await a.control("Pause", reason="again")
    await a.control("Unpause")
    await a.step("poll", a.take())
    await a.control("Pause")
    await a.heartbeat()
    await a.report("Failed", failure=FAILURE)
    await a.control("Reset", keep_paused=True)
    await a.control("Unpause")
    await a.take()
    await a.report("Failed", failure=FAILURE)
    await a.control("Pause")
    await a.control("Unpause")
    await a.control("Reset")
    await a.take()
    await a.heartbeat()
    await a.control("Reset", reset_heartbeat=True)
    await a.control("Reset", reset_heartbeat=True)
    await a.heartbeat()
    await a.report("Failed", failure=FAILURE)
    await a.control("Pause", activity_id="unknown")
    await a.control("Pause", activity_id="")
    a = Activity(a.t, "last attempt", a.is_standalone)
    await a.start(retry_policy={"maximum_attempts": 1})
    await a.take()
    await a.control("Pause")
    await a.report("Failed", failure=FAILURE)


async def options(a):
    await a.start(retry_policy=SLOW_RETRIES)
    await a.take()
    await a.report("Failed", failure=FAILURE)
    await a.update(heartbeat_timeout=2 * LONG)
    await a.update("retry_policy.initial_interval", retry_policy={"initial_interval": 3 * LONG})
    await a.update(schedule_to_close_timeout=100 * LONG, priority={"priority_key": 2})
    await a.update("task_queue.name", task_queue={"name": a.t.id("other")})
    await a.update("retry_policy.backoff_coefficient", retry_policy={"backoff_coefficient": 0.5})
    await a.update("start_to_close_timeout", "schedule_to_close_timeout")
    await a.update("task_queue.name")
    await a.update("unknown")
    await a.update(heartbeat_timeout=LONG, restore_original=True)
    await a.update(restore_original=True)
    await a.update(heartbeat_timeout=LONG)
    await a.control("Reset", restore_original_options=True)
    await a.take()
    await a.update(heartbeat_timeout=LONG)
    await a.heartbeat()


@scenario
async def standalone_controls(t):
    await controls(Activity(t, "a"))
    await options(Activity(t, "b"))
    a = Activity(t, "delayed")
    await a.step("start", a.start(start_delay=LONG, schedule_to_close_timeout=LONG))
    await a.control("Reset")
    await a.update(start_delay=2 * LONG)
    await a.update("start_delay")
    await a.take()
    await a.update(start_delay=LONG)


@scenario
async def controls_in_workflows(t):
    await controls(Activity(t, "a", is_standalone=False))
    await options(a := Activity(t, "b", is_standalone=False))
    for verb in ("Pause", "Unpause"):
        await a.call(f"{verb}ActivityExecution")
        t.note(verb, search_attribute(await t.describe("b"), "TemporalPauseInfo"))


@scenario
async def standalone_ends(t):
    a = Activity(t, "a")
    await a.step("start", a.start(request_id="first"))
    first = await a.describe()
    await a.step("repeat", a.start(request_id="first"))
    await a.step("conflict", a.start())
    await a.step("existing", a.start(id_conflict_policy="ACTIVITY_ID_CONFLICT_POLICY_USE_EXISTING"))
    await t.attempt("no workflow", t.describe("a"))
    await a.step("early failure", a.call("RespondActivityTaskFailedById", failure=FAILURE))
    await a.step("early result", a.call("RespondActivityTaskCompletedById", result=payloads()))
    await a.step("late result", a.call("RespondActivityTaskCompletedById", result=payloads()))
    for verb in ("RequestCancel", "Terminate", "Pause", "Unpause", "Reset", "Poll"):
        await a.control(verb)
    await a.update(heartbeat_timeout=LONG)
    await a.step("reuse", a.start(id_reuse_policy="ACTIVITY_ID_REUSE_POLICY_ALLOW_DUPLICATE_FAILED_ONLY"))
    await a.start()
    await a.control("Terminate", run_id=first.run_id)
    for verb in ("RequestCancel", "Terminate"):
        for request_id in (verb, verb, "other"):
            await a.control(verb, reason="why", request_id=request_id)
        await a.start()
    await a.take()
    await a.report("Canceled")
    for verb in ("RequestCancel", "RequestCancel", "Pause", "Reset"):
        await a.control(verb)
    await a.heartbeat()
    await a.report("Canceled", details=payloads())
    await a.start(retry_policy={"maximum_attempts": 1})
    await a.take()
    await a.report("Failed", failure=FAILURE)
    await t.attempt("earlier run", a.describe(run_id=first.run_id, long_poll_token=first.long_poll_token), fields)
    await t.attempt("token without run", a.describe(long_poll_token=first.long_poll_token))
    await t.attempt("bad token", a.describe(run_id=first.run_id, long_poll_token=b"x"))
    await t.attempt("no timeout", a.start(start_to_close_timeout=None))
    for verb in ("Describe", "Poll", "Delete", "Terminate"):
        await t.attempt(f"{verb} unknown", a.call(f"{verb}ActivityExecution", activity_id="unknown"))


@scenario
async def standalone_lists(t):
    query = f"ActivityType = '{t.id()}'"
    await t.start(workflow_type={"name": t.id()})
    for verb, status in (("Describe", "Running"), ("Pause", "Paused"), ("Terminate", "Terminated")):
        a = Activity(t, status)
        await a.start(activity_type={"name": t.id()})
        await a.call(f"{verb}ActivityExecution")

        async def listed():
            one = f"ActivityId = '{t.id(status)}' AND ExecutionStatus = '{status}'"
            return (await t.call("ListActivityExecutions", query=one)).executions

        t.note(status, [fields(entry) for entry in await eventually(listed)])
    counted = await t.call("CountActivityExecutions", query=f"{query} GROUP BY ExecutionStatus")
    t.note("groups", sorted((group.group_values[0].data, group.count) for group in counted.groups))
    t.note("workflows", (await t.call("CountWorkflowExecutions", query=f"TaskQueue = '{t.id('Running')}'")).count)


@scenario
async def equal_deadlines(t):
    """An activity that starts eagerly has been scheduled in the same millisecond."""
    short, once = 2 * SECOND, {"retry_policy": {"maximum_attempts": 1}}
    total = {"schedule_to_close_timeout": short, "start_to_close_timeout": None}
    cases = {
        "total": total | once,
        "total with retries": total,
        "total and heartbeat": total | once | {"heartbeat_timeout": short},
        "attempt and heartbeat": once | {"start_to_close_timeout": short, "heartbeat_timeout": short},
    }
    for name, timeouts in cases.items():
        await Activity(t, name, is_standalone=False).start(request_eager_execution=True, **timeouts)
    await Activity(t, "waiting", is_standalone=False).start(**total)
    await (a := Activity(t, "standalone")).start(**total)
    await (b := Activity(t, "attempt")).start(start_to_close_timeout=short, **once)
    await b.take()
    await (c := Activity(t, "running")).start(schedule_to_close_timeout=10 * short)
    await c.take()
    eager = t.activity("cancelled", request_eager_execution=True, schedule_to_close_timeout=10 * short)
    await t.respond(await t.first_task("cancelled"), eager, force_create_new_workflow_task=True)
    await t.respond(await t.poll("cancelled"), command("request_cancel_activity_task", scheduled_event_id=5))
    for name in (*cases, "waiting", "cancelled"):
        await t.has_event("ACTIVITY_TASK_TIMED_OUT", name)
        t.note(name, fields(attributes((await t.events(name))[-2])))
    for standalone in (a, b, c):
        await standalone.control("Poll")


@scenario
async def failing_tasks(t):
    await t.start(workflow_task_timeout=60 * SECOND)
    cause = "WORKFLOW_TASK_FAILED_CAUSE_NON_DETERMINISTIC_ERROR"
    for attempt in range(1, 9):
        task = await t.poll()
        timeout_s = attributes(task.history.events[-2]).start_to_close_timeout.seconds
        # Temporal shortens the additional time by up to a fifth.
        t.note(f"attempt {attempt}", [task.attempt, (timeout_s - 60).bit_length()])
        await t.call("RespondWorkflowTaskFailed", task_token=task.task_token, cause=cause)
        t.note(f"problems {attempt}", search_attribute(await t.describe(), "TemporalReportedProblems"))

    async def is_listed():
        query = f"WorkflowId = '{t.id()}' AND TemporalReportedProblems IN ('category=WorkflowTaskFailed')"
        return (await t.call("CountWorkflowExecutions", query=query)).count

    await eventually(is_listed)
    await t.respond(await t.poll())
    t.note("recovered", search_attribute(await t.describe(), "TemporalReportedProblems"))
    for attempt in range(1, 9):
        await t.signal()
        await t.call("RespondWorkflowTaskFailed", task_token=(await t.poll()).task_token, cause=cause)
        t.note(f"with signals {attempt}", search_attribute(await t.describe(), "TemporalReportedProblems"))
    await t.on_workflow("Terminate")
    t.note("closed", search_attribute(await t.describe(), "TemporalReportedProblems"))


@scenario
async def paused_workflows(t):
    async def change(label, verb, **more):
        await t.attempt(label, t.call(f"{verb}WorkflowExecution", workflow_id=t.id(), reason="why", **more))
        found = await t.describe()
        state = [found.workflow_execution_info.status, fields(found.workflow_extended_info.pause_info)]
        activities = [(activity.state, activity.paused) for activity in found.pending_activities]
        t.note(f"{label}, state", [*state, search_attribute(found, "TemporalPauseInfo")])
        t.note(f"{label}, activities", activities)

    await t.start()
    await change("not paused", "Unpause")
    await change("pause", "Pause", request_id="first")
    await change("repeat", "Pause", request_id="first")
    await change("twice", "Pause")
    await t.attempt("start", t.start())
    await t.attempt("query", t.call("QueryWorkflow", execution=t.execution(), query={"query_type": "q"}), fields)
    await t.attempt("update", t.on_workflow("Update", request={"meta": {"update_id": "u"}, "input": {"name": "u"}}))
    await t.signal()
    await change("unpause", "Unpause")
    task = await t.poll()
    await change("during a task", "Pause")
    timer = command("start_timer", timer_id="t", start_to_fire_timeout=SECOND)
    responding = t.respond(task, timer, t.activity(request_eager_execution=True))
    await t.attempt("respond", responding, lambda response: len(response.activity_tasks))
    await t.has_event("TIMER_FIRED")
    t.note("withheld", (await t.call("PollActivityTaskQueue", deadline_s=5, task_queue={"name": t.id()})).activity_id)
    await change("with an activity", "Unpause")
    await t.poll(kind="Activity")
    task = await t.poll()
    await change("before the end", "Pause")
    await t.attempt("complete", t.respond(task, complete()))
    await t.attempt("terminate", t.on_workflow("Terminate"))
    await change("closed", "Unpause")
    events = await t.history("all")
    t.note("optional", [event.event_id for event in events if event.worker_may_ignore])
    t.note("interruption", fields(attributes(events[2])))


@scenario
async def external_payloads(t):
    stored = {"payloads": [{"data": b"x", "external_payloads": [{"size_bytes": 100}, {"size_bytes": 20}]}]}
    await t.respond(await t.first_task(input=stored), complete(result=stored))
    info = (await t.describe()).workflow_execution_info
    t.note("totals", [info.external_payload_count, info.external_payload_size_bytes])


def stable(value):
    """Replaces the parts of the command's JSON output that differ between runs, and omits durations of zero."""
    if not isinstance(value, dict):
        return value
    is_varying = lambda name: name.endswith(("Time", "Token", "Duration", "TransitionCount", "SizeBytes"))
    return {name: is_varying(name) or stable(part) for name, part in value.items() if part != "0s"}


async def run_batch(t, arguments):
    (job,) = await read(f"activity {arguments} --yes", "batchJobId")
    await prints(f"batch describe --job-id {job} --output json", "BATCH_OPERATION_STATE_COMPLETED")
    t.note(arguments, await read(f"batch describe --job-id {job}", "operationType", "completeOperationCount"))


@scenario
async def standalone_commands(t):
    a, one = Activity(t, "main"), f"--activity-id {t.id()}"
    start = f"{one} --type Raw --task-queue {t.id()} --start-to-close-timeout 10m --input 1"
    changes = ["pause --reason why", "unpause", "reset", "update-options --heartbeat-timeout 5m --retry-maximum-attempts 1"]
    for end in ("complete --result 2", "fail --reason why --detail 3", "cancel --reason why", "terminate --reason why"):
        t.note(f"start before {end}", await read(f"activity start {start} --static-summary text"))
        while changes:
            t.note(changes[0], await run(f"activity {changes.pop(0)} {one}"))
        if end.startswith("fail"):
            await a.take()
        t.note(end, await run(f"activity {end} {one}"))
        t.note(f"describe after {end}", stable(await read(f"activity describe {one} --raw")))
        t.note(f"result of {end}", await run(f"activity result {one}", expect_success=end.startswith("complete")))
    executing = asyncio.create_task(read(f"activity execute {start}"))
    await a.take()
    await run(f"activity complete {one} --result 2")
    t.note("execute", await executing)
    query = f"--query ActivityId='{t.id()}'"
    for verb in ("cancel", "terminate"):
        await prints(f"activity count {query}AND(ExecutionStatus='Running')", "Total: 0")
        await run(f"activity start {start}")
        await prints(f"activity list {query}", "Running")
        await run_batch(t, f"{verb} {query} --reason why")
        t.note(f"after the batch {verb}", fields((await a.describe()).outcome)["failure.message"])
    await prints(f"activity count {query}AND(ExecutionStatus!='Running')", "Total: 7")
    t.note("list", [entry["status"] for entry in await read(f"activity list {query}")])
    t.note("delete", await run(f"activity delete {one} --yes"))
    await prints(f"activity count {query}", "Total: 6")
    await run_batch(t, f"delete {query}")
    await prints(f"activity count {query}", "Total: 0")


@scenario
async def commands_in_workflows(t):
    a, one = Activity(t, "main", is_standalone=False), f"--workflow-id {t.id()} --activity-id {t.id()}"
    await a.start()
    for change in ("pause --identity test", "unpause", "reset", "update-options --heartbeat-timeout 5m", "pause --identity x"):
        t.note(change, [await run(f"activity {change} {one}"), fields(await a.describe())])
    query = f"--query WorkflowId='{t.id()}'"
    await prints(f"workflow count {query}", "Total: 1")
    for change in ("unpause", "update-options --heartbeat-timeout 6m", "reset --restore-original-options"):
        await run_batch(t, f"{change} {query}")
        t.note(f"after the batch {change}", fields(await a.describe()))
    for verb in ("pause", "unpause"):
        t.note(f"workflow {verb}", await run(f"workflow {verb} --workflow-id {t.id()}"))
    await run(f"activity complete {one} --result 1")
    await t.history("all")


async def program():
    channels = open_channels()
    return await run_scenarios(lambda name: RawObserver(name, channels), concurrency=30)


main(program)
