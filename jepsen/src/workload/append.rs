//! The `append` workload: transactions that append to lists and read them. Each read shows the order of all
//! earlier appends to the list, which the checker uses to find dependencies between transactions.
//!
//! The `locking` workload uses fewer lists, and locks them for most reads. Its transactions with one step hand on
//! provisional values, and the longer ones cause deadlocks. Some reads are scans that skip locked keys, and some lists
//! have [keys that expire](super::expiring_lists).

use std::sync::atomic::{AtomicBool, Ordering};

use futures::future::BoxFuture;
use kvorum::client::{Record, ScanOptions, Txn};
use kvorum::{Client, Error};
use parking_lot::Mutex;
use rand::RngExt;
use rand::rngs::SmallRng;

use super::expiring_lists;
use super::outcome::number;
use super::{KeySpace, RequestOutcome, Rotation, Workload, WorkloadReadLevel, WorkloadRequest};
use crate::history::{Function, MicroOp, OpValue, ReadValue};

const ACTIVE_LISTS: usize = 6;
const LOCKED_LISTS: usize = 3;
const APPENDS_PER_LIST: u32 = 32;
const MAX_STEPS_PER_TXN: usize = 4;

pub struct AppendWorkload {
    keys: KeySpace,
    lists: Mutex<Rotation>,
    is_locking: bool,
    /// Whether the final reads have begun.
    has_ended: AtomicBool,
}

impl AppendWorkload {
    pub fn new(keys: KeySpace, is_locking: bool) -> Self {
        let active = if is_locking {
            LOCKED_LISTS
        } else {
            ACTIVE_LISTS
        };
        Self {
            lists: Mutex::new(Rotation::new(keys.active(active), APPENDS_PER_LIST)),
            keys,
            is_locking,
            has_ended: AtomicBool::new(false),
        }
    }
}

fn step(lists: &mut Rotation, rng: &mut SmallRng) -> MicroOp {
    let index = lists.pick(rng);
    if rng.random() {
        return MicroOp::read(lists.number(index).to_string());
    }
    let (list, appends) = lists.count_use(index);
    MicroOp::append(list.to_string(), i64::from(appends))
}

impl Workload for AppendWorkload {
    fn next(&self, rng: &mut SmallRng) -> WorkloadRequest {
        let is_short = self.is_locking && rng.random_ratio(3, 4);
        let count = if is_short {
            1
        } else {
            rng.random_range(1..=MAX_STEPS_PER_TXN)
        };
        let mut lists = self.lists.lock();
        WorkloadRequest::new(
            Function::Txn,
            OpValue::Txn((0..count).map(|_| step(&mut lists, rng)).collect()),
        )
    }

    fn perform<'a>(
        &'a self,
        client: &'a Client,
        request: &'a WorkloadRequest,
        _: WorkloadReadLevel,
    ) -> BoxFuture<'a, RequestOutcome> {
        Box::pin(async move { RequestOutcome::of(request, perform(client, request, self).await) })
    }

    fn final_reads(&self) -> Vec<WorkloadRequest> {
        self.has_ended.store(true, Ordering::Relaxed);
        let lists: Vec<u32> = (0..self.lists.lock().count()).collect();
        let read = |some: &[u32]| {
            some.iter()
                .map(|list| MicroOp::read(list.to_string()))
                .collect()
        };
        lists
            .chunks(MAX_STEPS_PER_TXN)
            .map(|some| WorkloadRequest::new(Function::Txn, OpValue::Txn(read(some))))
            .collect()
    }

    fn hot_key(&self) -> String {
        stored(&self.keys, &self.lists.lock().hot().to_string())
    }
}

pub(super) fn stored(keys: &KeySpace, list: &str) -> String {
    keys.key(&format!("l{list}"))
}

async fn perform(
    client: &Client,
    request: &WorkloadRequest,
    workload: &AppendWorkload,
) -> Result<(OpValue, Option<u64>), Error> {
    let OpValue::Txn(steps) = &request.value else {
        return Err(Error::invalid(format!(
            "{:?} is not a transaction",
            request.value
        )));
    };
    let mut is_locking = workload.is_locking;
    let expires = |step: &MicroOp| workload.is_locking && expiring_lists::includes(step.key());
    if workload.has_ended.load(Ordering::Relaxed) {
        for step in steps {
            if expires(step) {
                expiring_lists::check_marker_deleted(client, &stored(&workload.keys, step.key()))
                    .await?;
            }
        }
    }
    // Half of the transactions without appends are declared as read-only, which uses a different code path in
    // the store.
    let mut transaction = client.transaction();
    if request.is_read_only() && rand::random() {
        transaction = transaction.read_only();
        is_locking = false;
    }
    // Automatic locks prevent many of the conflicts that the commit protocol must handle.
    if !is_locking && rand::random() {
        transaction = transaction.optimistic();
    }
    let done = transaction.run(|txn| async move {
        // The later reads then use the timestamp or the locks of one call for all keys.
        if steps.len() > 1 && rand::random_ratio(1, 3) {
            let keys = steps.iter().map(|step| stored(&workload.keys, step.key()));
            if is_locking {
                txn.get_many_for_update(keys).await?;
            } else {
                txn.get_many(keys).await?;
            }
        }
        let mut seen = Vec::with_capacity(steps.len());
        for step in steps {
            let locks = is_locking && rand::random_ratio(4, 5);
            seen.push(take(&txn, &workload.keys, step, locks, expires(step)).await?);
        }
        Ok(seen)
    });
    let done = done.await?;
    Ok((OpValue::Txn(done.value), Some(done.commit_ts.0)))
}

async fn read_locked(txn: &Txn, key: &str) -> Result<Option<Record>, Error> {
    if rand::random_ratio(1, 4) {
        let only_key = ScanOptions::range(key, format!("{key}\0")).limit_rows(1);
        if let Some(row) = txn.scan_skip_locked(only_key).await?.pop() {
            return Ok(Some(row.record));
        }
    }
    txn.get_for_update(key).await
}

async fn take(
    txn: &Txn,
    keys: &KeySpace,
    step: &MicroOp,
    locks: bool,
    expires: bool,
) -> Result<MicroOp, Error> {
    let key = stored(keys, step.key());
    let current = if locks {
        read_locked(txn, &key).await?
    } else {
        txn.get(&key).await?
    };
    if expires && let Some(list) = &current {
        expiring_lists::check(txn, &key, list).await?;
    }
    let current = current
        .as_ref()
        .map_or(&b""[..], |record| &record.value[..]);
    let elements = current
        .split(|byte| *byte == b' ')
        .filter(|element| !element.is_empty());
    let mut list: Vec<i64> = elements.map(number).collect::<Result<_, _>>()?;
    match step {
        MicroOp::Append { value, .. } => {
            list.push(*value);
            let next: Vec<String> = list.iter().map(i64::to_string).collect();
            if expires {
                expiring_lists::put(txn, &key, next.join(" "))?;
            } else {
                txn.put(&key, next.join(" "))?;
            }
            Ok(step.clone())
        }
        MicroOp::Read { key, .. } => {
            let seen = if list.is_empty() {
                ReadValue::Nothing
            } else {
                ReadValue::List(list)
            };
            Ok(MicroOp::Read {
                key: key.clone(),
                seen,
            })
        }
        MicroOp::Write { .. } | MicroOp::Add { .. } | MicroOp::Delete { .. } => {
            Err(Error::invalid("lists support only appends and reads"))
        }
    }
}
