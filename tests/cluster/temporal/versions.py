"""Worker deployments, through gRPC calls and the `temporal` command. See `observe.py` for the usage."""

import asyncio
import json
import os
import re
import sys

import grpc

from command_line import PROGRAM
from observe import ADDRESSES, attributes, event_type, eventually, main, run_scenarios, scenario
from raw import LONG, RawObserver, as_dict, command, complete, open_channels, payloads

PINNED, AUTO_UPGRADE = "VERSIONING_BEHAVIOR_PINNED", "VERSIONING_BEHAVIOR_AUTO_UPGRADE"
TIME = re.compile(r"20\d\d-\d\d-\d\dT[\d:.]+Z")
VERSIONING_FIELD = re.compile("versioning|deployment|inherited|declined|reset_points|eager|priority", re.IGNORECASE)


def stable(value):
    """Removes times, tokens, and the order of lists."""
    if isinstance(value, dict):
        # Temporal keeps the times of a drainage without a status for some versions that are in use.
        if "status" not in value.get("drainage_info", ["status"]):
            del value["drainage_info"]
        return {name: stable(field) for name, field in value.items() if name != "conflict_token"}
    if isinstance(value, list):
        return sorted(map(stable, value), key=lambda entry: json.dumps(entry, sort_keys=True))
    return TIME.sub("TIME", value) if isinstance(value, str) else value


def versioning_fields(message):
    return stable({name: value for name, value in as_dict(message).items() if value and VERSIONING_FIELD.search(name)})


class VersionObserver(RawObserver):
    """Each scenario has one deployment and one queue. The build id "" stands for unversioned workers."""

    def __init__(self, name, channels):
        super().__init__(name, channels)
        self.tasks, self.pollers = {kind: asyncio.Queue() for kind in ("Workflow", "Activity", "Nexus")}, []

    def version(self, build):
        return {"deployment_name": self.name, "build_id": build}

    def options(self, build):
        return {**self.version(build), "worker_versioning_mode": "WORKER_VERSIONING_MODE_VERSIONED"} if build else None

    def pin(self, build):
        return {"pinned": {"behavior": "PINNED_OVERRIDE_BEHAVIOR_PINNED", "version": self.version(build)}}

    def start_fields(self, suffix):
        return {**super().start_fields(suffix), "task_queue": {"name": self.id()}}

    async def keep_polling(self, build, kind, queue):
        while True:
            try:
                task = await self.call(f"Poll{kind}TaskQueue", task_queue=queue, deployment_options=self.options(build), identity=build)
            except grpc.aio.AioRpcError as error:
                print(f"{self.name}: a poll failed: {error.details()}", file=sys.stderr)
                await asyncio.sleep(1)
                continue
            if task.task_token:
                self.tasks[kind].put_nowait((build, task))

    async def add_workers(self, *builds, kinds=("Workflow", "Activity")):
        for build in builds:
            self.pollers += [asyncio.create_task(self.keep_polling(build, kind, {"name": self.id()})) for kind in kinds]

            async def is_registered():
                try:
                    return len((await self.describe_version(build)).version_task_queues) >= len(kinds)
                except grpc.aio.AioRpcError:
                    return False

            if build:
                await eventually(is_registered)

    async def describe_version(self, build):
        return await self.call("DescribeWorkerDeploymentVersion", deployment_version=self.version(build))

    async def deployment(self):
        """Returns the description once the latest change is in effect."""

        async def check():
            info = (await self.call("DescribeWorkerDeployment", deployment_name=self.name)).worker_deployment_info
            return info.routing_config_update_state == 2 and info

        return await eventually(check)

    async def route(self, role, build, **fields):
        response = await self.call(f"SetWorkerDeployment{role}Version", deployment_name=self.name, build_id=build, **fields)
        await self.deployment()
        return response

    async def take(self, label, kind="Workflow"):
        """Notes which version receives the next task."""
        build, task = await self.tasks[kind].get()
        self.note(f"{label}, goes to", build)
        return build, task

    async def finish(self, taken, behavior, *commands, **fields):
        build, task = taken
        versioning = {"deployment_options": self.options(build), "versioning_behavior": behavior if build else None}
        return await self.respond(task, *commands, **versioning, **fields)

    async def step(self, label, behavior, *commands, **fields):
        return await self.finish(await self.take(label), behavior, *commands, **fields)

    async def query(self, label):
        asking = asyncio.create_task(self.call("QueryWorkflow", execution=self.execution(), query={"query_type": "q"}))
        _, task = await self.take(label)
        await self.call("RespondQueryTaskCompleted", task_token=task.task_token, completed_type=1, query_result=payloads())
        await asking

    async def override(self, override, paths=("versioning_override",), **options):
        options = {"workflow_execution_options": {"versioning_override": override, **options}, "update_mask": {"paths": paths}}
        return await self.call("UpdateWorkflowExecutionOptions", workflow_execution=self.execution(), **options)

    async def note_run(self, label, suffix="main"):
        info = (await self.describe(suffix)).workflow_execution_info
        self.note(f"{label}, description", versioning_fields(info))
        fields = {name: json.loads(value.data) for name, value in info.search_attributes.indexed_fields.items()}
        # kvorum lists only pinned versions in `BuildIds`.
        fields["BuildIds"] = [entry for entry in fields.get("BuildIds") or [] if entry.startswith("pinned")]
        self.note(f"{label}, attributes", {name: value for name, value in fields.items() if value})

    async def note_events(self, label, suffix="main"):
        for event in await self.events(suffix):
            if fields := versioning_fields(attributes(event)):
                self.note(f"{label}, event {event.event_id}", [event_type(event), fields])

    async def outcome(self, label, calling):
        await self.attempt(label, calling, lambda response: stable(as_dict(response)))

    async def cli(self, label, arguments):
        arguments = f"worker deployment {arguments} --address {ADDRESSES[0]} --identity test --disable-config-file -o json"
        pipes = {"stdin": asyncio.subprocess.DEVNULL, "stdout": asyncio.subprocess.PIPE, "stderr": asyncio.subprocess.PIPE}
        process = await asyncio.create_subprocess_exec(PROGRAM, *arguments.split(), **pipes, env={**os.environ, "TZ": "UTC"})
        output, errors = await process.communicate()
        value = json.loads(output or "null")
        if isinstance(value, list):
            value = [entry for entry in value if entry["name"] == self.name]
        self.note(label, [process.returncode, stable(value), errors.decode()])


def child(t, suffix, **fields):
    return command("start_child_workflow_execution", **t.start_fields(suffix), **fields)


async def parent_and_child(t, suffix):
    """Returns the task that tells the parent about the start of its child, and the child's first task."""
    taken = [await t.tasks["Workflow"].get() for _ in range(2)]
    taken.sort(key=lambda entry: entry[1].workflow_execution.workflow_id != t.id())
    t.note(f"parent and {suffix} go to", [build for build, _ in taken])
    await t.note_run(suffix, suffix)
    await t.note_events(suffix, suffix)
    return taken


@scenario
async def pinned(t):
    await t.add_workers("A", "B")
    await t.start()
    await t.route("Current", "A")
    first = await t.take("waiting task")
    await t.note_run("during the first task")
    await t.finish(first, PINNED)
    await t.note_run("pinned")
    await t.route("Current", "B")
    await t.query("query")
    await t.signal()
    await t.step("signal", PINNED, t.activity(), child(t, "child"))
    await t.take("activity", "Activity")
    t.note("pending activity", versioning_fields((await t.describe()).pending_activities[0]))
    own, other = await parent_and_child(t, "child")
    await t.finish(other, PINNED)
    await t.note_events("first run")
    await t.finish(own, PINNED, command("continue_as_new_workflow_execution", retry_policy={"maximum_attempts": 2}))
    second = await t.take("continued")
    await t.note_events("continued")
    await t.finish(second, PINNED, command("fail_workflow_execution", failure={"application_failure_info": {}}))
    third = await t.take("retry")
    await t.note_events("retry")
    await t.finish(third, PINNED, command("continue_as_new_workflow_execution", initial_versioning_behavior=1))
    await t.step("upgraded", PINNED)
    await t.note_events("upgraded")
    await t.note_run("upgraded")
    await t.route("Ramping", "A", percentage=0)
    await t.signal()
    await t.step("before the ramp", PINNED, command("continue_as_new_workflow_execution", initial_versioning_behavior=2))
    await t.step("ramping", PINNED, complete())
    await t.note_run("closed")


@scenario
async def upgrading(t):
    await t.add_workers("", "A", "B")
    await t.start()
    await t.step("without a current version", AUTO_UPGRADE)
    await t.route("Current", "A")
    await t.signal()
    sticky = {"name": t.id("sticky"), "kind": "TASK_QUEUE_KIND_STICKY", "normal_name": t.id()}
    t.pollers.append(asyncio.create_task(t.keep_polling("A", "Workflow", sticky)))
    await t.step("first version", AUTO_UPGRADE, sticky_attributes={"worker_task_queue": sticky, "schedule_to_start_timeout": LONG})
    await t.route("Current", "B")
    await t.query("query")
    await t.signal()
    moving = await t.take("despite the sticky queue")
    t.note("first event of the task", moving[1].history.events[0].event_id)
    await t.note_run("during the move")
    await t.finish(moving, AUTO_UPGRADE, child(t, "child"))
    own, other = await parent_and_child(t, "child")
    await t.finish(other, AUTO_UPGRADE)
    await t.route("Ramping", "A", percentage=100)
    await t.finish(own, AUTO_UPGRADE, t.activity())
    await t.step("task that precedes the activity", AUTO_UPGRADE)
    await t.take("activity", "Activity")
    await t.note_run("ramped")
    await t.route("Ramping", "", percentage=0)
    await t.route("Current", "")
    await t.signal()
    await t.step("unversioned again", AUTO_UPGRADE)
    await t.note_run("unversioned again")
    await t.note_events("all")


@scenario
async def overrides(t):
    await t.add_workers("A", "B")
    await t.route("Current", "A")
    await t.outcome("unknown version", t.start(versioning_override=t.pin("Z")))
    await t.outcome("empty override", t.start(versioning_override={}))
    await t.outcome("no version", t.start(versioning_override={"pinned": {"behavior": 1}}))
    await t.start(versioning_override=t.pin("B"))
    await t.step("override at the start", AUTO_UPGRADE, child(t, "child"))
    for taken in await parent_and_child(t, "child"):
        await t.finish(taken, AUTO_UPGRADE)
    once = {"one_time": {"target_deployment_version": t.version("B")}}
    for label, override in {"removed": None, "once": once, "auto": {"auto_upgrade": True}, "pinned": t.pin("B")}.items():
        await t.outcome(label, t.override(override))
        await t.note_run(label)
        await t.signal()
        await t.step(label, PINNED)
        await t.note_run(f"after {label}")
    await t.outcome("unchanged", t.override(t.pin("B")))
    await t.outcome("changed to an unknown version", t.override(t.pin("Z")))
    await t.outcome("unknown field", t.override(None, ["nope"]))
    await t.outcome("priority", t.override(None, ["priority.priority_key"], priority={"priority_key": 2, "fairness_key": "x"}))
    update = {"workflow_execution_options": {"versioning_override": t.pin("A")}, "update_mask": {"paths": ["versioning_override"]}}
    await t.note_events("all")
    await t.call("StartBatchOperation", job_id=t.id("job"), reason="r", executions=[t.execution()], update_workflow_options_operation=update)

    async def is_done():
        return (await t.call("DescribeBatchOperation", job_id=t.id("job"))).state == 2

    await eventually(is_done)
    await t.note_run("batch")
    await t.on_workflow("Reset", workflow_task_finish_event_id=4, post_reset_operations=[{"update_workflow_options": update}])
    await t.step("reset", PINNED)
    reset = {"options": {"build_id": "A"}}
    await t.call("StartBatchOperation", job_id=t.id("reset"), reason="r", executions=[t.execution()], reset_operation=reset)
    await t.take("reset to a build id")


@scenario
async def management(t):
    name = {"deployment_name": t.name}
    await t.outcome("unknown deployment", t.route("Current", "A"))
    await t.outcome("unknown version", t.describe_version("A"))
    for label, wrong in {"dot": {"deployment_name": "a.b"}, "no build id": {"build_id": ""}}.items():
        options = {**t.options("A"), **wrong}
        await t.outcome(label, t.call("PollWorkflowTaskQueue", task_queue={"name": t.id()}, deployment_options=options))
    for label, request_id in {"create": "1", "repeated": "1", "exists": "2"}.items():
        await t.outcome(label, t.call("CreateWorkerDeployment", **name, request_id=request_id))
        version = {"deployment_version": t.version("C"), "request_id": request_id}
        await t.outcome(f"{label}, version", t.call("CreateWorkerDeploymentVersion", **version))
    t.note("created", stable(as_dict(await t.deployment())))
    await t.add_workers("A")
    await t.add_workers("B", kinds=["Activity"])
    await t.outcome("never polled", t.route("Current", "Z"))
    await t.outcome("wrong token", t.route("Current", "A", conflict_token=b"x"))
    await t.outcome("current", t.route("Current", "A"))
    await t.outcome("no change", t.route("Current", "A", conflict_token=b"x"))
    await t.outcome("ramp to the current version", t.route("Ramping", "A", percentage=1))
    await t.outcome("too much", t.route("Ramping", "B", percentage=101))
    await t.start()
    await t.step("first", PINNED)
    await t.outcome("missing queue", t.route("Current", "B"))
    await t.outcome("ramp to unversioned workers", t.route("Ramping", "", percentage=5))
    queue = await t.call("DescribeTaskQueue", task_queue={"name": t.id()})
    t.note("queue", [versioning_fields(queue), *map(versioning_fields, queue.pollers)])
    await t.outcome("ramp", t.route("Ramping", "B", percentage=10, ignore_missing_task_queues=True))
    await t.outcome("ramping version", t.describe_version("B"))
    await t.outcome("end of the ramp", t.route("Current", "B", ignore_missing_task_queues=True))
    await t.outcome("draining version", t.describe_version("A"))
    t.note("deployment", stable(as_dict(await t.deployment())))
    t.note("queue without a version", versioning_fields(await t.call("DescribeTaskQueue", task_queue={"name": t.id()})))
    await t.outcome("manager", t.call("SetWorkerDeploymentManager", **name, manager_identity="other"))
    await t.outcome("not the manager", t.route("Current", "A"))
    await t.outcome("no pollers", t.route("Current", "N", identity="other", allow_no_pollers=True))
    for method in ("GetWorkerBuildIdCompatibility", "UpdateWorkerBuildIdCompatibility", "GetWorkerVersioningRules",
                   "UpdateWorkerVersioningRules", "GetWorkerTaskReachability", "ListDeployments", "GetCurrentDeployment"):
        await t.outcome(method, t.call(method))


@scenario
async def eager(t):
    await t.add_workers("A", "B")
    await t.route("Current", "A")
    started = await t.start(request_eager_execution=True, eager_worker_deployment_options=t.options("A"))
    await t.note_run("started")
    activity = t.activity(request_eager_execution=True)
    response = await t.finish(("A", started.eager_workflow_task), PINNED, activity)
    t.note("activities", len(response.activity_tasks))
    await t.note_run("completed")
    await t.signal()
    _, task = await t.take("signal")
    await t.attempt("answer of another version", t.finish(("B", task), PINNED))


@scenario
async def independent(t):
    await t.add_workers("A", "B", kinds=list(t.tasks))
    target = {"worker": {"namespace": "default", "task_queue": t.id()}}
    await t.call("CreateNexusEndpoint", spec={"name": t.name, "target": target})
    activity = {"activity_type": {"name": "Raw"}, "task_queue": {"name": t.id()}, "start_to_close_timeout": LONG}
    await t.call("StartActivityExecution", activity_id=t.id(), **activity)
    await t.route("Current", "B")
    await t.take("standalone activity", "Activity")
    await t.start(versioning_override=t.pin("A"))
    await t.step("caller", PINNED, command("schedule_nexus_operation", endpoint=t.name, service="s", operation="o"))
    await t.take("Nexus task", "Nexus")


@scenario
async def commands(t):
    name, of = f"--name {t.name}", f"--deployment-name {t.name}"
    await t.cli("unknown", f"describe {name}")
    await t.cli("create", f"create {name}")
    await t.cli("delete an empty one", f"delete {name}")
    await t.add_workers("A", "B", kinds=["Workflow"])
    for label, arguments in {
        "unknown version": f"set-current-version {of} --build-id Z --yes",
        "current": f"set-current-version {of} --build-id A --yes",
        "ramp": f"set-ramping-version {of} --build-id B --percentage 12.5 --yes",
        "metadata": f"update-version-metadata {of} --build-id B --metadata a=1 --metadata b=2",
        "remove metadata": f"update-version-metadata {of} --build-id B --remove-entries a",
        "describe a version": f"describe-version {of} --build-id B",
        "end the ramp": f"set-ramping-version {of} --unversioned --delete --yes",
        "manager": f"manager-identity set {of} --self --yes",
        "describe": f"describe {name}",
        "list": "list",
        "no manager": f"manager-identity unset {of} --yes",
        "delete the current version": f"delete-version {of} --build-id A",
        "delete a draining version": f"delete-version {of} --build-id B",
        "delete a polling version": f"delete-version {of} --build-id B --skip-drainage",
        "no pollers": f"set-current-version {of} --build-id N --allow-no-pollers --yes",
        "unversioned": f"set-current-version {of} --unversioned --yes",
        "delete a version": f"delete-version {of} --build-id N --skip-drainage",
        "deleted version": f"describe-version {of} --build-id N",
        "delete": f"delete {name}",
    }.items():
        await t.cli(label, arguments)
        if label in ("current", "ramp", "end the ramp"):
            await t.deployment()


async def program():
    channels = open_channels()
    return await run_scenarios(lambda name: VersionObserver(name, channels), concurrency=6)


if __name__ == "__main__":
    main(program)
