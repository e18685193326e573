"""Creates random states in Temporal, imports them, lets both servers continue, and compares the outcomes.

The variable SEEDS has a comma-separated list of seeds. A seed determines the choices, but not Temporal's timing.
See `import_support.py` for the usage.
"""

import asyncio
import contextlib
import functools
import os
import random
import time

import observe
from import_support import Move
from observe import attributes, event_type, main, run_scenarios
from raw import LONG, SECOND, as_dict, command, complete, payloads

SEEDS = os.environ.get("SEEDS", "1,2").split(",")
# The servers agree once their states are equal, and have not changed for this time.
QUIET_S = 3
MAX_COMPARISONS = 10
CLOSE_POLICIES = ("TERMINATE", "REQUEST_CANCEL", "ABANDON")
OVERLAP_POLICIES = ("SKIP", "BUFFER_ONE", "BUFFER_ALL", "CANCEL_OTHER", "TERMINATE_OTHER", "ALLOW_ALL")
BUILDS = ("v1", "v2", "v3", "v4")
ENDINGS = {
    "complete": complete(result=payloads(3)),
    "fail": command("fail_workflow_execution", failure={"message": "broken"}),
    "continue": command("continue_as_new_workflow_execution"),
}
observe.TIMEOUT_S = 900


def scenario(function):
    @functools.wraps(function)
    async def for_each_seed(observer):
        for seed in SEEDS:
            t = Move(f"{observer.name}{seed}")
            await t.register()
            await function(t, t.target, random.Random(seed))

    return observe.scenario(for_each_seed)


def fork(rng):
    """Returns a generator for a concurrent task."""
    return random.Random(rng.random())


def assert_equal(t, original, copy):
    names = [name for name in {**original, **copy} if original.get(name) != copy.get(name)]
    assert not names, t.name + "".join(f"\n{it}\n  Temporal: {original.get(it)}\n  kvorum:   {copy.get(it)}" for it in names)


async def agree(t, read):
    previous = None
    for _ in range(MAX_COMPARISONS):
        original, copy = await asyncio.gather(read(t), read(t.target))
        if original == copy == previous:
            return
        previous = original if original == copy else None
        await asyncio.sleep(QUIET_S)
    assert_equal(t, original, copy)


async def info_of(side, name):
    return (await side.describe(name)).workflow_execution_info


async def is_open(side, name):
    return not (await info_of(side, name)).HasField("close_time")


def poll_briefly(side, queue, kind="Workflow", **fields):
    return side.call(f"Poll{kind}TaskQueue", deadline_s=6, task_queue={"name": side.id(queue)}, **fields)


async def work(side, name, *commands, queue=None):
    """Sends commands for a workflow, unless it closes first."""

    async def attempt():
        await side.signal(name, signal_name="work")
        await side.respond(await poll_briefly(side, queue or name), *commands)

    codes = []
    while await is_open(side, name) and (code := await side.code(attempt())) != "OK":
        codes.append(code)
        assert len(codes) < 20, f"{name} is open, but accepts no commands: {codes}"


async def reset(t, name, rng):
    """Resets the latest run to one of its workflow tasks. Temporal refuses some of them."""
    events = await t.events(name)
    points = [it.event_id + 1 for it in events[:-1] if event_type(it) == "WORKFLOW_TASK_SCHEDULED"]
    await t.code(t.on_workflow("Reset", name, workflow_task_finish_event_id=rng.choice(points[-2:] or [2])))


async def act(side, name, action, queue=None):
    if action in ENDINGS:
        await work(side, name, ENDINGS[action], queue=queue)
    elif action == "Signal":
        await side.code(side.signal(name))
    elif action == "Pause":
        await side.code(side.call("PauseWorkflowExecution", workflow_id=side.id(name), reason="wait"))
    else:
        await side.code(side.on_workflow(action, name))


async def grow_family(t, root, rng):
    """Returns the names of a parent, of its children with each close policy, and of a grandchild."""
    names = [root]

    async def add_children(parent, policies):
        children = {f"{parent}.{policy}": f"PARENT_CLOSE_POLICY_{policy}" for policy in policies}
        fields = [{**t.start_fields(name), "parent_close_policy": policy} for name, policy in children.items()]
        await work(t, parent, *[command("start_child_workflow_execution", **it) for it in fields])
        await t.until(lambda: t.describe(parent), lambda it: all(child.run_id for child in it.pending_children))
        await work(t, parent, t.activity(parent), command("start_timer", timer_id="t", start_to_fire_timeout=6 * LONG))
        names.extend(children)

    await t.start(root)
    await add_children(root, CLOSE_POLICIES)
    await add_children(rng.choice(names[1:]), [rng.choice(CLOSE_POLICIES)])
    for name in [root, *rng.sample(names[1:], 3), *rng.choices(names, k=rng.randrange(4))]:
        action = rng.choice([*ENDINGS, "Terminate", "RequestCancel", "Signal", "reset"])
        await (act(t, name, action) if action != "reset" and await is_open(t, name) else reset(t, name, rng))
        await asyncio.sleep(1)
    return names


async def has_adopted(t, name):
    """Whether a reset has passed a descendant on to a new parent. Only kvorum applies its close policy: see `resets.py`."""
    parent = await t.describe(name)
    for child in (it.workflow_id.removeprefix(t.id("")) for it in parent.pending_children):
        if (await info_of(t, child)).parent_execution != parent.workflow_execution_info.execution or await has_adopted(t, child):
            return True
    return False


@scenario
async def families(t, k, rng):
    trees = await asyncio.gather(*[grow_family(t, f"f{number}", fork(rng)) for number in range(8)])

    def is_outcome(event):
        return not event_type(event).startswith("WORKFLOW_TASK") and getattr(attributes(event), "signal_name", "") != "work"

    async def histories(side):
        return {name: list(map(event_type, filter(is_outcome, await side.events(name)))) for tree in trees for name in tree}

    await t.run_import()
    await agree(t, histories)
    for _ in range(3):
        # With one action in each family, the order of the effects is certain.
        choices = [[name for name in tree if await is_open(t, name) and not await has_adopted(t, name)] for tree in trees]
        actions = {rng.choice(names): rng.choice([*ENDINGS, "Terminate"]) for names in choices if names}
        await asyncio.gather(*[act(side, name, action) for name, action in actions.items() for side in (t, k)])
        await agree(t, histories)


async def schedule_state(side, name):
    """Returns the description of a schedule, and the names of those of its last two workflows that are open."""
    info = (await side.call("DescribeSchedule", schedule_id=name)).info
    names = {it.start_workflow_result.workflow_id.removeprefix(side.id("")) for it in info.recent_actions[-2:]}
    return info, sorted([it for it in names if await is_open(side, it)])


async def grow_schedule(t, name, policy, is_busy, rng):
    """Creates a schedule that is due every two seconds. A busy one continues during the import."""
    schedule = {
        "spec": {"interval": [{"interval": 2 * SECOND}], "end_time": {"seconds": int(time.time()) + (36 if is_busy else 12)}},
        "action": {"start_workflow": t.start_fields(name)},
        "policies": {"overlap_policy": f"SCHEDULE_OVERLAP_POLICY_{policy}"},
    }
    await t.call("CreateSchedule", schedule_id=name, schedule=schedule)
    for actions in ([*ENDINGS, "Terminate"], [*ENDINGS, "reset"], ["continue", "reset", "Pause", "Signal"]):
        await asyncio.sleep(rng.uniform(3, 6))
        action, (_, running) = rng.choice(actions), await schedule_state(t, name)
        if running:
            await (reset(t, running[0], rng) if action == "reset" else act(t, running[0], action, queue=name))
    await t.until(lambda: schedule_state(t, name), lambda it: (is_busy and it[1]) or not it[0].future_action_times)


async def wait_for_last_time(side, name):
    def is_over(it):
        return not it.info.future_action_times and not (name.startswith("TERMINATE") and it.info.buffer_size)

    await side.until(lambda: side.call("DescribeSchedule", schedule_id=name), is_over)


async def finish_schedule(side, name, listed):
    """Ends the open workflows and the buffered ones, and returns what their worker has seen."""
    seen, remaining = [], {it.execution.workflow_id for it in listed if it.task_queue == side.id(name)}
    remaining = {it for it in remaining if await is_open(side, it.removeprefix(side.id("")))}
    for workflow_id in remaining:
        await side.code(side.call("UnpauseWorkflowExecution", workflow_id=workflow_id))
    while remaining or (await side.until(lambda: schedule_state(side, name), lambda it: it[1] or not it[0].buffer_size))[1]:
        task = await side.poll(name)
        remaining.discard(task.workflow_execution.workflow_id)
        start = attributes(task.history.events[0])
        is_canceled = "WORKFLOW_EXECUTION_CANCEL_REQUESTED" in map(event_type, task.history.events)
        inputs = [it.data for it in start.last_completion_result.payloads], start.continued_failure.message
        # If Temporal's scheduler was behind, nothing reveals which time BUFFER_ONE has kept. The guide says so.
        nominal_time = "" if name.startswith("BUFFER_ONE") else task.workflow_execution.workflow_id[-9:]
        seen.append((nominal_time, is_canceled, *inputs))
        await side.respond(task, ENDINGS["fail"])
    return sorted(seen)


@scenario
async def schedules(t, k, rng):
    plans = {f"{it}{number}": (it, number == 1) for it in OVERLAP_POLICIES for number in range(2)}
    await asyncio.gather(*[grow_schedule(t, name, *plan, fork(rng)) for name, plan in plans.items()])
    await t.until(lambda: t.call("ListSchedules"), lambda it: len(it.schedules) == len(plans))
    await t.run_import()

    async def finish(side):
        for name in plans:
            await wait_for_last_time(side, name)
        await asyncio.sleep(QUIET_S)
        page = await side.call("ListWorkflowExecutions", query="ExecutionStatus IN ('Running', 'Paused')")
        return dict(zip(plans, await asyncio.gather(*[finish_schedule(side, name, page.executions) for name in plans])))

    assert_equal(t, *await asyncio.gather(finish(t), finish(k)))


def version(build):
    return {"deployment_name": "shop", "build_id": build}


@contextlib.asynccontextmanager
async def versioned_workers(side):
    """The signal "next" continues a run as new. A workflow is pinned if its id says so."""
    is_stopping = False

    async def serve(build):
        options = {"deployment_options": {**version(build), "worker_versioning_mode": "WORKER_VERSIONING_MODE_VERSIONED"}}
        if (task := await poll_briefly(side, "main", **options)).task_token:
            behavior = "PINNED" if "pinned" in task.workflow_execution.workflow_id else "AUTO_UPGRADE"
            continues = any(getattr(attributes(it), "signal_name", "") == "next" for it in task.history.events)
            await side.respond(task, *[ENDINGS["continue"]] * continues, versioning_behavior=f"VERSIONING_BEHAVIOR_{behavior}", **options)

    async def keep_serving(build):
        while not is_stopping:
            code = await side.code(serve(build))
            assert code not in ("INTERNAL", "UNKNOWN", "UNIMPLEMENTED", "DATA_LOSS"), code

    workers = asyncio.gather(*map(keep_serving, BUILDS))
    try:
        yield
    finally:
        is_stopping = True
        await workers


async def route(t, role, build, **fields):
    # Temporal's `routing_config_update_state` can stay IN_PROGRESS, so this asks the queue.
    def is_routed(queue):
        it = queue.versioning_info
        has_percentage = fields.get("percentage") in (None, it.ramping_version_percentage)
        return getattr(it, f"{role.lower()}_deployment_version").build_id == build and has_percentage

    await t.until(lambda: t.code(t.call(f"SetWorkerDeployment{role}Version", **version(build), **fields)), "OK".__eq__)
    await t.until(lambda: t.call("DescribeTaskQueue", task_queue={"name": t.id()}), is_routed)


async def deployment(side):
    return (await side.call("DescribeWorkerDeployment", deployment_name="shop")).worker_deployment_info


async def served_by(side, name):
    def is_idle(it):
        return it.workflow_execution_info.history_length > 2 and not it.HasField("pending_workflow_task")

    info = (await side.until(lambda: side.describe(name), is_idle)).workflow_execution_info.versioning_info
    return info.deployment_version.build_id, info.behavior, info.versioning_override.pinned.version.build_id


async def grow_deployment(t, rng):
    """Returns the names of the workflows. One of them is pinned to v1, which is draining."""
    names = []
    for build in BUILDS:
        await t.until(lambda: t.code(t.call("DescribeWorkerDeploymentVersion", deployment_version=version(build))), "OK".__eq__)
    for step, build in enumerate(["v1", "v2", *rng.choices(BUILDS[1:], k=2)]):
        await route(t, "Current", build)
        for name in (f"pinned{step}", f"auto{step}", f"auto{step}-{rng.getrandbits(99)}"):
            names.append(name)
            await t.start(name, task_queue={"name": t.id()})
            await served_by(t, name)
        await route(t, "Ramping", rng.choice([it for it in BUILDS[1:] if it != build]), percentage=rng.randrange(20, 80))
        pin = {"pinned": {"behavior": "PINNED_OVERRIDE_BEHAVIOR_PINNED", "version": version(rng.choice(BUILDS))}}
        options = {"workflow_execution_options": {"versioning_override": pin}, "update_mask": {"paths": ["versioning_override"]}}
        await t.code(t.call("UpdateWorkflowExecutionOptions", workflow_execution=t.execution(rng.choice(names[1:])), **options))
        await reset(t, name := rng.choice(names[1:]), rng)
        await served_by(t, name)
    entries = {"owner": {"data": b"ada"}}
    await t.call("UpdateWorkerDeploymentVersionMetadata", deployment_version=version(rng.choice(BUILDS)), upsert_entries=entries)
    await t.call("SetWorkerDeploymentManager", deployment_name="shop", manager_identity="test")
    return names


async def deployment_state(side):
    info = await deployment(side)
    state = {name: value for name, value in as_dict(info.routing_config).items() if not name.endswith("time")}
    for build in BUILDS:
        found = await side.call("DescribeWorkerDeploymentVersion", deployment_version=version(build))
        it = found.worker_deployment_version_info
        state[build] = it.status, as_dict(it.metadata), list(map(as_dict, found.version_task_queues))
    return {**state, "manager": info.manager_identity}


@scenario
async def versions(t, k, rng):
    async with versioned_workers(t):
        names = await grow_deployment(t, rng)
    for name in rng.sample(names, 4):
        await t.signal(name)
    await t.run_import()
    await agree(t, deployment_state)
    signals = {name: rng.choice(["signal", "next"]) for name in names}

    async def finish(side):
        assert await side.code(side.call("DeleteWorkerDeploymentVersion", deployment_version=version("v1"))) == "FAILED_PRECONDITION"
        new_names = ["n" * length for length in range(1, 40, 3)]
        for name in new_names:
            await side.start(name, task_queue={"name": side.id()})
        for name, signal in signals.items():
            await side.signal(name, signal_name=signal)
        async with versioned_workers(side):
            return {name: await served_by(side, name) for name in names + new_names}

    assert_equal(t, *await asyncio.gather(finish(t), finish(k)))


main(lambda: run_scenarios(observe.Observer, concurrency=3))
