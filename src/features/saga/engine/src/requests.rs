//! Validates the requests about sagas, and passes them to a reader or to the engine of their shard.

use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::oneshot;
use tokio::time::{Duration, Instant};

use crate::engine::{SagaEngine, check_worker};
use crate::engines::SagaEngines;
use crate::schedule_guard::ScheduleGuard;
use crate::start::Starter;
use crate::transactions;
use crate::tuning::FINAL_READ_TIMEOUT;
use kvorum_memory::CallMemory;
use kvorum_platform::task;
use kvorum_protocol::convert::failure_from_proto;
use kvorum_protocol::v1;
use kvorum_protocol::v1::saga_reply::What as Reply;
use kvorum_protocol::v1::saga_request::What;
use kvorum_protocol::v1::saga_task_report::What as End;
use kvorum_saga_core::limits;
use kvorum_saga_core::{
    ParentSaga, SagaEvent, SagaOutcome, Signal, TaskToken, check_id, check_name,
    check_not_reserved, check_payload,
};
use kvorum_types::{Error, ReadAt, Result, Timestamp};

/// The maximum length of the reason in a control request, in characters. Longer reasons are truncated.
const MAX_REASON: usize = 1_000;

/// Serves a request about sagas.
///
/// `shard_key` is a key in the shard that the request is for.
///
/// # Errors
///
/// `Moved` if this node has no replica of that shard, or if the request needs the leader and this node is not
/// the leader. Other errors depend on the request.
pub async fn serve(
    engines: &SagaEngines,
    shard_key: Bytes,
    what: What,
    deadline: Instant,
) -> Result<v1::SagaReply> {
    let reader = || engines.reader(deadline);
    let reply = match what {
        What::Get(get) => Reply::View(
            reader()?
                .view(valid_id(&get.id)?, get.with_payloads, ReadAt::Latest)
                .await?,
        ),
        What::History(page) => {
            Reply::History(reader()?.history(valid_id(&page.id)?, page.from).await?)
        }
        What::List(page) => Reply::Page(reader()?.list(&shard_key, page).await?),
        What::Schedules(_) => Reply::Schedules(reader()?.schedules(&shard_key).await?),
        What::CheckLease(lease) => {
            let at = Timestamp(lease.at_ts);
            transactions::check_lease(engines, &lease.token, lease.output_bytes, at, deadline)
                .await?;
            Reply::Update(v1::SagaUpdateReply::default())
        }
        What::CheckId(free) => {
            let id = free.start.map(|start| start.id).unwrap_or_default();
            transactions::check_free(engines.rows(), &id, Timestamp(free.at_ts), deadline).await?;
            Reply::Update(v1::SagaUpdateReply::default())
        }
        What::Wait(wait) => Reply::View(wait_and_read(engines, &shard_key, &wait, deadline).await?),
        What::Poll(poll) => {
            check_name("the queue", &poll.queue)?;
            Reply::Tasks(
                engines
                    .host
                    .engine_for(&shard_key)?
                    .poll_tasks(&poll, deadline)
                    .await?,
            )
        }
        what => {
            let engine = engines.host.engine_for(&shard_key)?;
            run_detached(engine, ScheduleGuard::new(shard_key), what, deadline).await?
        }
    };
    Ok(v1::SagaReply { what: Some(reply) })
}

/// Returns a saga once it has ended, or when the waiting time is over.
async fn wait_and_read(
    engines: &SagaEngines,
    shard_key: &[u8],
    wait: &v1::SagaWait,
    deadline: Instant,
) -> Result<v1::SagaView> {
    let engine = engines.host.engine_for(shard_key)?;
    engine.check_in_shard(&wait.id)?;

    // Stop waiting early enough to read the state before the deadline.
    let now = Instant::now();
    let remaining = deadline.saturating_duration_since(now);
    let read_time = (remaining / 10).min(FINAL_READ_TIMEOUT);
    let until = now + Duration::from_millis(wait.wait_ms).min(remaining - read_time);
    let read_at = engine.wait_for_end(valid_id(&wait.id)?, until).await?;

    // The end of one saga can wake thousands of requests.
    let call = CallMemory::current();
    let timeout = deadline.saturating_duration_since(Instant::now());
    let _memory = call
        .reserve_for_read(limits::MAX_SAGA_BYTES, timeout)
        .await?;
    engines
        .reader(deadline)?
        .view(&wait.id, true, read_at)
        .await
}

/// Runs a request in a separate Tokio task, so that it completes even if the caller disconnects. Otherwise, workers might
/// not receive the saga tasks that the request dispatches to them. The request's memory stays reserved until then.
async fn run_detached(
    engine: Arc<SagaEngine>,
    guard: ScheduleGuard,
    what: What,
    deadline: Instant,
) -> Result<Reply> {
    let (sender, receiver) = oneshot::channel();
    task::spawn(kvorum_memory::inherit(async move {
        let reply = run_request(&engine, &guard, what, deadline).await;

        // If the caller has gone, the task that the reply contains must become ready again.
        if let Err(unsent) = sender.send(reply)
            && let Ok(Reply::Update(update)) = unsent
            && let Some(task) = update.next_task
        {
            engine.driver.return_task(task);
        }
    }));
    match tokio::time::timeout_at(deadline, receiver).await {
        Ok(Ok(reply)) => reply,
        _ => Err(Error::undetermined(
            "the saga engine has not replied in time; the request may still take effect",
        )),
    }
}

/// Serves a request that changes a saga or a schedule.
async fn run_request(
    engine: &SagaEngine,
    guard: &ScheduleGuard,
    what: What,
    deadline: Instant,
) -> Result<Reply> {
    match what {
        What::Start(start) => {
            check_not_reserved(&start.id)?;
            engine
                .start(&start, Starter::Client)
                .await
                .map(Reply::Started)
        }
        // A schedule starts this saga, so its id may be a reserved one.
        What::StartRun(start) => engine
            .start(&start, Starter::Schedule)
            .await
            .map(Reply::Started),
        What::StartChild(child) => child_request(engine, child, deadline).await,
        What::PutSchedule(schedule) => engine
            .put_schedule(schedule, guard, deadline)
            .await
            .map(Reply::Schedules),
        What::DropSchedule(name) => engine
            .drop_schedule(&name, guard, deadline)
            .await
            .map(Reply::Schedules),
        What::TriggerSchedule(trigger) => {
            let request = parse_request_id("request_id", &trigger.request_id)?;
            engine
                .trigger_schedule(&trigger.name, request, guard, deadline)
                .await
                .map(Reply::Schedules)
        }
        what => event_request(engine, what, deadline).await,
    }
}

/// Converts a request to an event of an existing saga, and applies it.
async fn event_request(engine: &SagaEngine, what: What, deadline: Instant) -> Result<Reply> {
    // A worker that reports on a task can ask for its next task in the same request.
    let mut next_poll = None;
    let (saga_id, event) = match what {
        What::Report(mut report) => {
            next_poll = report.next.take();
            if let Some(poll) = &next_poll {
                check_name("the queue", &poll.queue)?;
                check_worker(&poll.worker)?;
            }
            event_from_task_end(report)?
        }
        What::Signal(signal) => event_from_signal(signal)?,
        What::Control(control) => {
            let event = event_from_control(engine, &control, deadline).await?;
            (control.id.clone(), event)
        }
        What::ChildClosed(closed) => {
            let (parent_id, token) = TaskToken::from_text(&closed.token)?;
            let outcome = SagaOutcome::from_name(&closed.outcome).ok_or_else(|| {
                Error::invalid(format!("unknown saga outcome {:?}", closed.outcome))
            })?;
            let event = SagaEvent::ChildClosed {
                token,
                created_ms: closed.parent_created_unix_ms,
                outcome,
                output: closed.output,
            };
            (parent_id, event)
        }
        _ => {
            return Err(Error::corrupt(
                "this saga request is not served by an engine",
            ));
        }
    };
    engine
        .apply_report(&saga_id, event, next_poll)
        .await
        .map(Reply::Update)
}

/// Starts, cancels or terminates a child saga on behalf of its parent.
async fn child_request(
    engine: &SagaEngine,
    child: v1::SagaChildStart,
    deadline: Instant,
) -> Result<Reply> {
    let start = child
        .start
        .ok_or_else(|| Error::invalid("the request for a child saga has no `start`"))?;
    let reason = format!(
        "its parent saga {} has ended or is compensating",
        child.parent
    );
    let (_, token) = TaskToken::from_text(&child.token)?;
    let parent = ParentSaga {
        id: child.parent,
        created_ms: child.parent_created_unix_ms,
        token,
    };
    let event = match child.end.as_str() {
        "" => {
            let key_prefix = child.key_prefix;
            let starter = Starter::Parent { parent, key_prefix };
            return engine.start(&start, starter).await.map(Reply::Started);
        }
        "cancel" => SagaEvent::Cancel { reason },
        "terminate" => SagaEvent::Terminate { reason },
        other => {
            return Err(Error::invalid(format!(
                "unknown `end` {other:?} for a child saga; expected cancel, terminate, or nothing to start it"
            )));
        }
    };

    // Only the parent that has started the child may end it.
    let (_, state) = engine
        .reader(deadline)
        .state(&start.id, ReadAt::Latest)
        .await?;
    if state.parent.as_ref() != Some(&parent) {
        return Err(Error::invalid(format!(
            "saga {:?} is not a child of saga {:?}",
            start.id, parent.id
        )));
    }
    engine
        .apply_event(&start.id, event)
        .await
        .map(Reply::Update)
}

fn valid_id(id: &str) -> Result<&str> {
    check_id(id).map(|()| id)
}

fn event_from_task_end(end: v1::SagaTaskReport) -> Result<(String, SagaEvent)> {
    let (id, token) = TaskToken::from_text(&end.token)?;
    let event = match end.what {
        Some(End::Output(output)) => SagaEvent::Complete {
            token,
            output,
            is_committed: false,
        },
        Some(End::Failure(failure)) => SagaEvent::Fail {
            token,
            failure: failure_from_proto(failure),
        },
        Some(End::Heartbeat(_)) => SagaEvent::Heartbeat { token },
        None => {
            return Err(Error::invalid(
                "the request doesn't say how the task ended: set one of output, failure, heartbeat",
            ));
        }
    };
    Ok((id, event))
}

fn event_from_signal(signal: v1::SagaSignal) -> Result<(String, SagaEvent)> {
    check_id(&signal.id)?;
    check_name("the signal", &signal.name)?;
    check_payload("the signal", signal.payload.len())?;
    let id = parse_request_id("signal_id", &signal.signal_id)?;
    // Copy the payload, because it shares its buffer with the whole request, and the signal may wait for a long time.
    let payload = Bytes::copy_from_slice(&signal.payload);
    Ok((
        signal.id,
        SagaEvent::Signal(Signal {
            id,
            name: signal.name,
            payload,
        }),
    ))
}

/// Converts a request id to a number. Returns a random number if `id` is empty. Error messages contain
/// `field`, the name of the field.
fn parse_request_id(field: &str, id: &[u8]) -> Result<u128> {
    if id.is_empty() {
        return Ok(kvorum_platform::random());
    }
    let bytes = id.try_into();
    bytes.map(u128::from_be_bytes).map_err(|_| {
        Error::invalid(format!(
            "{field} has {} bytes; use 16 random bytes, or leave it empty",
            id.len()
        ))
    })
}

async fn event_from_control(
    engine: &SagaEngine,
    control: &v1::SagaControl,
    deadline: Instant,
) -> Result<SagaEvent> {
    check_id(&control.id)?;
    let reason = || control.reason.chars().take(MAX_REASON).collect::<String>();
    let reader = engine.reader(deadline);
    let step = || reader.step_of(&control.id, &control.step);
    let request = parse_request_id("request_id", &control.request_id)?;
    let event = match control.action.as_str() {
        "cancel" => SagaEvent::Cancel { reason: reason() },
        "terminate" => SagaEvent::Terminate { reason: reason() },
        "pause" => SagaEvent::Pause { reason: reason() },
        "resume" => SagaEvent::Resume,
        "retry" if control.step.is_empty() => SagaEvent::Retry { step: None },
        "retry" => SagaEvent::Retry {
            step: Some(step().await?),
        },
        "resolve" => SagaEvent::Resolve {
            step: step().await?,
            is_done: control.is_done,
        },
        "reset" => SagaEvent::Reset {
            step: step().await?,
        },
        other => {
            return Err(Error::invalid(format!(
                "unknown saga action {other:?}; expected one of: cancel, terminate, pause, resume, retry, \
                 resolve, reset"
            )));
        }
    };
    Ok(SagaEvent::Once {
        request_id: request,
        event: Box::new(event),
    })
}
