//! The public saga service, for callers in any language. Requests are handled by the node's internal client,
//! which sends them to the right nodes.

use futures::{Stream, StreamExt};

use kvorum_gateway::{
    CallRoute, GrpcMethod, GrpcService, ServiceCall, default_to_header_id, refuse_request_id,
    required,
};
use kvorum_protocol::v1;
use kvorum_protocol::v1::saga_catalogue_request::What as Catalogue;
use kvorum_protocol::v1::saga_task_report::What as End;
use kvorum_types::{Error, Result};

/// The maximum number of sagas in a list of the newest sagas. It is limited because the node collects this
/// list in memory.
const MAX_NEWEST: u64 = 10_000;

pub fn methods() -> Vec<GrpcMethod> {
    let service = || GrpcService::new("kvorum.v1.Saga", CallRoute::DATA, ());
    [catalogue, sagas, schedules, tasks]
        .into_iter()
        .flat_map(|add| add(service()).finish())
        .collect()
}

fn catalogue(service: GrpcService<()>) -> GrpcService<()> {
    service
        .unary(
            "Define",
            |call, request: v1::DefineSagaRequest| async move {
                call.client_for(request.header)
                    .await?
                    .connection()
                    .define_saga_json(&request.json)
                    .await
            },
        )
        .unary(
            "ListDefinitions",
            |call, request: v1::ListSagaDefinitionsRequest| async move {
                let client = call.client_for(request.header).await?;
                client
                    .connection()
                    .saga_catalogue_request(Catalogue::Find(request.name))
                    .await
            },
        )
        .unary(
            "SetQueue",
            |call, request: v1::SetSagaQueueRequest| async move {
                refuse_request_id(
                    request.header.as_ref(),
                    "call `ListQueues` before you repeat the request",
                )?;
                let queue = required(request.queue, "queue")?;
                let client = call.client_for(request.header).await?;
                client
                    .connection()
                    .set_saga_queue(&queue.name, queue.rate_per_s)
                    .await?;
                Ok(queue)
            },
        )
        .unary(
            "ListQueues",
            |call, request: v1::ListSagaQueuesRequest| async move {
                let client = call.client_for(request.header).await?;
                client
                    .connection()
                    .saga_catalogue_request(Catalogue::Queues(true))
                    .await
            },
        )
}

fn sagas(service: GrpcService<()>) -> GrpcService<()> {
    service
        .unary("Start", |call, request: v1::StartSagaRequest| async move {
            let client = call.client_for(request.header).await?;
            client
                .connection()
                .start_saga(required(request.start, "start")?)
                .await
        })
        .unary("Get", |call, request: v1::GetSagaRequest| async move {
            let client = call.client_for(request.header).await?;
            client
                .connection()
                .saga_with(&request.id, request.with_payloads)
                .await
        })
        .stream("History", history)
        .stream("List", list)
        .unary(
            "Signal",
            |call, request: v1::SignalSagaRequest| async move {
                let mut signal = required(request.signal, "signal")?;
                default_to_header_id(&mut signal.signal_id, request.header.as_ref())?;
                call.client_for(request.header)
                    .await?
                    .connection()
                    .send_signal(signal)
                    .await
            },
        )
        .unary(
            "Control",
            |call, request: v1::ControlSagaRequest| async move {
                let mut control = required(request.control, "control")?;
                default_to_header_id(&mut control.request_id, request.header.as_ref())?;
                call.client_for(request.header)
                    .await?
                    .connection()
                    .send_control(control)
                    .await
            },
        )
        .route(CallRoute::WAITING)
        .unary("Wait", |call, request: v1::WaitSagaRequest| async move {
            call.client_for(request.header)
                .await?
                .connection()
                .wait_for_saga(&request.id)
                .await
        })
}

fn schedules(service: GrpcService<()>) -> GrpcService<()> {
    service
        .unary(
            "PutSchedule",
            |call, request: v1::PutSagaScheduleRequest| async move {
                refuse_request_id(
                    request.header.as_ref(),
                    "call `ListSchedules` before you repeat the request",
                )?;
                let schedule = required(request.schedule, "schedule")?;
                call.client_for(request.header)
                    .await?
                    .connection()
                    .put_saga_schedule(schedule)
                    .await
            },
        )
        .stream(
            "ListSchedules",
            |call, request: v1::ListSagaSchedulesRequest| async move {
                let schedules = call
                    .client_for(request.header)
                    .await?
                    .connection()
                    .saga_schedules()
                    .await?;
                Ok(futures::stream::iter(schedules).map(Ok))
            },
        )
        .unary(
            "DropSchedule",
            |call, request: v1::NamedSagaScheduleRequest| async move {
                refuse_request_id(
                    request.header.as_ref(),
                    "call `ListSchedules` before you repeat the request",
                )?;
                let existed = call
                    .client_for(request.header)
                    .await?
                    .connection()
                    .drop_saga_schedule(&request.name)
                    .await?;
                Ok(v1::SagaSchedules {
                    existed,
                    ..v1::SagaSchedules::default()
                })
            },
        )
        .unary(
            "TriggerSchedule",
            |call, request: v1::TriggerSagaScheduleRequest| async move {
                let mut trigger = required(request.trigger, "trigger")?;
                default_to_header_id(&mut trigger.request_id, request.header.as_ref())?;
                call.client_for(request.header)
                    .await?
                    .connection()
                    .trigger_schedule(trigger)
                    .await?;
                Ok(v1::SagaSchedules {
                    existed: true,
                    ..v1::SagaSchedules::default()
                })
            },
        )
}

fn tasks(service: GrpcService<()>) -> GrpcService<()> {
    service
        .unary(
            "CompleteTask",
            |call, request: v1::CompleteSagaTaskRequest| async move {
                let output = End::Output(request.output);
                call.client_for(request.header)
                    .await?
                    .connection()
                    .report_saga_task(&request.token, output)
                    .await
            },
        )
        .unary(
            "FailTask",
            |call, request: v1::FailSagaTaskRequest| async move {
                let failure = End::Failure(request.failure.unwrap_or_default());
                let client = call.client_for(request.header).await?;
                client
                    .connection()
                    .report_saga_task(&request.token, failure)
                    .await
            },
        )
        .unary(
            "HeartbeatTask",
            |call, request: v1::HeartbeatSagaTaskRequest| async move {
                let client = call.client_for(request.header).await?;
                client
                    .connection()
                    .report_saga_task(&request.token, End::Heartbeat(true))
                    .await
            },
        )
        .route(CallRoute::WAITING)
        .unary(
            "PollTasks",
            |call, request: v1::PollSagaTasksRequest| async move {
                let client = call.client_for(request.header).await?;
                let max = request.max as usize;
                let tasks = client
                    .connection()
                    .poll_saga_tasks(&request.queue, &request.worker, max)
                    .await?;
                Ok(v1::SagaTasks {
                    has_tasks: !tasks.is_empty(),
                    tasks,
                })
            },
        )
}

async fn history(
    call: ServiceCall,
    request: v1::SagaHistoryRequest,
) -> Result<impl Stream<Item = Result<v1::SagaHistoryEntry>>> {
    let client = call.client_for(request.header).await?;
    Ok(async_stream::try_stream! {
        let mut next_from = Some(0);
        while let Some(from) = next_from {
            let (page, next) = client.connection().saga_history(&request.id, from).await?;
            for entry in page {
                yield entry;
            }
            next_from = next;
        }
    })
}

async fn list(
    call: ServiceCall,
    request: v1::ListSagasRequest,
) -> Result<impl Stream<Item = Result<v1::SagaView>>> {
    let mut list = call
        .client_for(request.header)
        .await?
        .connection()
        .sagas(request.filter.unwrap_or_default());
    match request.limit {
        0 => Ok(StreamExt::boxed(async_stream::try_stream! {
            while let Some(saga) = list.next().await? {
                yield saga;
            }
        })),
        limit @ 1..=MAX_NEWEST => Ok(futures::stream::iter(list.newest(limit as usize).await?)
            .map(Ok)
            .boxed()),
        limit => Err(Error::invalid(format!(
            "the limit is {limit}; it must be at most {MAX_NEWEST} for the newest sagas, or 0 for all sagas"
        ))),
    }
}
