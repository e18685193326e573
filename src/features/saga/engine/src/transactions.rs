//! Users' transactions that start sagas, or that are steps of sagas.
//!
//! The user's transaction also writes the rows of these sagas, so the user's data and the saga rows are
//! committed atomically. For a step, the transaction also reads the row of the step's lease. That row is
//! deleted when the lease ends, so a late commit fails with a conflict.
//!
//! ```text
//! user's transaction     reads:  lease of "trip-17", step 3
//!                        writes: "ledger/trips", committed-step record of "trip-17", step 3
//!                                                     |
//!                                                     v
//! saga engine            is notified of the record, marks step 3 as done, deletes the record
//! ```

use bytes::Bytes;
use tokio::time::Instant;

use crate::cached::{SAGA_ROWS, ready_tasks, timer};
use crate::engines::SagaEngines;
use crate::start::{check_start, start_options};
use kvorum_client::Client;
use kvorum_member::internal_rows::InternalRows;
use kvorum_process_driver::IndexEntries;
use kvorum_protocol::convert::failure_to_proto;
use kvorum_protocol::v1;
use kvorum_protocol::v1::saga_request::What;
use kvorum_protocol::v1::saga_task_report::What as End;
use kvorum_requests::CommitBuilder;
use kvorum_saga_core::limits;
use kvorum_saga_core::{
    CommittedStep, Definition, Failure, SagaState, StepKind, TaskKind, TaskToken, check_id,
    check_not_reserved, check_payload, closed_key, committed_start_key, committed_step_key,
    lease_key, open_key, start, start_writes,
};
use kvorum_types::bugs;
use kvorum_types::codec;
use kvorum_types::{Error, ErrorKind, ReadAt, Result, Timestamp, TxnPart, TxnWrite};

/// Adds reads and writes to a transaction, so that it also starts its sagas and completes its saga step.
///
/// # Errors
///
/// `Invalid` if a saga can't be started with the given options, if its id is in use, or if the output of the
/// completed step is too large. `Denied` if the worker's attempt is no longer valid. Errors from reads are
/// passed on.
pub async fn add_to_commit(
    client: &Client,
    engines: &SagaEngines,
    builder: &mut CommitBuilder,
) -> Result<()> {
    let start_ts = builder.commit.id.seen_ts;
    let part = &mut builder.commit.part;
    engines.host.clock.observe(start_ts);
    for request in &std::mem::take(&mut builder.operations.starts) {
        add_start(client, engines, request, start_ts, part).await?;
    }

    let Some(step) = builder.operations.step.take() else {
        return Ok(());
    };
    let token = step.token.clone();
    let added = add_step(client, step, start_ts, part).await;
    if let Err(error) = &added
        && error.kind == ErrorKind::Invalid
    {
        // The output was rejected. Unless the attempt fails, the step is attempted again, with the same result.
        let failure = failure_to_proto(Failure::invalid_result(&error.message).did_nothing());
        if let Err(error) = client
            .connection()
            .report_saga_task(&token, End::Failure(failure))
            .await
        {
            tracing::debug!(%error, "can't mark a step as failed after its output was rejected");
        }
    }
    added
}

/// Adds the rows of a new saga to a user's transaction, and checks that its id is free.
async fn add_start(
    client: &Client,
    engines: &SagaEngines,
    request: &v1::SagaStart,
    start_ts: Timestamp,
    part: &mut TxnPart,
) -> Result<()> {
    check_start(request)?;
    check_not_reserved(&request.id)?;
    let definition = engines
        .definitions
        .get_for_start(client, &request.name, request.version)
        .await?;
    let id = request.id.as_str();

    // Use `start_ts` as the time, so that a retried commit writes exactly the same rows (rule R8).
    let created_ms = start_ts.unix_ms();
    let options = start_options(request, &crate::start::Starter::Client, created_ms);
    let (state, change) = start(&definition, options, created_ms);
    let input = request.input.clone();
    part.writes
        .extend(start_writes(id, &definition, &state, &change, input));

    // The driver doesn't commit this start, so also write the rows of the timer and the ready tasks.
    let index_entries =
        IndexEntries::new(timer(&state, &definition), ready_tasks(&state, &definition));
    SAGA_ROWS.write_index_entries(
        &open_key(id),
        &IndexEntries::default(),
        &index_entries,
        &mut part.writes,
    );
    part.writes
        .push(TxnWrite::put(committed_start_key(id), Default::default()));

    // With these reads, the commit fails if a saga with this id appears after `start_ts`. They don't detect one that
    // already existed then, so ask its shard.
    part.reads.extend([open_key(id), closed_key(id)]);
    let check = v1::SagaIdCheck {
        start: Some(request.clone()),
        at_ts: start_ts.0,
    };
    client
        .connection()
        .saga_request(id, What::CheckId(check))
        .await?;
    Ok(())
}

/// Adds two operations to a user's transaction: a write of the committed-step record, and a read of the
/// step's lease.
async fn add_step(
    client: &Client,
    step: v1::SagaStepDone,
    start_ts: Timestamp,
    part: &mut TxnPart,
) -> Result<()> {
    let (id, token) = TaskToken::from_text(&step.token)?;
    let output = match check_payload("the step's output", step.output.len()) {
        Ok(()) => step.output,
        // Drop the output of a compensation if it is too large. It is not stored anyway.
        Err(_) if token.task.kind == TaskKind::Compensation => Bytes::new(),
        Err(error) => return Err(error),
    };
    if !bugs::on(crate::injected_bugs::TXN_WITHOUT_LEASE) {
        let held = v1::SagaLeaseCheck {
            token: step.token,
            at_ts: start_ts.0,
            output_bytes: output.len() as u64,
        };
        client
            .connection()
            .saga_request(&id, What::CheckLease(held))
            .await?;
        part.reads.push(lease_key(&id, token.task));
    }
    let done = CommittedStep { token, output };
    part.writes.push(TxnWrite::put(
        committed_step_key(&id, token.task),
        codec::encode(&done).into(),
    ));
    Ok(())
}

/// Checks that no saga with this id existed at the timestamp `at`.
///
/// # Errors
///
/// `Invalid` if a saga with this id existed. Errors from reads are passed on.
pub async fn check_free(
    rows: &InternalRows,
    id: &str,
    at: Timestamp,
    deadline: Instant,
) -> Result<()> {
    check_id(id)?;
    let (_, found) = rows
        .read(
            &[open_key(id), closed_key(id)],
            ReadAt::Snapshot(at),
            deadline,
        )
        .await?;
    match found.into_iter().flatten().next() {
        None => Ok(()),
        Some(_) => Err(Error::invalid(format!(
            "saga id {id:?} is already in use, and nothing was committed; use another id, or check whether \
             this saga is the one that you want to start"
        ))),
    }
}

/// Checks that a worker held a step's lease at a timestamp, and that the step's output isn't too large.
///
/// # Errors
///
/// `Denied` if the worker didn't hold the lease. `Invalid` if the output is too large. Errors from reads are
/// passed on.
pub async fn check_lease(
    engines: &SagaEngines,
    token: &str,
    output_bytes: u64,
    at: Timestamp,
    deadline: Instant,
) -> Result<()> {
    let rows = engines.rows();
    let (id, token) = TaskToken::from_text(token)?;
    let mut keys = vec![lease_key(&id, token.task)];
    // Also read the state of the saga, to check that the output of an action fits into it. The output of a
    // compensation is not stored.
    if output_bytes > 0 && token.task.kind == TaskKind::Action {
        keys.push(open_key(&id));
    }
    let (_, records) = rows.read(&keys, ReadAt::Snapshot(at), deadline).await?;
    let mut records = records.into_iter();
    let lease_row = records.next().flatten();
    let state_row = records.next().flatten();

    let Some(lease_row) = lease_row else {
        return Err(Error::denied(
            "the lease of this attempt has expired; nothing was committed",
        ));
    };
    let fence = codec::decode::<u64>(&lease_row.value, "the lease of a saga task")?;
    if fence != token.fence {
        return Err(Error::denied(
            "the lease of this attempt has expired and the task was dispatched again; nothing was committed",
        ));
    }

    let Some(state_row) = state_row else {
        return Ok(());
    };
    let state = SagaState::decode(&state_row.value)?;
    let definition = engines
        .definitions
        .get(engines.host.client()?, &state.name, state.version)
        .await?;
    check_output(&id, &definition, &state, output_bytes)
}

/// Checks that a step's output fits into the saga. The space that is left is divided equally between parallel
/// steps, because their transactions don't see each other's outputs.
fn check_output(
    id: &str,
    definition: &Definition,
    state: &SagaState,
    output_bytes: u64,
) -> Result<()> {
    let left = (limits::MAX_SAGA_BYTES as u64).saturating_sub(state.carried_bytes());
    let is_txn = |kind: &StepKind| matches!(kind, StepKind::Task(task) if task.is_txn);
    let steps = definition.steps().iter().zip(&state.steps);
    let open = steps.filter(|(step, tasks)| tasks.action.is_open() && is_txn(&step.kind));
    let available = left / (open.count().max(1) as u64);
    if output_bytes <= available {
        return Ok(());
    }
    Err(Error::invalid(format!(
        "the step's output has {output_bytes} bytes, but only {available} are left in saga {id}: its input, \
         outputs and signals are limited to {} in total; store large values under their own keys and pass \
         these keys",
        limits::MAX_SAGA_BYTES
    )))
}
