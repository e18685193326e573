"""Scenarios for what happens inside workflows: starts, activities, messages, timers and children."""

import asyncio
from datetime import timedelta

from temporalio.client import WithStartWorkflowOperation, WorkflowUpdateStage
from temporalio.common import QueryRejectCondition, RetryPolicy, SearchAttributePair, TypedSearchAttributes
from temporalio.common import WorkflowIDConflictPolicy as Conflict
from temporalio.common import WorkflowIDReusePolicy as Reuse
from temporalio.exceptions import ApplicationError

from definitions import BROKEN, COLOR, LONG, OTHER_QUEUE, QUEUE, SIZE, TASK_TIMEOUT, TOKENS, UNSERVED_QUEUE
from observe import attributes, event_type, eventually, scenario
from sdk import add_search_attributes, create_worker, events, has_event, idle, outcome, send

SECOND = timedelta(seconds=1)
QUICK_RETRY = {"initial_interval": timedelta(milliseconds=100)}


async def which_run(starting, old):
    """Returns whether a start has created a new run or returned the old one, or else its error."""

    async def compare():
        return "old run" if (await starting).run_id == old.run_id else "new run"

    return await outcome(compare())


@scenario
async def id_reuse_policies(t):
    for policy in (Reuse.ALLOW_DUPLICATE, Reuse.ALLOW_DUPLICATE_FAILED_ONLY, Reuse.REJECT_DUPLICATE):
        for end in ("finish", "fail", "cancel", "terminate"):
            suffix = f"{policy.name}-{end}"
            old = await t.mailbox(suffix)
            await (old.signal("put", end) if end in ("finish", "fail") else getattr(old, end)())
            await outcome(old.result())
            t.note(suffix, await which_run(t.start("Echo", suffix=suffix, id_reuse_policy=policy), old))


@scenario
async def id_conflict_policies(t):
    policies = {policy.name: {"id_conflict_policy": policy} for policy in Conflict}
    policies["TERMINATE_IF_RUNNING"] = {"id_reuse_policy": Reuse.TERMINATE_IF_RUNNING}
    olds = {name: await t.mailbox(name) for name in policies}
    # Temporal refuses to replace a run within a second of its start.
    await asyncio.sleep(1)
    for name, options in policies.items():
        t.note(name, await which_run(t.start("Echo", suffix=name, **options), olds[name]))
        await t.history(name, olds[name])


@scenario
async def signal_with_start(t):
    def start(item, **options):
        return t.start("Mailbox", start_signal="put", start_signal_args=[item], **options)

    first = await idle(await start("one"))
    t.note("running", await which_run(start("finish"), first))
    await t.finish("first", first)
    t.note("closed, rejected", await which_run(start("x", id_reuse_policy=Reuse.REJECT_DUPLICATE), first))
    second = await idle(await start("two"))
    await asyncio.sleep(1)
    third = await start("finish", id_conflict_policy=Conflict.TERMINATE_EXISTING)
    await t.finish("second", second)
    await t.finish("third", third)


@scenario
async def update_with_start(t):
    async def update(item, policy, suffix="main"):
        start = WithStartWorkflowOperation(
            "Mailbox", id=t.id(suffix), task_queue=QUEUE, task_timeout=TASK_TIMEOUT, id_conflict_policy=policy
        )
        return await outcome(t.client.execute_update_with_start_workflow("add", item, start_workflow_operation=start))

    t.note("new", await update("one", Conflict.FAIL))
    first = t.handle("main", (await t.handle("main").describe()).run_id)
    t.note("conflict", await update("two", Conflict.FAIL))
    t.note("existing", await update("three", Conflict.USE_EXISTING))
    await asyncio.sleep(1)
    t.note("replaced", await update("finish", Conflict.TERMINATE_EXISTING))
    await t.finish("first", first)
    await t.finish("second", t.handle("main"))
    t.note("rejected", await update("", Conflict.FAIL, "rejected"))
    await t.history("rejected", await idle(t.handle("rejected")))


@scenario
async def eager_dispatch(t):
    handle = await t.worker_client.start_workflow(
        "RunActivity",
        args=["greet", "eager", {}],
        id=t.id(),
        task_queue=QUEUE,
        task_timeout=TASK_TIMEOUT,
        request_eager_start=True,
    )
    await t.finish("eager start", handle)
    t.note("accepted", attributes((await events(handle))[0]).eager_execution_accepted)
    await t.run("other queue", "RunActivity", "greet", "polled", {"task_queue": OTHER_QUEUE})


@scenario
async def sticky_queues(t):
    async def queue_kinds(handle):
        scheduled = [event for event in await events(handle) if event_type(event) == "WORKFLOW_TASK_SCHEDULED"]
        return [attributes(event).task_queue.kind for event in scheduled]

    async with create_worker(t.worker_client, t.id()):
        handle = await t.mailbox(task_queue=t.id())
        # Each task gives the worker more time to poll its sticky queue.
        for item in "abc":
            await send(handle, "put", item)
        t.note("kind with a cache", (await queue_kinds(handle))[-1])
    async with create_worker(t.client, t.id(), max_cached_workflows=0):
        t.note("query after the shutdown", await handle.query("peek", 2))
        await send(handle, "put", "d")
        await handle.signal("put", "finish")
        t.note("result", await handle.result())
        t.note("kind without a cache", (await queue_kinds(handle))[-1])


@scenario
async def workflow_task_failure(t):
    BROKEN.add(t.id())
    # The SDK lets each attempt after the first one time out.
    handle = await t.start("Echo", "fixed", task_timeout=10 * SECOND)
    await has_event(handle, "WORKFLOW_TASK_FAILED")
    BROKEN.clear()
    await t.finish("fixed", handle)


@scenario
async def workflow_retries(t):
    await t.run("success", "FailUntil", 3, retry_policy=RetryPolicy(**QUICK_RETRY))
    await t.history("last attempt", t.handle("success"))
    await t.run("exhausted", "FailUntil", 3, retry_policy=RetryPolicy(**QUICK_RETRY, maximum_attempts=2))
    await t.history("last failed attempt", t.handle("exhausted"))
    await t.run("final error", "FailUntil", 3, retry_policy=RetryPolicy(non_retryable_error_types=["Flaky"]))
    await t.run("no policy", "FailUntil", 2)


@scenario
async def workflow_timeouts(t):
    await t.run("run", "Echo", task_queue=UNSERVED_QUEUE, run_timeout=SECOND)
    await t.run("execution", "Echo", task_queue=UNSERVED_QUEUE, execution_timeout=SECOND)
    retry = RetryPolicy(**QUICK_RETRY, maximum_attempts=2)
    await t.run("retried", "Echo", task_queue=UNSERVED_QUEUE, run_timeout=SECOND, retry_policy=retry)
    t.note("attempts", attributes((await events(t.handle("retried")))[0]).attempt)


@scenario
async def activity_retries(t):
    await t.run("one attempt", "RunActivity", "greet", "world", {})
    await t.run("third attempt", "RunActivity", "fail_until", 3, {})
    await t.run("exhausted", "RunActivity", "fail_until", 3, {"retry": {"maximum_attempts": 2}})
    await t.run("final type", "RunActivity", "fail_until", 3, {"retry": {"non_retryable_error_types": ["Flaky"]}})
    await t.run("final error", "RunActivity", "fail_with", {"final": True}, {})
    await t.run("own delay", "RunActivity", "fail_with", {"delay_s": 0.1}, {"backoff_s": 3600})
    await t.run("no time left", "RunActivity", "fail_until", 2, {"backoff_s": 3600, "schedule_to_close_timeout": 600})


@scenario
async def activity_timeouts(t):
    once, unserved = {"retry": {"maximum_attempts": 1}}, {"task_queue": UNSERVED_QUEUE}
    await t.run("schedule to start", "RunActivity", "greet", "", {"schedule_to_start_timeout": 1, **unserved})
    await t.run("schedule to close", "RunActivity", "greet", "", {"schedule_to_close_timeout": 1, **unserved})
    await t.run("start to close", "RunActivity", "hand_over", "", {"start_to_close_timeout": 1, **once})
    await t.run("heartbeat", "RunActivity", "hand_over", "", {"heartbeat_timeout": 1, **once})
    twice = {"start_to_close_timeout": 1, "retry": {"maximum_attempts": 2}}
    await t.run("twice", "RunActivity", "hand_over", "", twice)
    await t.run("resumed", "RunActivity", "stall_once", "", {"heartbeat_timeout": 2})


@scenario
async def activity_cancellation(t):
    running = await t.start("CancelActivity", {}, suffix="running")
    await TOKENS[running.id].get()
    await running.signal("cancel")
    await t.finish("running", running)
    scheduled = await idle(await t.start("CancelActivity", {"task_queue": UNSERVED_QUEUE}, suffix="scheduled"))
    await scheduled.signal("cancel")
    await t.finish("scheduled", scheduled)


@scenario
async def asynchronous_completion(t):
    handle = await t.start("FanOut", 3)
    for _ in range(3):
        await TOKENS[handle.id].get()

    def by_id(number):
        return t.client.get_async_activity_handle(workflow_id=handle.id, run_id=None, activity_id=str(number))

    await by_id(1).heartbeat("progress")
    await by_id(2).fail(ApplicationError("try again"))
    retry_token = await TOKENS[handle.id].get()
    pending = (await handle.describe()).raw_description.pending_activities
    for one in sorted(pending, key=lambda one: one.activity_id):
        details = [payload.data for payload in one.heartbeat_details.payloads]
        t.note(f"pending {one.activity_id}", [one.state, one.attempt, one.last_failure.message, details])
    for count, activity in enumerate([t.client.get_async_activity_handle(task_token=retry_token), by_id(0), by_id(1)]):
        await activity.complete(count)
        await idle(handle, "ACTIVITY_TASK_COMPLETED", count + 1)
    await t.finish("all", handle)


@scenario
async def markers_and_local_activities(t):
    await t.run("patches", "Markers")
    await t.run("retried", "RunActivity", "fail_with", {"delay_s": 0.1}, {"local": True})
    await t.run("failed", "RunActivity", "fail_with", {"final": True}, {"local": True})


@scenario
async def signals_and_queries(t):
    handle = await t.mailbox()
    for item in ("one", "two"):
        # A query must see a signal that was acknowledged before.
        await handle.signal("put", item)
        t.note(f"after {item}", await handle.query("peek", -1))
        await idle(handle)
    t.note("failed query", await outcome(handle.query("peek", 9)))
    t.note("unknown query", await outcome(handle.query("unknown")))
    t.note("stack trace", "workflow: Mailbox" in await handle.query("__stack_trace"))
    await handle.signal("put", "finish")
    await t.finish("mailbox", handle)
    t.note("closed", await handle.query("peek", 0))
    t.note("rejected", await outcome(handle.query("peek", 0, reject_condition=QueryRejectCondition.NOT_OPEN)))
    t.note("late signal", await outcome(handle.signal("put", "late")))


@scenario
async def updates(t):
    handle = await t.mailbox()
    for label, item in [("accepted", "one"), ("rejected", ""), ("failed", "broken"), ("with an activity", "greeting")]:
        t.note(label, await outcome(handle.execute_update("add", item, id=label)))
    t.note("repeated", await handle.execute_update("add", "other", id="accepted"))
    t.note("unknown handler", (await outcome(handle.execute_update("unknown")))[0])
    slow = await handle.start_update("add", "slow", wait_for_stage=WorkflowUpdateStage.ACCEPTED, id="slow")
    await send(handle, "put", "go")
    t.note("slow", await slow.result())
    t.note("unknown id", await outcome(handle.get_update_handle("unknown").result()))
    t.note("last", await handle.execute_update("add", "finish"))
    await t.finish("mailbox", handle)
    t.note("polled after the end", await handle.get_update_handle("accepted").result())
    t.note("sent after the end", await outcome(handle.execute_update("add", "late")))


@scenario
async def unfinished_update(t):
    handle = await t.mailbox()
    slow = await handle.start_update("add", "slow", wait_for_stage=WorkflowUpdateStage.ACCEPTED)
    await handle.terminate()
    t.note("update", [error[:2] for error in await outcome(slow.result())])
    await t.finish("mailbox", handle)


@scenario
async def timers(t):
    handle = await idle(await t.start("Timers"), "TIMER_STARTED", 2)
    await handle.signal("wake")
    await t.finish("timers", handle)


@scenario
async def start_delay(t):
    first, scheduled = (await events(await t.run("short", "Echo", start_delay=SECOND)))[:2]
    t.note("waited", scheduled.event_time.ToDatetime() - first.event_time.ToDatetime() >= 0.9 * SECOND)
    handle = await t.start("Mailbox", start_delay=LONG)
    await handle.signal("put", "early")
    await t.history("signalled", handle)
    await t.start("Mailbox", start_signal="put", start_signal_args=["finish"])
    await t.finish("woken", handle)
    cancelled = await t.start("Mailbox", suffix="cancelled", start_delay=LONG)
    await cancelled.cancel()
    await t.finish("cancelled", cancelled)


@scenario
async def cron(t):
    handle = await t.start("Cron", cron_schedule="@every 1s")
    for number in (1, 2):
        await has_event(handle, "WORKFLOW_EXECUTION_COMPLETED")
        await t.history(f"run {number}", handle)
        closed = attributes((await events(handle))[-1])
        t.note(f"result {number}", closed.result.payloads[0].data)
        handle = t.handle("main", closed.new_execution_run_id)
    await (await idle(handle)).terminate()
    await t.finish("run 3", handle)
    leap_day = await t.start("Cron", suffix="leap-day", cron_schedule="30 4 29 2 *")
    t.note("first execution", f"{(await leap_day.describe()).execution_time + SECOND:%m-%d %H:%M}")
    await t.history("leap day", leap_day)


@scenario
async def continue_as_new(t):
    await t.run("countdown", "Countdown", 2, memo={"kept": True})
    await t.history("last run", t.handle("countdown"))


async def start_parent(t, suffix, **options):
    """Returns a parent and its child, a mailbox. Both are idle."""
    parent = await t.start("Parent", t.id(f"{suffix}-child"), "Mailbox", [], options, suffix=suffix)
    await idle(parent, "CHILD_WORKFLOW_EXECUTION_STARTED")
    return parent, await idle(t.handle(f"{suffix}-child"))


@scenario
async def child_outcomes(t):
    for end in ("finish", "fail", "terminate", "cancel"):
        parent, child = await start_parent(t, end)
        await (child.signal("put", end) if end in ("finish", "fail") else getattr(child, end)())
        await t.finish(f"{end}, parent", parent)
        await t.finish(f"{end}, child", child)
    description = await child.describe()
    t.note("family", [description.parent_id, description.parent_run_id == parent.run_id, description.root_id])


@scenario
async def child_with_several_runs(t):
    parent, child = await start_parent(t, "continued")
    await child.signal("put", "continue")

    async def has_continued():
        return attributes((await events(child))[0]).continued_execution_run_id

    await eventually(has_continued)
    await send(await idle(child), "put", "finish")
    await t.finish("continued", parent)
    await t.run("retried", "Parent", t.id("retried-child"), "FailUntil", [2], {"retry": True}, tasks=False)
    options = {"task_queue": UNSERVED_QUEUE, "run_timeout": 3}
    await t.run("timed out", "Parent", t.id("slow-child"), "Echo", [], options, tasks=False)
    await t.run("duplicate", "Parent", (await t.mailbox("taken")).id, "Echo", [], {})


@scenario
async def messages_to_children(t):
    parent, child = await start_parent(t, "main")
    await parent.signal("forward", "hello")
    await idle(parent, "EXTERNAL_WORKFLOW_EXECUTION_SIGNALED")
    await idle(child, "WORKFLOW_EXECUTION_SIGNALED")
    await parent.signal("cancel_child")
    t.note("parent", await parent.result())
    await t.finish("child", child)


@scenario
async def parent_close_policies(t):
    children = {}
    for policy in ("ABANDON", "TERMINATE", "REQUEST_CANCEL"):
        parent, children[policy] = await start_parent(t, policy, policy=policy)
        await parent.signal("leave")
        await t.finish(f"{policy}, parent", parent)
    parent, children["terminated parent"] = await start_parent(t, "terminated")
    await parent.terminate()
    abandoned = children.pop("ABANDON")
    for label, child in children.items():
        await t.finish(f"{label}, child", child)
    await abandoned.signal("put", "finish")
    await t.finish("ABANDON, child", abandoned)


@scenario
async def external_signals_and_cancels(t):
    target = await t.mailbox("target", task_queue=OTHER_QUEUE)
    await t.run("signal", "Remote", target.id, "hello")
    await idle(target, "WORKFLOW_EXECUTION_SIGNALED")
    await t.run("cancel", "Remote", target.id, "cancel")
    await t.finish("target", target)
    for action in ("hello", "cancel"):
        await t.run(f"{action} closed", "Remote", target.id, action)
        await t.run(f"{action} unknown", "Remote", "unknown", action)


@scenario
async def memo_and_search_attributes(t):
    await add_search_attributes(t.client, [COLOR, SIZE])
    initial = TypedSearchAttributes([SearchAttributePair(COLOR, "red"), SearchAttributePair(SIZE, 3)])
    handle = await t.run("upsert", "Upsert", memo={"kept": "yes", "removed": "no"}, search_attributes=initial)
    description = await handle.describe()
    t.note("memo", await description.memo())
    t.note("attributes", [description.typed_search_attributes.get(key) for key in (COLOR, SIZE)])
    described = await t.start("Echo", static_summary="summary", static_details="details")
    description = await described.describe()
    t.note("metadata", [await description.static_summary(), await description.static_details()])
