//! The `append` workload: transactions that append to lists and read them. Each read shows the order of all
//! earlier appends to the list, which the checker uses to find dependencies between transactions.
//!
//! The `locking` workload uses fewer lists, and locks them for most reads. Its transactions with one step hand on
//! provisional values, and the longer ones cause deadlocks.

use futures::future::BoxFuture;
use kvorum::client::Txn;
use kvorum::{Client, Error};
use parking_lot::Mutex;
use rand::RngExt;
use rand::rngs::SmallRng;

use super::outcome::number;
use super::{RequestOutcome, Rotation, Workload, WorkloadReadLevel, WorkloadRequest, bucket_key};
use crate::history::{Function, MicroOp, OpValue, ReadValue};

const ACTIVE_LISTS: usize = 6;
const LOCKED_LISTS: usize = 3;
const APPENDS_PER_LIST: u32 = 32;
const MAX_STEPS_PER_TXN: usize = 4;

pub struct AppendWorkload {
    lists: Mutex<Rotation>,
    is_locking: bool,
}

impl AppendWorkload {
    pub fn new(is_locking: bool) -> Self {
        let active = if is_locking { LOCKED_LISTS } else { ACTIVE_LISTS };
        Self { lists: Mutex::new(Rotation::new(active, APPENDS_PER_LIST)), is_locking }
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
        let count = if is_short { 1 } else { rng.random_range(1..=MAX_STEPS_PER_TXN) };
        let mut lists = self.lists.lock();
        WorkloadRequest::new(Function::Txn, OpValue::Txn((0..count).map(|_| step(&mut lists, rng)).collect()))
    }

    fn perform<'a>(
        &'a self,
        client: &'a Client,
        request: &'a WorkloadRequest,
        _: WorkloadReadLevel,
    ) -> BoxFuture<'a, RequestOutcome> {
        Box::pin(async move { RequestOutcome::of(request, perform(client, request, self.is_locking).await) })
    }

    fn final_reads(&self) -> Vec<WorkloadRequest> {
        let lists: Vec<u32> = (0..self.lists.lock().count()).collect();
        let read = |some: &[u32]| some.iter().map(|list| MicroOp::read(list.to_string())).collect();
        lists
            .chunks(MAX_STEPS_PER_TXN)
            .map(|some| WorkloadRequest::new(Function::Txn, OpValue::Txn(read(some))))
            .collect()
    }

    fn hot_key(&self) -> String {
        stored(&self.lists.lock().hot().to_string())
    }
}

pub(super) fn stored(list: &str) -> String {
    bucket_key(&format!("l{list}"))
}

async fn perform(
    client: &Client,
    request: &WorkloadRequest,
    mut is_locking: bool,
) -> Result<(OpValue, Option<u64>), Error> {
    let OpValue::Txn(steps) = &request.value else {
        return Err(Error::invalid(format!("{:?} is not a transaction", request.value)));
    };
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
        let mut seen = Vec::with_capacity(steps.len());
        for step in steps {
            let locks = is_locking && rand::random_ratio(4, 5);
            seen.push(take(&txn, step, locks).await?);
        }
        Ok(seen)
    });
    let done = done.await?;
    Ok((OpValue::Txn(done.value), Some(done.commit_ts.0)))
}

async fn take(txn: &Txn, step: &MicroOp, locks: bool) -> Result<MicroOp, Error> {
    let key = stored(step.key());
    let current = if locks { txn.get_for_update(&key).await? } else { txn.get(&key).await? };
    let current = current.as_ref().map_or(&b""[..], |record| &record.value[..]);
    let elements = current.split(|byte| *byte == b' ').filter(|element| !element.is_empty());
    let mut list: Vec<i64> = elements.map(number).collect::<Result<_, _>>()?;
    match step {
        MicroOp::Append { value, .. } => {
            list.push(*value);
            let next: Vec<String> = list.iter().map(i64::to_string).collect();
            txn.put(&key, next.join(" "))?;
            Ok(step.clone())
        }
        MicroOp::Read { key, .. } => {
            let seen = if list.is_empty() { ReadValue::Nothing } else { ReadValue::List(list) };
            Ok(MicroOp::Read { key: key.clone(), seen })
        }
        MicroOp::Write { .. } | MicroOp::Add { .. } | MicroOp::Delete { .. } => {
            Err(Error::invalid("lists support only appends and reads"))
        }
    }
}
