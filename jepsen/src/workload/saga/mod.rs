//! The `saga` workload: clients start, cancel, signal, await and read sagas, while workers execute their
//! tasks, fail on purpose and are killed.

mod context;
mod definitions;
mod service;
mod tasks;
mod workers;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use bytes::Bytes;
use futures::future::BoxFuture;
use kvorum::client::SagaStart;
use kvorum::{Client, Error, ErrorKind};
use kvorum_definitions::saga::keys::{SAGA_OPEN, saga_row};
use kvorum_protocol::v1::{SagaFilter, SagaHistoryEntry};
use parking_lot::Mutex;
use rand::RngExt;
use rand::rngs::SmallRng;

pub use definitions::definition;
pub use workers::SagaWorkers;

use super::outcome::{RequestResult, all_rows, number};
use super::{RequestOutcome, Workload, WorkloadReadLevel, WorkloadRequest, bucket_key};
use crate::check::saga::{CHILD, SAGA_TEMPLATES, row_key, template};
use crate::history::saga::{SagaHistoryLine, SagaSnapshot, SagaValue, StartArgs};
use crate::history::{Function, OpValue, Recorder};
use crate::hosts::TestCluster;

/// Requests that need an existing saga choose one of the newest sagas. This is the number of sagas from which
/// they choose.
const RECENT: i64 = 12;
const MAX_HISTORY_PAGES: usize = 100;

#[derive(Default)]
pub struct SagaWorkload {
    started: AtomicI64,
    rows: AtomicI64,
    /// The IDs of all child sagas. Empty until the end of the run.
    children: Arc<Mutex<Vec<String>>>,
}

impl Workload for SagaWorkload {
    fn opening(&self) -> Vec<WorkloadRequest> {
        // Define child sagas first, because other definitions refer to them.
        let mut names: Vec<&str> = SAGA_TEMPLATES
            .iter()
            .map(|template| template.name)
            .collect();
        names.sort_by_key(|name| *name != CHILD);
        names
            .into_iter()
            .map(|name| WorkloadRequest::with_key(name, Function::Create, OpValue::Nil))
            .collect()
    }

    fn next(&self, rng: &mut SmallRng) -> WorkloadRequest {
        match rng.random_range(0..100) {
            0..22 => self.start(self.started.fetch_add(1, Ordering::Relaxed), false),
            22..28 => self.start(self.recent(rng), rng.random_ratio(1, 4)),
            28..35 => {
                WorkloadRequest::with_key(id(self.recent(rng)), Function::Cancel, OpValue::Nil)
            }
            35..48 => {
                WorkloadRequest::with_key(id(self.recent(rng)), Function::Signal, OpValue::Nil)
            }
            48..78 => {
                WorkloadRequest::with_key(id(self.recent(rng)), Function::Await, OpValue::Nil)
            }
            78..96 => {
                WorkloadRequest::with_key(id(self.recent(rng)), Function::Inspect, OpValue::Nil)
            }
            96..98 => WorkloadRequest::new(Function::List, OpValue::Nil),
            _ => WorkloadRequest::new(Function::Read, OpValue::Nil),
        }
    }

    fn perform<'a>(
        &'a self,
        client: &'a Client,
        request: &'a WorkloadRequest,
        _: WorkloadReadLevel,
    ) -> BoxFuture<'a, RequestOutcome> {
        Box::pin(async move {
            let id = request.key.as_deref().unwrap_or_default();
            let done = match (request.f, &request.value) {
                (Function::Create, _) => define(client, id).await,
                (Function::Start, OpValue::Saga(SagaValue::Start(start))) => {
                    start_saga(client, id, start).await
                }
                (Function::Cancel, _) => {
                    let changed = client.sagas().cancel(id, "requested by a client").await;
                    changed.map(|changed| (OpValue::Int(changed.into()), None))
                }
                (Function::Signal, _) => client
                    .sagas()
                    .signal(id, definitions::SIGNAL, "go")
                    .await
                    .map(|()| (OpValue::Nil, None)),
                (Function::Await, _) => {
                    let ended = client.sagas().wait(id).await;
                    ended.map(|view| {
                        (
                            OpValue::Saga(SagaValue::Status(view.status.to_string())),
                            None,
                        )
                    })
                }
                (Function::Inspect, _) => inspect(client, id).await,
                (Function::List, _) => list(client).await,
                _ => read(client).await,
            };
            RequestOutcome::of(request, done)
        })
    }

    fn final_reads(&self) -> Vec<WorkloadRequest> {
        let known = (0..self.started.load(Ordering::Relaxed)).map(id);
        let children = self.children.lock().clone();
        // The number 1 tells the checker that this is the final read of a saga.
        let inspect =
            |id: String| WorkloadRequest::with_key(id, Function::Inspect, OpValue::Int(1));
        let final_reads_of_all = [
            WorkloadRequest::new(Function::List, OpValue::Nil),
            WorkloadRequest::new(Function::Read, OpValue::Nil),
        ];
        known
            .chain(children)
            .map(inspect)
            .chain(final_reads_of_all)
            .collect()
    }

    fn hot_key(&self) -> String {
        bucket_key("count/s0/debit")
    }

    /// Returns the key of the newest saga, so that faults hit the leader that executes this saga.
    fn fault_target(&self) -> Bytes {
        let newest = id(self.started.load(Ordering::Relaxed).max(1) - 1);
        saga_row(&newest, SAGA_OPEN, &[])
    }

    fn saga_workers(
        &self,
        cluster: &Arc<TestCluster>,
        recorder: &Arc<Recorder>,
        seed: u64,
    ) -> Option<SagaWorkers> {
        Some(SagaWorkers::start(
            cluster,
            recorder,
            seed,
            Arc::clone(&self.children),
        ))
    }
}

impl SagaWorkload {
    /// Returns a request that starts saga number `saga`, with one of two inputs. Some sagas are started by a
    /// transaction that also writes a row. Each request for such a saga has a new row number.
    fn start(&self, saga: i64, has_other_input: bool) -> WorkloadRequest {
        let templates: Vec<&str> = SAGA_TEMPLATES
            .iter()
            .map(|template| template.name)
            .filter(|name| *name != CHILD)
            .collect();
        let saga_name = templates[saga.rem_euclid(templates.len() as i64) as usize];
        let row = (saga / templates.len() as i64 % 3 == 0)
            .then(|| self.rows.fetch_add(1, Ordering::Relaxed));
        let start = StartArgs {
            saga: saga_name.to_owned(),
            input: if has_other_input { 2 } else { 1 },
            row,
        };
        WorkloadRequest::with_key(
            id(saga),
            Function::Start,
            OpValue::Saga(SagaValue::Start(start)),
        )
    }

    fn recent(&self, rng: &mut SmallRng) -> i64 {
        let back = rng.random_range(1..=RECENT);
        (self.started.load(Ordering::Relaxed) - back).max(0)
    }
}

fn id(saga: i64) -> String {
    format!("s{saga}")
}

async fn define(client: &Client, name: &str) -> RequestResult {
    let template = template(name)
        .ok_or_else(|| Error::invalid(format!("unknown saga definition {name:?}")))?;
    client
        .sagas()
        .define(&definitions::definition(template)?)
        .await?;
    Ok((OpValue::Nil, None))
}

async fn start_saga(client: &Client, id: &str, start: &StartArgs) -> RequestResult {
    let options = || SagaStart::new(&start.saga, id).input(start.input.to_string());
    let started = |already| OpValue::Saga(SagaValue::Started { already });
    let Some(row) = start.row else {
        return Ok((
            started(client.sagas().start(options()).await?.already_started),
            None,
        ));
    };
    let committed = client.transact(|txn| async move {
        txn.put(bucket_key(&row_key(id, row)), "1")?;
        txn.start_saga(options())
    });
    Ok((started(false), Some(committed.await?.commit_ts.0)))
}

/// Reads a saga and its whole history. Returns nil if the saga does not exist.
async fn inspect(client: &Client, id: &str) -> RequestResult {
    let mut lines = Vec::new();
    let mut from = Some(0);
    for _ in 0..MAX_HISTORY_PAGES {
        let Some(next) = from else { break };
        match client.connection().saga_history(id, next).await {
            Ok((page, more)) => {
                lines.extend(page.into_iter().map(line));
                from = more;
            }
            Err(error) if is_missing(&error) => return Ok((OpValue::Nil, None)),
            Err(error) => return Err(error),
        }
    }
    let view = client.connection().saga(id).await?;
    let text = |bytes: &Bytes| String::from_utf8_lossy(bytes).into_owned();
    let outputs = view
        .steps
        .iter()
        .filter_map(|step| Some((step.name.clone(), text(step.output.as_ref()?))));
    let outputs: BTreeMap<String, String> = outputs.collect();
    let input = number(&view.input.unwrap_or_default())?;
    let read = SagaSnapshot {
        saga: view.name,
        status: view.status,
        input,
        parent: view.parent,
        outputs,
        lines,
    };
    Ok((OpValue::Saga(SagaValue::Read(Box::new(read))), None))
}

fn is_missing(error: &Error) -> bool {
    error.kind == ErrorKind::Invalid && error.message.starts_with("there is no saga")
}

fn line(record: SagaHistoryEntry) -> SagaHistoryLine {
    SagaHistoryLine(
        record.step,
        record.event,
        record.kind,
        record.attempt,
        record.detail,
    )
}

async fn list(client: &Client) -> RequestResult {
    let sagas = client
        .connection()
        .sagas(SagaFilter::default())
        .all()
        .await?;
    let sagas = sagas
        .into_iter()
        .map(|saga| (saga.id, saga.status))
        .collect();
    Ok((OpValue::Saga(SagaValue::List(sagas)), None))
}

/// Reads all rows at a new timestamp. Removes the prefixes that [`bucket_key`] has added to the keys.
async fn read(client: &Client) -> RequestResult {
    let (rows, at) = all_rows(client).await?;
    let row = |row: kvorum::client::Row| {
        let key = String::from_utf8_lossy(&row.key).into_owned();
        let plain = key.split_once('/').map(|(_, plain)| plain.to_owned());
        Ok((plain.unwrap_or(key), number(&row.record.value)?))
    };
    let rows = rows.into_iter().map(row).collect::<Result<_, Error>>()?;
    Ok((OpValue::Map(rows), Some(at.0)))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use rand::SeedableRng;

    use super::*;

    #[test]
    fn starts_cover_all_templates_with_and_without_rows_and_are_repeatable() {
        let workload = SagaWorkload::default();
        let mut rng = SmallRng::seed_from_u64(1);
        let mut kinds = BTreeSet::new();
        let mut of_id = BTreeMap::new();
        let mut repeated = 0;
        for _ in 0..2_000 {
            let request = workload.next(&mut rng);
            let OpValue::Saga(SagaValue::Start(start)) = request.value else {
                continue;
            };
            kinds.insert((start.saga.clone(), start.row.is_some()));
            let key = (start.saga, start.row.is_some());
            if let Some(before) = of_id.insert(request.key, key.clone()) {
                assert_eq!(before, key);
                repeated += 1;
            }
        }
        assert_eq!(kinds.len(), 2 * (SAGA_TEMPLATES.len() - 1));
        assert!(repeated > 20);
    }
}
