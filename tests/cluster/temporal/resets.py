"""Resets and paused schedules must lose nothing. See `observe.py` for the usage."""

import asyncio

from observe import attributes, event_type, eventually, main, run_scenarios, scenario
from raw import SECOND, RawObserver, command, complete, open_channels, payloads

ABANDON = "PARENT_CLOSE_POLICY_ABANDON"
CONTINUE = command("continue_as_new_workflow_execution")
# How long to wait for something that Temporal never does.
NEVER_S = 20


async def reset(t, task, **fields):
    run_id, event_id = task.workflow_execution.run_id, task.started_event_id + 1
    await t.on_workflow("Reset", run_id=run_id, workflow_task_finish_event_id=event_id, **fields)


async def values(t, kind, field):
    return [getattr(attributes(event), field) for event in await t.events() if event_type(event) == kind]


def child(t, **fields):
    return command("start_child_workflow_execution", **t.start_fields("child"), **fields)


async def closed_parent(t, **fields):
    """Returns the last task of a parent that has completed while its child was running."""
    await t.respond(await t.first_task(), child(t, **fields))
    await t.respond(task := await t.poll(), complete())
    return task


async def note_arrival(t, kind, suffix="main"):
    # Only Temporal gives events a task id. kvorum must deliver the result, and may use the scenario's whole time.
    timeout_s = NEVER_S if (await t.events())[0].task_id else None
    done, _ = await asyncio.wait([asyncio.create_task(t.has_event(kind, suffix))], timeout=timeout_s)
    t.note("the result arrives", any(task.result() is None for task in done))


@scenario
async def signals_of_later_runs(t):
    await t.respond(first := await t.first_task())
    for name in ("one", "two"):
        await t.signal(signal_name=name)
        await t.respond(await t.poll(), CONTINUE)
    await t.poll()
    await t.signal(signal_name="buffered")
    await reset(t, first)
    t.note("signals", await values(t, "WORKFLOW_EXECUTION_SIGNALED", "signal_name"))
    await reset(t, first, reset_reapply_exclude_types=["RESET_REAPPLY_EXCLUDE_TYPE_SIGNAL"])
    await t.history("excluded")


@scenario
async def child_that_was_only_initiated(t):
    fields = {"force_create_new_workflow_task": True, "return_new_workflow_task": True}
    task = (await t.respond(await t.first_task(), child(t), **fields)).workflow_task
    await t.respond(task)
    await t.has_event("CHILD_WORKFLOW_EXECUTION_STARTED")
    of_child = await t.poll("child")
    await reset(t, task)
    await t.respond(of_child, complete())
    await t.has_event("CHILD_WORKFLOW_EXECUTION_COMPLETED")
    t.note("start", attributes((await t.history("parent"))[-1]).started_event_id)


@scenario
async def child_that_still_runs(t):
    await reset(t, await closed_parent(t, parent_close_policy=ABANDON))
    await t.respond(await t.poll("child"), complete())
    await note_arrival(t, "CHILD_WORKFLOW_EXECUTION_COMPLETED")


@scenario
async def terminated_child(t):
    task = await closed_parent(t)
    await t.has_event("WORKFLOW_EXECUTION_TERMINATED", "child")
    await asyncio.sleep(3)  # Temporal gives the result to the new run if it is still in transit.
    await reset(t, task)
    await note_arrival(t, "CHILD_WORKFLOW_EXECUTION_TERMINATED")


@scenario
async def child_whose_id_is_used_again(t):
    task = await closed_parent(t, parent_close_policy=ABANDON)
    await t.respond(await t.poll("child"), CONTINUE)
    await t.respond(await t.poll("child"), complete(result=payloads(7)))
    await asyncio.sleep(3)
    await t.start("child")
    await reset(t, task)
    await note_arrival(t, "CHILD_WORKFLOW_EXECUTION_COMPLETED")
    assert all(len(it.payloads[0].data) == 7 for it in await values(t, "CHILD_WORKFLOW_EXECUTION_COMPLETED", "result"))


@scenario
async def close_policy_after_a_reset(t):
    await t.respond(await t.first_task(), child(t))
    await t.respond(task := await t.poll())
    await reset(t, task)
    await t.respond(await t.poll(), complete())
    await note_arrival(t, "WORKFLOW_EXECUTION_TERMINATED", "child")


@scenario
async def paused_schedule(t):
    async def info_with(condition):
        async def check():
            found = await t.call("DescribeSchedule", schedule_id=t.id())
            return condition(found) and found.info

        return await eventually(check)

    schedule = {
        "spec": {"interval": [{"interval": SECOND}]},
        "action": {"start_workflow": t.start_fields("main")},
        "policies": {"overlap_policy": "SCHEDULE_OVERLAP_POLICY_BUFFER_ALL"},
    }
    await t.call("CreateSchedule", schedule_id=t.id(), schedule=schedule)
    await info_with(lambda it: it.info.buffer_size >= 2)
    await t.call("PatchSchedule", schedule_id=t.id(), patch={"pause": "stop"})
    before = await info_with(lambda it: it.schedule.state.paused)
    await t.respond(await t.poll(), complete())
    await info_with(lambda it: not it.info.running_workflows)
    await asyncio.sleep(3)
    paused = await info_with(lambda it: True)
    t.note("starts during the pause", paused.action_count - before.action_count)
    await t.call("PatchSchedule", schedule_id=t.id(), patch={"unpause": "go"})
    first, second = (await info_with(lambda it: it.info.action_count == 2)).recent_actions
    is_next = second.schedule_time.seconds == first.schedule_time.seconds + 1
    t.note("no start is lost", is_next and paused.buffer_size == before.buffer_size)
    await t.call("DeleteSchedule", schedule_id=t.id())


async def program():
    channels = open_channels()
    return await run_scenarios(lambda name: RawObserver(name, channels), concurrency=10)


main(program)
