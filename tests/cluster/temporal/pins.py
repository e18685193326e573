"""A version in use can't be deleted. This program only runs against kvorum. See `observe.py` for the usage."""

import grpc

import observe
from observe import main, scenario
from raw import as_dict, command
from versions import PINNED, program

observe.SCENARIOS.clear()


async def is_refused(calling):
    try:
        await calling
    except grpc.aio.AioRpcError as error:
        return error.code().name in ("ALREADY_EXISTS", "FAILED_PRECONDITION", "INVALID_ARGUMENT", "NOT_FOUND")
    return False


async def status(t, build):
    return as_dict((await t.describe_version(build)).worker_deployment_version_info)["status"].rsplit("_", 1)[1]


@scenario
async def each_way_to_pin_a_run(t):
    ways = ("start", "child", "options", "reset", "signal")
    await t.add_workers(*ways, "refused", kinds=["Workflow"])
    await t.start(versioning_override=t.pin("start"))
    child = command("start_child_workflow_execution", **t.start_fields("child"), versioning_override=t.pin("child"))
    await t.step("parent", PINNED, child)
    await t.has_event("CHILD_WORKFLOW_EXECUTION_STARTED")
    await t.override(t.pin("options"))
    update = {"workflow_execution_options": {"versioning_override": t.pin("reset")}, "update_mask": {"paths": ["versioning_override"]}}
    await t.on_workflow("Reset", workflow_task_finish_event_id=4, post_reset_operations=[{"update_workflow_options": update}])
    await t.call("SignalWithStartWorkflowExecution", **t.start_fields("other"), signal_name="s", versioning_override=t.pin("signal"))
    assert await is_refused(t.start(versioning_override=t.pin("refused")))
    found = {build: await status(t, build) for build in (*ways, "refused")}
    assert found == {**dict.fromkeys(ways, "DRAINING"), "refused": "INACTIVE"}, found


@scenario
async def run_that_is_older_than_its_version(t):
    await t.finish(("late", await t.first_task()), PINNED)
    await t.call("CreateWorkerDeployment", deployment_name=t.name)
    await t.call("CreateWorkerDeploymentVersion", deployment_version=t.version("late"))
    assert await is_refused(t.call("DeleteWorkerDeploymentVersion", deployment_version=t.version("late")))
    await t.on_workflow("Terminate")
    await t.call("DeleteWorkerDeploymentVersion", deployment_version=t.version("late"))


@scenario
async def refused_requests_in_a_full_deployment(t):
    await t.call("CreateWorkerDeployment", deployment_name=t.name)
    for number in range(100):
        await t.call("CreateWorkerDeploymentVersion", deployment_version=t.version(str(number)))
    await t.call("SetWorkerDeploymentManager", deployment_name=t.name, manager_identity="test")
    routing, too_long = {**t.version("new"), "allow_no_pollers": True}, "x" * 5000
    faults = [{"conflict_token": b"old"}, {"identity": "other"}, {"identity": too_long}, {"allow_no_pollers": False}]
    poll = {"task_queue": {"name": "q"}, "deployment_options": t.options("new")}
    requests = [
        *[(f"SetWorkerDeployment{role}Version", routing | fault) for role in ("Current", "Ramping") for fault in faults],
        ("SetWorkerDeploymentRampingVersion", routing | {"percentage": 101}),
        *[("CreateWorkerDeploymentVersion", {"deployment_version": t.version("new"), it: too_long}) for it in ("identity", "request_id")],
        *[(f"Poll{kind}TaskQueue", poll | fault) for kind in t.tasks for fault in ({"identity": too_long}, {"task_queue": {}})],
        ("DeleteWorkerDeploymentVersion", {"deployment_version": t.version("0"), "identity": "other"}),
    ]
    before = await t.deployment()
    for method, fields in requests:
        assert await is_refused(t.call(method, **fields)) and await t.deployment() == before, (method, fields)
    await t.call("SetWorkerDeploymentCurrentVersion", **routing)
    assert await is_refused(t.describe_version("0")), "a valid request replaces the oldest version"


main(program)
