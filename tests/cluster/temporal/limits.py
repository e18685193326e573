"""Workflows at the limits of their size. See `observe.py` for the usage."""

import asyncio
from collections import Counter

from temporalio import workflow
from temporalio.worker import UnsandboxedWorkflowRunner, Worker

from observe import attributes, event_name, main, run_scenarios, scenario
from raw import MIB, RawObserver, command, complete, json_payload, open_channels, payloads
from sdk import connect

MAX_PENDING_ACTIVITIES = 2000
# After 51 tasks with this many commands, a history is just below the limit of 51,200 events.
EVENTS_PER_TASK = 999
MEMO = command("modify_workflow_properties", upserted_memo={"fields": {"step": json_payload("0")}})


@workflow.defn(name="Raw")
class LongHistory:
    """Repeats the commands that `long_history` has sent: one batch for each signal."""

    def __init__(self):
        self.batches = 0

    @workflow.run
    async def run(self):
        await workflow.wait_condition(lambda: False)

    @workflow.signal(name="signal")
    def write_batch(self):
        self.batches += 1
        for _ in range(EVENTS_PER_TASK):
            workflow.upsert_memo({"step": 0})

    @workflow.query
    def written(self):
        return self.batches


async def write_batch(t, *commands):
    """Signals the workflow, and answers its task."""
    await t.signal()
    await t.respond(await t.poll(), *commands)


async def summarize(t, label, suffix="main"):
    events = await t.events(suffix)
    t.note(f"{label}, ids are consecutive", [event.event_id for event in events] == list(range(1, len(events) + 1)))
    t.note(f"{label}, counts", Counter(map(event_name, events)))
    t.note(f"{label}, last events", [event_name(event) for event in events[-3:]])
    return events


@scenario
async def long_history(t):
    await t.start()
    for _ in range(50):
        await write_batch(t, *[MEMO] * EVENTS_PER_TASK)
    events = await summarize(t, "long")
    assert len(events) > 50_000, len(events)
    started = [attributes(event) for event in events if event_name(event) == "WORKFLOW_TASK_STARTED"]
    t.note("first suggestion to continue as new", [one.suggest_continue_as_new for one in started].index(True))

    # A worker that has never seen the workflow must read and replay all events.
    client, *_ = await connect()
    options = {"workflows": [LongHistory], "workflow_runner": UnsandboxedWorkflowRunner(), "debug_mode": True}
    async with Worker(client, task_queue=t.id(), **options):
        handle = client.get_workflow_handle(t.id())
        await handle.signal("signal")
        while (await handle.describe()).history_length < 51_000:
            await asyncio.sleep(0.5)
        t.note("batches after the replay", await handle.query("written"))
        t.note("status", (await handle.describe()).status.name)
    t.note("final length", round((await grow_until_terminated(t, t.signal)).history_length, -2))


async def grow_until_terminated(t, growth):
    """Repeats a request that makes the history grow, until the server closes the workflow."""

    async def grow():
        for _ in range(100):
            await growth()

    await t.attempt("over the limit", grow())
    info = (await t.describe()).workflow_execution_info
    t.note("final status", info.status)
    return info


@scenario
async def large_history(t):
    await t.start()
    info = await grow_until_terminated(t, lambda: t.signal(input=payloads(MIB)))
    t.note("final size in MiB", round(info.history_size_bytes / MIB, -1))


@scenario
async def many_pending_activities(t):
    activities = [t.activity(activity_id=str(number)) for number in range(MAX_PENDING_ACTIVITIES + 1)]
    await t.respond(await t.first_task(), *activities[:-1])
    t.note("pending", len((await t.describe()).pending_activities))
    await t.signal()
    await t.attempt("one more", t.respond(await t.poll(), activities[-1]))
    left, results = iter(range(MAX_PENDING_ACTIVITIES)), set()

    async def work():
        for _ in left:
            task = await t.poll(kind="Activity")
            await t.call("RespondActivityTaskCompleted", task_token=task.task_token, result=payloads(100))
            results.add(task.activity_id)

    await asyncio.gather(*(work() for _ in range(16)))
    t.note("completed", len(results))
    t.note("pending at the end", len((await t.describe()).pending_activities))
    await t.respond(await t.poll(), complete())
    await summarize(t, "all")


async def program():
    channels = open_channels()
    return await run_scenarios(lambda name: RawObserver(name, channels), concurrency=3)


main(program)
