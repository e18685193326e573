"""The scenarios of `fields.py` for the server, namespaces, queues, deployments, schedules and batch operations."""

import asyncio

from temporalio.bridge.proto.health.v1 import HealthCheckRequest, HealthCheckResponse

from fields_support import VALUE, in_each_style
from observe import scenario
from raw import LONG, SECOND, complete

DAY = 86400 * SECOND


@scenario
async def server(t):
    for method in ("GetSystemInfo", "GetClusterInfo", "GetSearchAttributes", "ListSearchAttributes"):
        await t.call(method)
    request = HealthCheckRequest(service="temporal.api.workflowservice.v1.WorkflowService")
    response = await t.channels[0].unary_unary("/grpc.health.v1.Health/Check")(request.SerializeToString())
    t.note_response("Check", HealthCheckResponse.FromString(response))


@scenario
async def namespaces(t):
    own = {"namespace": t.name}
    await t.call("RegisterNamespace", **own, workflow_execution_retention_period=DAY)
    await t.call("DescribeNamespace", **own)
    await t.until(bool, "ListWorkflowExecutions", **own)
    await t.call("UpdateNamespace", **own, update_info={"description": "test", "owner_email": "ada", "data": {"a": "b"}})
    await t.call("AddSearchAttributes", **own, search_attributes={"Size": "INDEXED_VALUE_TYPE_INT"})
    page = await t.unobserved.call("ListNamespaces")
    page.namespaces.sort(key=lambda it: it.namespace_info.name != t.name)
    del page.namespaces[1:]
    t.note_response("ListNamespaces", page)
    await t.call("RemoveSearchAttributes", **own, search_attributes=["Size"])
    for objects in ("Schedules", "BatchOperations", "WorkerDeployments", "Workers", "ActivityExecutions", "NexusOperationExecutions"):
        await t.call(f"List{objects}", **own)
    await t.call("DeleteNamespace", **own)


@scenario
async def endpoints(t):
    spec = {"name": t.name, "target": {"worker": {"namespace": "default", "task_queue": t.id()}}}
    own = {"id": (await t.call("CreateNexusEndpoint", spec=spec)).endpoint.id}
    await t.call("GetNexusEndpoint", **own)
    await t.call("UpdateNexusEndpoint", **own, version=1, spec=spec | {"description": VALUE})
    await t.call("ListNexusEndpoints", name=t.name)
    await t.call("DeleteNexusEndpoint", **own, version=2)


def empty_poll(t, kind, queue):
    return t.until(bool, f"Poll{kind}TaskQueue", task_queue={"name": queue}, deadline_s=4)


@scenario
async def queues(t):
    queue = {"task_queue": {"name": t.id()}}

    async def describe():
        await t.call("DescribeTaskQueue", **queue)
        await t.call("DescribeTaskQueue", **queue, task_queue_type=2, report_stats=True, report_config=True, include_task_queue_status=True)

    await describe()
    await asyncio.gather(*(empty_poll(t, kind, t.id()) for kind in ("Workflow", "Activity", "Nexus")))
    for limit in ({"rate_limit": {"requests_per_second": 5}, "reason": "test"}, {}):
        await t.call("UpdateTaskQueueConfig", task_queue=t.id(), task_queue_type=2, update_queue_rate_limit=limit)
        await describe()
    await t.call("ListTaskQueuePartitions", **queue)
    # Temporal caches these descriptions, so each has its own queue.
    for report in ("report_stats", "report_pollers", "report_task_reachability"):
        await empty_poll(t, "Activity", report)
        await t.call("DescribeTaskQueue", task_queue={"name": report}, api_mode="DESCRIBE_TASK_QUEUE_MODE_ENHANCED", **{report: True})


@scenario
async def workers(t):
    for key, fields in {"bare": {}, "full": {"host_info": {"host_name": "host"}, "start_time": {"seconds": 1}}}.items():
        await t.call("RecordWorkerHeartbeat", worker_heartbeat=[{"worker_instance_key": key, "status": 1, **fields}])
        await t.call("DescribeWorker", worker_instance_key=key)
        for verb in ("List", "Count"):
            await t.call(f"{verb}Workers", query=f"WorkerInstanceKey = '{key}'")
    await t.call("ShutdownWorker", sticky_task_queue="sticky")


@scenario
async def deployments(t):
    own = {"deployment_name": t.name}
    first, second = ({**own, "build_id": build} for build in "AB")
    worker = {"deployment_options": {**first, "worker_versioning_mode": "WORKER_VERSIONING_MODE_VERSIONED"}}

    async def change(method, *versions, **fields):
        await t.call(method, **fields)
        described = await t.until(lambda it: it.worker_deployment_info.routing_config_update_state == 2, "DescribeWorkerDeployment", **own)
        routing = described.worker_deployment_info.routing_config
        for version in versions:
            await t.call("DescribeWorkerDeploymentVersion", deployment_version=version, report_task_queue_stats=True)
        if method.startswith("Set"):
            await t.until(lambda page: [it.routing_config for it in page.worker_deployments] == [routing], "ListWorkerDeployments")

    await change("CreateWorkerDeployment", **own)
    await t.until(lambda page: page.worker_deployments, "ListWorkerDeployments")
    polls = [asyncio.create_task(t.poll(kind=kind, **worker)) for kind in ("Workflow", "Activity")]
    await t.until(lambda it: len(it.version_task_queues) == 2, "DescribeWorkerDeploymentVersion", deployment_version=first)
    await change("CreateWorkerDeploymentVersion", second, deployment_version=second)
    await change("SetWorkerDeploymentRampingVersion", first, **first, percentage=10)
    await change("SetWorkerDeploymentCurrentVersion", first, **first)
    await change("UpdateWorkerDeploymentVersionMetadata", first, deployment_version=first, upsert_entries={"a": VALUE})
    await change("UpdateWorkerDeploymentVersionMetadata", first, deployment_version=first, remove_entries=["a"])
    await t.call("DescribeTaskQueue", task_queue={"name": t.id()})
    await t.start()
    task = await polls[0]
    await t.describe()
    await t.respond(task, t.activity(), **worker, versioning_behavior="VERSIONING_BEHAVIOR_PINNED")
    task = await polls[1]
    pinned = {"versioning_override": {"pinned": {"behavior": "PINNED_OVERRIDE_BEHAVIOR_PINNED", "version": first}}}
    for options in (pinned, {}):
        fields = {"workflow_execution_options": options, "update_mask": {"paths": ["versioning_override"]}}
        await t.call("UpdateWorkflowExecutionOptions", workflow_execution=t.execution(), **fields)
        await t.describe()
    await t.call("RespondActivityTaskCompleted", task_token=task.task_token, **worker)
    await t.respond(await t.poll(**worker), complete(), **worker, versioning_behavior="VERSIONING_BEHAVIOR_PINNED")
    await t.inspect()
    await change("SetWorkerDeploymentCurrentVersion", **own)
    await t.until(lambda it: it.worker_deployment_version_info.drainage_info.status, "DescribeWorkerDeploymentVersion", deployment_version=first)
    await change("SetWorkerDeploymentManager", **own, manager_identity="test")
    await change("DeleteWorkerDeploymentVersion", deployment_version=second)
    await t.call("CreateWorkerDeployment", deployment_name="unused")
    await t.call("DeleteWorkerDeployment", deployment_name="unused")


@in_each_style
async def schedules(t):
    own, query = {"schedule_id": t.id()}, f"ScheduleId = '{t.id()}'"
    schedule = {"action": {"start_workflow": t.start_fields("main")}, **t.optional("spec policies state")}

    async def inspect(is_ready):
        await t.until(lambda page: page.schedules and is_ready(page.schedules[0].info), "ListSchedules", query=query)
        await t.call("DescribeSchedule", **own)

    await t.call("CreateSchedule", **own, schedule=schedule, **t.optional("memo search_attributes"))
    await inspect(lambda info: info.HasField("workflow_type"))
    await t.call("PatchSchedule", **own, patch={"trigger_immediately": {}})
    await t.poll()
    await inspect(lambda info: info.recent_actions)
    spec = {"interval": [{"interval": 36500 * DAY}], "cron_string": ["0 0 1 1 * 2090", "@every 876000h"], "jitter": LONG}
    await t.call("UpdateSchedule", **own, schedule=schedule | {"spec": spec, "state": {"paused": True, "notes": "test"}})
    await inspect(lambda info: info.paused)
    await t.call("ListScheduleMatchingTimes", **own, start_time={"seconds": 1}, end_time={"seconds": 4 * 10**9})
    await t.call("CountSchedules", query=query)
    await t.call("DeleteSchedule", **own)


@scenario
async def batch_operations(t):
    own, signal = {"job_id": t.id("job")}, {"reason": "test", "signal_operation": {"signal": "signal", "identity": "test"}}
    await t.start()
    await t.inspect()
    await t.call("StartBatchOperation", **own, **signal, visibility_query=f"WorkflowId = '{t.id()}'")
    await t.until(lambda it: it.state == 2, "DescribeBatchOperation", **own)
    await t.until(lambda page: [it.state for it in page.operation_info] == [2], "ListBatchOperations")
    await t.events()
    own = {"job_id": t.id("slow")}
    await t.call("StartBatchOperation", **own, **signal, executions=[t.execution(str(n)) for n in range(100)], max_operations_per_second=0.1)
    await t.call("StopBatchOperation", **own, reason="test")
