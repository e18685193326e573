"""The ways in which a copy from Temporal could miss something. See `import_support.py` for the usage."""

import asyncio
import functools
import time

from temporalio.api.workflowservice import v1 as api

import observe
from import_support import Move
from observe import event_type, main, run_scenarios
from raw import LONG, MIB, SECOND, command, complete, json_payload, payloads

CONTINUE = command("continue_as_new_workflow_execution")


def scenario(function):
    @functools.wraps(function)
    async def in_new_namespace(t):
        await t.register(description="moved", data={"team": "a"})
        await function(t, t.target)

    return observe.scenario(in_new_namespace)


def types(events):
    return [event_type(event) for event in events]


def reasons(findings):
    return {finding["id"].split("-", 1)[-1]: finding["reason"] for finding in findings if finding["kind"] != "task queue"}


def child(t, suffix="child", **fields):
    return command("start_child_workflow_execution", **t.start_fields(suffix), **fields)


async def fail_task(t, task):
    cause = "WORKFLOW_TASK_FAILED_CAUSE_WORKFLOW_WORKER_UNHANDLED_FAILURE"
    await t.call("RespondWorkflowTaskFailed", task_token=task.task_token, cause=cause)


@scenario
async def settings_and_closed_runs(t, k):
    await t.call("AddSearchAttributes", search_attributes={"Customer": "INDEXED_VALUE_TYPE_KEYWORD"})
    fields = {"search_attributes": {"indexed_fields": {"Customer": json_payload('"ada"')}}, "request_id": "once"}
    await t.until(lambda: t.code(t.start(**fields)), lambda code: code == "OK")
    await t.respond(first := await t.poll(), CONTINUE)
    await t.respond(await t.poll(), complete(result=payloads()))
    await t.on_workflow("Reset", run_id=first.workflow_execution.run_id, workflow_task_finish_event_id=4)
    await t.listed(3)
    assert (await t.run_import("--check"))["state"] == "checked"
    assert await k.code(k.call("DescribeNamespace")) == "NOT_FOUND"
    report = await t.run_import()
    assert (report["state"], report["open_runs"], report["closed_runs"]) == ("finished", 1, 2), report

    settings = await k.call("DescribeNamespace")
    assert (settings.namespace_info.description, settings.namespace_info.data["team"]) == ("moved", "a")
    assert settings.config.workflow_execution_retention_ttl.ToTimedelta().days == 3
    assert (await k.call("CountWorkflowExecutions", query="Customer = 'ada'")).count == 2
    for run in (await t.call("ListWorkflowExecutions")).executions:
        run_id = run.execution.run_id
        assert await k.events(run_id=run_id) == await t.events(run_id=run_id)
        infos = [(await side.describe(run_id=run_id)).workflow_execution_info for side in (t, k)]
        assert len({(it.status, it.start_time.ToMilliseconds(), it.close_time.ToMilliseconds()) for it in infos}) == 1, infos
    assert await k.code(k.start(**fields)) == "OK", "the repeated start is recognized"

    await k.respond(await k.poll(), complete())
    await k.on_workflow("Delete")
    report = await t.run_import(exit_code=1)
    assert report["copied_earlier"] and "--again" in reasons(report["obstacles"])["main"], report
    assert not await t.is_copied(), "nothing runs twice"


@scenario
async def events_that_are_not_stored(t, k):
    await fail_task(t, await t.first_task())
    await fail_task(t, await t.poll())
    assert len(await t.events()) == 5 and (await t.describe()).workflow_execution_info.history_length == 4
    await t.listed(1)
    await t.killed_import(lambda method: t.is_copied())
    copy = await k.describe()
    assert (copy.workflow_execution_info.history_length, copy.pending_workflow_task.attempt) == (4, 3), copy
    await t.signal()  # It takes the id 5.
    await t.run_import()
    task = await k.poll()
    expected = ["WORKFLOW_EXECUTION_SIGNALED", "WORKFLOW_TASK_SCHEDULED", "WORKFLOW_TASK_STARTED"]
    assert types(task.history.events[4:]) == expected, task
    await k.respond(task, complete())


@scenario
async def state_of_activities(t, k):
    for suffix in ("waiting", "paused", "changed", "due"):
        task = await t.started_activity(suffix, retry_policy={"initial_interval": SECOND if suffix == "due" else LONG})
        failure = {"message": "broken", "application_failure_info": {}}
        await t.call("RespondActivityTaskFailed", task_token=task.task_token, failure=failure, last_heartbeat_details=payloads(3))
    await t.call("PauseActivity", execution=t.execution("paused"), id="a")
    options = {"activity_options": {"start_to_close_timeout": 77 * SECOND}, "update_mask": {"paths": ["start_to_close_timeout"]}}
    await t.call("UpdateActivityOptions", execution=t.execution("changed"), id="a", **options)
    await t.started_activity("running")
    await t.listed(5)
    warnings = reasons((await t.run_import())["warnings"])
    assert [suffix for suffix, reason in warnings.items() if "task token" in reason] == ["running"], warnings

    async def state(side, suffix):
        (it,) = (await side.describe(suffix)).pending_activities
        retry_ms = it.paused or it.next_attempt_schedule_time.ToMilliseconds()
        return it.state, it.attempt, retry_ms, it.last_failure, it.heartbeat_details, it.activity_options.start_to_close_timeout

    for suffix in ("waiting", "paused", "changed", "running"):
        original, copy = await state(t, suffix), await state(k, suffix)
        assert original == copy, (suffix, original, copy)
    task = await k.poll("due", "Activity")
    assert (task.attempt, task.heartbeat_details.payloads[0].data) == (2, b"xxx")
    await k.call("RespondActivityTaskCompletedById", workflow_id=t.id("running"), activity_id="a")
    assert "ACTIVITY_TASK_COMPLETED" in types((await k.poll("running")).history.events)


@scenario
async def delays(t, k):
    await t.start("delayed", workflow_start_delay=LONG)
    await t.start("cron", cron_schedule="@every 24h")
    task = await t.first_task("retried", retry_policy={"initial_interval": LONG})
    await t.respond(task, command("fail_workflow_execution", failure={"message": "broken"}))
    await t.start("woken", workflow_start_delay=LONG)
    await t.call("SignalWithStartWorkflowExecution", **t.start_fields("woken"), signal_name="wake")
    await t.respond(await t.poll("woken"))
    await t.listed(5)
    await t.run_import()
    for suffix in ("delayed", "cron", "retried", "woken"):
        await k.signal(suffix)
        original, copy = await t.describe(suffix), await k.describe(suffix)
        assert copy.HasField("pending_workflow_task") == (suffix == "woken"), copy
        assert len({it.workflow_execution_info.execution_time.ToMilliseconds() for it in (original, copy)}) == 1


@scenario
async def hidden_signal_and_result(t, k):
    await t.respond(await t.first_task(), t.activity(), child(t))
    activity, task = await t.poll(kind="Activity"), await t.poll()
    await t.signal()
    await t.call("RespondActivityTaskCompleted", task_token=activity.task_token)
    await t.listed(2)
    obstacles = reasons((await t.run_import("--retry-timeout", "2s", exit_code=1))["obstacles"])
    assert "hides new signals" in obstacles["main"] and "its parent" in obstacles["child"], obstacles
    assert await k.code(k.call("DescribeNamespace")) == "NOT_FOUND"
    await fail_task(t, task)
    await t.run_import()
    assert {"WORKFLOW_EXECUTION_SIGNALED", "ACTIVITY_TASK_COMPLETED"} <= set(types((await k.poll()).history.events))


@scenario
async def admitted_update(t, k):
    await t.respond(await t.first_task())
    request = {"meta": {"update_id": "u"}, "input": {"name": "update"}}
    update = asyncio.create_task(t.code(t.on_workflow("Update", request=request)))
    await t.until(t.describe, lambda it: it.HasField("pending_workflow_task"))
    await t.listed(1)
    assert "an update may be waiting" in reasons((await t.run_import())["warnings"])["main"]
    await k.respond(await k.poll(), complete())
    update.cancel()


@scenario
async def continuation_between_two_pages(t, k):
    for suffix in ("main", "newer"):
        await t.start(suffix)
    await t.listed(2)
    continuations = [CONTINUE] * 3

    async def page_singly(method, request):
        if method == "ListWorkflowExecutions":
            request = api.ListWorkflowExecutionsRequest.FromString(request)
            if request.next_page_token and continuations:
                await t.respond(await t.poll(), continuations.pop())
                await t.listed(5 - len(continuations))
            request.page_size = 1
            return request.SerializeToString()

    t.before_call = page_singly
    await t.run_import()
    assert not continuations and (await k.call("CountWorkflowExecutions")).count == 5
    assert (await k.poll()).workflow_execution == (await t.describe()).workflow_execution_info.execution


@scenario
async def buffered_starts(t, k):
    def describe(side):
        return side.call("DescribeSchedule", schedule_id="it's")

    schedule = {
        "spec": {"interval": [{"interval": SECOND}]},
        "action": {"start_workflow": t.start_fields("main")},
        "policies": {"overlap_policy": "SCHEDULE_OVERLAP_POLICY_BUFFER_ALL"},
    }
    await t.call("CreateSchedule", schedule_id="it's", schedule=schedule)
    await t.respond(await t.poll(), complete(result=payloads(5)))
    await t.until(lambda: describe(t), lambda it: it.info.action_count == 2 and it.info.buffer_size >= 2)
    await t.until(lambda: t.call("ListSchedules"), lambda it: it.schedules)
    assert "buffered starts" in reasons((await t.run_import())["warnings"])["it's"]
    await t.call("DeleteSchedule", schedule_id="it's")
    await k.respond(await k.poll(), command("fail_workflow_execution", failure={"message": "broken"}))
    task, imported_s, times_s = await k.poll(), time.time(), set()
    assert task.history.events[0].workflow_execution_started_event_attributes.last_completion_result.payloads[0].data == b"xxxxx"
    while max(times_s, default=0) <= imported_s:
        times_s |= {action.schedule_time.seconds for action in (await describe(k)).info.recent_actions}
        await k.respond(task, complete())
        task = await k.poll()
    assert (await describe(k)).info.action_count == len(times_s) + 1 == max(times_s) - min(times_s) + 2, times_s


@scenario
async def schedule_that_keeps_starting(t, k):
    schedule = {
        "spec": {"interval": [{"interval": SECOND}], "jitter": SECOND / 2},
        "action": {"start_workflow": t.start_fields("main")},
        "policies": {"overlap_policy": "SCHEDULE_OVERLAP_POLICY_ALLOW_ALL"},
    }
    await t.call("CreateSchedule", schedule_id="s", schedule=schedule)
    await t.until(lambda: t.call("ListSchedules"), lambda it: it.schedules)
    count = (await t.run_import())["open_runs"]
    await t.call("DeleteSchedule", schedule_id="s")
    await t.until(lambda: k.call("CountWorkflowExecutions"), lambda it: it.count > count + 2)
    await k.call("DeleteSchedule", schedule_id="s")
    ids = sorted(run.execution.workflow_id for run in (await k.call("ListWorkflowExecutions")).executions)
    seconds = [int(name[-3:-1]) for name in ids]
    assert seconds == [(seconds[0] + step) % 60 for step in range(len(ids))], ids


@scenario
async def long_history_and_kill(t, k):
    task = await t.first_task()
    fields = {"force_create_new_workflow_task": True, "return_new_workflow_task": True}
    for _ in range(18):
        large = command("record_marker", marker_name="large", details={"data": payloads(MIB)})
        task = (await t.respond(task, large, *[command("record_marker", marker_name="m")] * 300, **fields)).workflow_task
    await t.respond(task, t.activity())
    await t.listed(1)

    async def kill_between_pages(method, request):
        if await t.is_copied():
            t.process.kill()
        if method == "GetWorkflowExecutionHistory":
            request = api.GetWorkflowExecutionHistoryRequest.FromString(request)
            request.maximum_page_size = 10
            return request.SerializeToString()

    t.before_call = kill_between_pages
    await t.run_import(exit_code=-9)
    original = await t.events()
    assert 0 < len(await k.events()) < len(original)
    await t.run_import()
    assert await k.events() == original
    await k.poll(kind="Activity")


@scenario
async def held_runs_do_not_act(t, k):
    await t.start("deleted")
    await t.respond(await t.first_task(), child(t), command("start_timer", timer_id="t", start_to_fire_timeout=20 * SECOND))
    await t.listed(3)

    async def all_copied(method):
        return all([await t.is_copied(suffix) for suffix in ("main", "child", "deleted")])

    await t.killed_import(all_copied)
    before = await k.events()
    await t.has_event("TIMER_FIRED")
    assert await k.code(k.signal()) == await k.code(k.on_workflow("Terminate")) == "RESOURCE_EXHAUSTED"
    await k.code(k.call("PollWorkflowTaskQueue", deadline_s=4, task_queue={"name": t.id()}))
    assert await k.events() == before
    await t.on_workflow("Delete", "deleted")
    await t.until(lambda: t.code(t.describe("deleted")), lambda code: code == "NOT_FOUND")
    await t.run_import()
    assert types(await k.events()).count("TIMER_FIRED") == 1 and not await t.is_copied("deleted")


async def relative_closes_late(t, closing, other):
    """The relative `closing` closes after the last copy of `other`, but before its own last copy."""
    await t.respond(await t.first_task(), child(t))
    await t.has_event("CHILD_WORKFLOW_EXECUTION_STARTED")
    await t.has_event("WORKFLOW_TASK_SCHEDULED", "child")
    await t.listed(2)
    lists = 0

    async def close(method, request):
        nonlocal lists
        lists += method == "ListWorkflowExecutions"
        if lists == 3 and method == "DescribeWorkflowExecution" and t.id(closing).encode() in request:
            await asyncio.sleep(2)
            # With this identity, it looks like a limit or a timeout, and causes no further comparison.
            await t.on_workflow("Terminate", closing, identity="history-service")

    t.before_call = close
    await t.run_import()
    await t.target.has_event(("CHILD_" if closing == "child" else "") + "WORKFLOW_EXECUTION_TERMINATED", other)


@scenario
async def child_closes_during_the_copy(t, k):
    await relative_closes_late(t, "child", "main")


@scenario
async def parent_closes_during_the_copy(t, k):
    await relative_closes_late(t, "main", "child")


@scenario
async def schedules_whose_workflows_are_not_described(t, k):
    """A description omits a workflow that is paused, or that has failed without the schedule's notice."""
    policies, trigger, tasks = {"pause_on_failure": True}, {"trigger_immediately": {}}, {}
    for name in ("paused", "failed"):
        schedule = {"spec": {}, "action": {"start_workflow": t.start_fields(name)}, "policies": policies}
        await t.call("CreateSchedule", schedule_id=name, schedule=schedule, initial_patch=trigger)
        tasks[name] = await t.poll(name)
        await t.respond(tasks[name])
    await t.call("PauseWorkflowExecution", workflow_id=tasks["paused"].workflow_execution.workflow_id, reason="wait")
    await t.until(lambda: t.call("ListSchedules"), lambda it: len(it.schedules) == 2)

    async def fail(method, request):
        if method == "ListSchedules" and await k.code(k.call("DescribeNamespace")) == "OK":
            await t.call("SignalWorkflowExecution", workflow_execution=tasks["failed"].workflow_execution, signal_name="fail")
            await t.respond(await t.poll("failed"), command("fail_workflow_execution", failure={"message": "broken"}))

    t.before_call = fail
    await t.run_import()
    for side in (t, k):
        await side.call("PatchSchedule", schedule_id="paused", patch=trigger)
        await side.until(lambda: side.call("DescribeSchedule", schedule_id="paused"), lambda it: it.info.overlap_skipped)
        await side.until(lambda: side.call("DescribeSchedule", schedule_id="failed"), lambda it: it.schedule.state.paused)


async def parent_that_terminates_its_child(t):
    await t.respond(await t.first_task(), child(t))
    await t.respond(task := await t.poll(), complete())
    await t.has_event("WORKFLOW_EXECUTION_TERMINATED", "child")
    await t.listed(2)
    return task


@scenario
async def close_policy_that_is_not_applied_yet(t, k):
    await t.respond(await t.first_task(), child(t, parent_close_policy="PARENT_CLOSE_POLICY_ABANDON"))
    await t.respond(await t.poll(), complete())
    await t.listed(2)

    def change_policy(response):
        description = api.DescribeWorkflowExecutionResponse.FromString(response)
        for pending in description.pending_children:
            pending.parent_close_policy = "PARENT_CLOSE_POLICY_TERMINATE"
            description.workflow_execution_info.close_time.GetCurrentTime()
        return description.SerializeToString()

    t.responses["DescribeWorkflowExecution"] = change_policy
    report = await t.run_import("--skip-unmovable", "--retry-timeout", "5s", exit_code=1)
    assert set(reasons(report["obstacles"])) == {"main", "child"} and not await t.is_copied("child"), report


@scenario
async def child_that_is_reset_after_the_close_policy(t, k):
    await parent_that_terminates_its_child(t)
    await t.on_workflow("Reset", "child", workflow_task_finish_event_id=3)
    await t.run_import()
    await asyncio.sleep(3)
    assert await k.events("child") == await t.events("child")


@scenario
async def parent_that_is_reset_after_its_child_has_closed(t, k):
    point = {"workflow_task_finish_event_id": (await parent_that_terminates_its_child(t)).started_event_id + 1}
    await asyncio.sleep(3)  # Temporal gives the result to the new run if it is still in transit.
    await t.on_workflow("Reset", **point)
    warning = reasons((await t.run_import())["warnings"]).get("main", "")
    assert ("never receives" in warning) == bool((await t.describe()).pending_children), warning
    assert await k.events() == await t.events()
    await k.on_workflow("Terminate")
    await k.on_workflow("Reset", **point)
    await k.has_event("CHILD_WORKFLOW_EXECUTION_TERMINATED")


@scenario
async def setting_that_changes_during_the_check(t, k):
    await k.call("RegisterNamespace", workflow_execution_retention_period=LONG * 6, data={"kvorum.history.maxTotalUpdates": "2000"})

    async def change(method, request):
        if method == "ListSchedules":
            t.before_call = None
            await k.call("UpdateNamespace", update_info={"data": {"kvorum.history.maxTotalUpdates": "1000"}})

    t.before_call = change
    await t.run_import()
    assert (await k.call("DescribeNamespace")).namespace_info.data["kvorum.history.maxTotalUpdates"] == "1000"


@scenario
async def source_in_use(t, k):
    await t.start()
    await t.listed(1)

    async def signal(method, request):
        if method == "ListWorkflowExecutions":
            await t.signal()

    t.before_call = signal
    assert "keep changing" in await t.run_import(exit_code=3)
    await t.run_import()
    assert await k.events() == await t.events()


@scenario
async def too_many_runs(t, k):
    page = api.ListWorkflowExecutionsResponse(executions=[{}] * 50_000, next_page_token=b"more").SerializeToString()

    async def remove_token(method, request):
        if method == "ListWorkflowExecutions":
            return api.ListWorkflowExecutionsRequest(namespace=t.namespace).SerializeToString()

    t.before_call, t.responses["ListWorkflowExecutions"] = remove_token, lambda _: page
    assert "can import 2000000 runs" in await t.run_import(exit_code=2)
    assert await k.code(k.call("DescribeNamespace")) == "NOT_FOUND"


@scenario
async def signal_while_a_later_namespace_is_copied(t, k):
    later = Move("the_later_one")  # Namespaces are copied in alphabetical order.
    await later.register()
    await t.start()
    await t.listed(1)

    async def signal(method, request):
        if later.namespace.encode() in request and await t.is_copied():
            t.before_call = None
            await t.signal()

    t.before_call = signal
    await t.run_import("--namespace", later.namespace)
    assert "WORKFLOW_EXECUTION_SIGNALED" in types(await k.events())


@scenario
async def standalone_activity_starts_during_the_copy(t, k):
    await t.start()
    await t.listed(1)

    async def start_activity(method, request):
        if await t.is_copied():
            t.before_call = None
            fields = {"activity_type": {"name": "Raw"}, "task_queue": {"name": "q"}, "start_to_close_timeout": LONG}
            await t.call("StartActivityExecution", activity_id=t.id("late"), **fields)
            await t.until(lambda: t.call("ListActivityExecutions"), lambda it: it.executions)

    t.before_call = start_activity
    report = await t.run_import(exit_code=1)
    assert (report["state"], set(reasons(report["obstacles"]))) == ("held", {"late"}), report


@scenario
async def callback_of_an_earlier_run(t, k):
    await t.respond(await t.first_task(), complete())
    await t.start()
    await t.listed(2)

    def add_callback(response):
        description = api.DescribeWorkflowExecutionResponse.FromString(response)
        if description.workflow_execution_info.HasField("close_time"):
            description.callbacks.add(state="CALLBACK_STATE_BACKING_OFF")
        return description.SerializeToString()

    t.responses["DescribeWorkflowExecution"] = add_callback
    warnings = (await t.run_import())["warnings"]
    assert any("completion callback" in warning["reason"] for warning in warnings), warnings


@scenario
async def paused_and_pinned(t, k):
    await t.start("paused")
    await t.call("PauseWorkflowExecution", workflow_id=t.id("paused"), reason="wait")
    version = {"deployment_name": "d", "build_id": "A"}
    options = {"deployment_options": {**version, "worker_versioning_mode": "WORKER_VERSIONING_MODE_VERSIONED"}}

    def poll(side):
        return t.until(lambda: side.call("PollWorkflowTaskQueue", task_queue={"name": t.id()}, **options), lambda it: it.task_token)

    polling = asyncio.create_task(poll(t))
    await t.until(lambda: t.code(t.call("SetWorkerDeploymentCurrentVersion", **version)), lambda code: code == "OK")
    await t.start()
    await t.respond(await polling, versioning_behavior="VERSIONING_BEHAVIOR_PINNED", **options)
    await t.signal()
    await t.listed(2)
    await k.call("RegisterNamespace", workflow_execution_retention_period=LONG * 6)
    await k.call("SetWorkerDeploymentCurrentVersion", deployment_name="d", build_id="B", allow_no_pollers=True)
    assert "another current version" in reasons((await t.run_import(exit_code=1))["obstacles"])["d"]
    await k.call("SetWorkerDeploymentCurrentVersion", **version, allow_no_pollers=True)
    assert (await t.run_import())["worker_deployments"] == 1
    await poll(k)
    await k.call("UnpauseWorkflowExecution", workflow_id=t.id("paused"))
    await k.respond(await k.poll("paused"), complete())


@scenario
async def obstacles(t, k):
    endpoint = t.namespace
    await t.call("CreateNexusEndpoint", namespace=None, spec={"name": endpoint, "target": {"worker": {"namespace": t.namespace, "task_queue": "q"}}})
    await t.start("caller")

    async def call_endpoint():
        operation = command("schedule_nexus_operation", endpoint=endpoint, service="s", operation="o")
        return await t.code(t.respond(await t.poll("caller"), operation))

    await t.until(call_endpoint, lambda code: code == "OK")
    fields = {"activity_type": {"name": "Raw"}, "task_queue": {"name": "q"}, "start_to_close_timeout": LONG}
    await t.call("StartActivityExecution", activity_id=t.id("standalone"), **fields)
    await k.call("RegisterNamespace", workflow_execution_retention_period=LONG * 6)
    own = await k.start("taken")
    for suffix in ("taken", "main"):
        await t.start(suffix)
    await t.listed(3)
    await t.until(lambda: t.call("ListActivityExecutions"), lambda it: it.executions)
    report = await t.run_import(exit_code=1)
    assert set(reasons(report["obstacles"])) == {"caller", "standalone", "taken"} and not await t.is_copied(), report
    assert endpoint in [warning["id"] for warning in report["warnings"]]
    assert (await t.run_import("--skip-unmovable", exit_code=1))["state"] == "finished"
    assert (await k.poll("taken")).workflow_execution.run_id == own.run_id and not await t.is_copied("caller")
    await k.poll()


main(lambda: run_scenarios(Move, concurrency=6))
