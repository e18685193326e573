"""Requests to a run that waits for its first workflow task. See `observe.py` for the usage."""

import asyncio

from observe import event_name, main, run_scenarios, scenario
from raw import LONG, SECOND, RawObserver, command, open_channels, update_message

FAILURE = {"message": "no", "application_failure_info": {}}


async def start_delay(t, suffix):
    await t.start(suffix, workflow_start_delay=LONG)


async def cron(t, suffix):
    await t.start(suffix, cron_schedule="@every 24h")


async def retry_backoff(t, suffix):
    task = await t.first_task(suffix, retry_policy={"initial_interval": LONG})
    await t.respond(task, command("fail_workflow_execution", failure=FAILURE))


async def continuation_backoff(t, suffix):
    await t.respond(await t.first_task(suffix), command("continue_as_new_workflow_execution", backoff_start_interval=LONG))


async def note_state(t, label, suffix):
    await t.history(f"{suffix}, {label}", suffix)
    t.note(f"{suffix}, {label}, has a task", (await t.describe(suffix)).HasField("pending_workflow_task"))


def after_each_delay(act):
    """Adds a scenario that acts on a run in each kind of delay. A signal then shows whether the delay continues."""

    async def run(t):
        for delay in (start_delay, cron, retry_backoff, continuation_backoff):
            await delay(t, suffix := delay.__name__)
            await act(t, suffix)
            await note_state(t, "afterwards", suffix)
            await t.signal(suffix)
            await note_state(t, "signalled", suffix)

    run.__name__ = act.__name__
    scenario(run)


async def update(t, suffix, *commands, answer="Rejection", name="update", meanwhile=None, **fields):
    calling = asyncio.create_task(t.call("UpdateWorkflowExecution", **t.update_fields(name, suffix, "ACCEPTED")))
    task = await t.poll(suffix)
    t.note(f"{suffix}, {name}, task", [event_name(event) for event in task.history.events])
    if meanwhile:
        await meanwhile
    messages = [update_message(task, answer, **({"failure": FAILURE} if answer == "Rejection" else {}))] if answer else []
    response = await t.respond(task, *commands, messages=messages, **fields)
    t.note(f"{suffix}, {name}, result", [response.reset_history_event_id, (await calling).outcome.WhichOneof("value")])


@after_each_delay
async def rejected_updates(t, suffix):
    await update(t, suffix)
    await update(t, suffix, name="second")
    await t.attempt(f"{suffix}, query", t.call("QueryWorkflow", execution=t.execution(suffix), query={"query_type": "query"}))


@after_each_delay
async def ignored_update(t, suffix):
    await update(t, suffix, answer=None)


@after_each_delay
async def accepted_update(t, suffix):
    await update(t, suffix, answer="Acceptance")


@after_each_delay
async def rejection_with_a_command(t, suffix):
    await update(t, suffix, command("start_timer", timer_id="timer", start_to_fire_timeout=LONG))


@after_each_delay
async def rejection_after_a_signal(t, suffix):
    await t.signal(suffix)
    await update(t, suffix, capabilities={"discard_speculative_workflow_task_with_events": True})
    await note_state(t, "newer worker", suffix)
    await update(t, suffix, name="older worker")


@after_each_delay
async def signal_during_the_task(t, suffix):
    await update(t, suffix, meanwhile=t.signal(suffix))


@after_each_delay
async def cancellation(t, suffix):
    await update(t, suffix)
    await t.on_workflow("RequestCancel", suffix)


@after_each_delay
async def signal_with_start(t, suffix):
    await t.call("SignalWithStartWorkflowExecution", **t.start_fields(suffix), signal_name="signal")


@after_each_delay
async def signal_from_a_workflow(t, suffix):
    signal = command("signal_external_workflow_execution", execution=t.execution(suffix), signal_name="signal")
    await t.respond(await t.first_task(f"{suffix}-sender"), signal)
    await t.has_event("WORKFLOW_EXECUTION_SIGNALED", suffix)


@after_each_delay
async def new_options(t, suffix):
    fields = {"workflow_execution_options": {"priority": {"priority_key": 1}}, "update_mask": {"paths": ["priority"]}}
    await t.call("UpdateWorkflowExecutionOptions", workflow_execution=t.execution(suffix), **fields)


@scenario
async def the_run_starts_after_its_delay(t):
    await t.start(workflow_start_delay=30 * SECOND)
    await update(t, "main")
    events = (await t.poll()).history.events
    t.note("task", [event_name(event) for event in events])
    t.note("has waited", events[1].event_time.seconds - events[0].event_time.seconds >= 30)


@scenario
async def a_query_waits_for_a_short_delay(t):
    await t.start(workflow_start_delay=3 * SECOND)

    async def work():
        task = await t.poll()
        results = {name: {"result_type": "QUERY_RESULT_TYPE_ANSWERED", "answer": {}} for name in task.queries}
        await t.respond(task, query_results=results)
        await t.call("RespondQueryTaskCompleted", task_token=(await t.poll()).task_token, completed_type="QUERY_RESULT_TYPE_ANSWERED")

    working = asyncio.create_task(work())
    await t.attempt("query", t.call("QueryWorkflow", execution=t.execution(), query={"query_type": "query"}))
    working.cancel()


async def program():
    channels = open_channels()
    return await run_scenarios(lambda name: RawObserver(name, channels), concurrency=12)


main(program)
