//! The `long-fork` workload. Some requests write a single key, and each key is written only once. Other
//! requests read a group of keys. If one read returns only the first of two writes, and another read returns
//! only the second, no order of the writes explains both reads.

use std::collections::VecDeque;

use futures::future::BoxFuture;
use kvorum::{Client, Error};
use parking_lot::Mutex;
use rand::RngExt;
use rand::rngs::SmallRng;
use rand::seq::SliceRandom;

use super::outcome::{number, one_by_one};
use super::read_level::get_many;
use super::{KeySpace, RequestOutcome, Workload, WorkloadReadLevel, WorkloadRequest};
use crate::history::{Function, MicroOp, OpValue, ReadValue};

const KEYS_PER_GROUP: usize = 3;
const ACTIVE_GROUPS: usize = 3;
const READS_PER_GROUP: u32 = 8;

pub struct LongForkWorkload {
    keys: KeySpace,
    state: Mutex<LongForkState>,
}

impl LongForkWorkload {
    pub fn new(keys: KeySpace) -> Self {
        Self {
            keys,
            state: Mutex::default(),
        }
    }
}

#[derive(Default)]
struct LongForkState {
    active: Vec<ReadGroup>,
    groups: u32,
}

struct ReadGroup {
    number: u32,
    unwritten: VecDeque<usize>,
    reads: u32,
}

impl LongForkState {
    fn refill(&mut self, groups: usize, rng: &mut SmallRng) {
        self.active
            .retain(|group| group.reads < READS_PER_GROUP || !group.unwritten.is_empty());
        while self.active.len() < groups {
            let mut order: Vec<usize> = (0..KEYS_PER_GROUP).collect();
            order.shuffle(rng);
            self.active.push(ReadGroup {
                number: self.groups,
                unwritten: order.into(),
                reads: 0,
            });
            self.groups += 1;
        }
    }
}

impl Workload for LongForkWorkload {
    fn next(&self, rng: &mut SmallRng) -> WorkloadRequest {
        let mut state = self.state.lock();
        let groups = self.keys.active(ACTIVE_GROUPS);
        state.refill(groups, rng);
        let at = rng.random_range(0..groups);
        let group = &mut state.active[at];
        if rng.random_ratio(1, 3)
            && let Some(member) = group.unwritten.pop_front()
        {
            let write = MicroOp::write(key(group.number, member), member as i64 + 1);
            return WorkloadRequest::new(Function::Txn, OpValue::Txn(vec![write]));
        }
        group.reads += 1;
        let mut members: Vec<usize> = (0..KEYS_PER_GROUP).collect();
        members.shuffle(rng);
        read_all(group.number, &members)
    }

    fn perform<'a>(
        &'a self,
        client: &'a Client,
        request: &'a WorkloadRequest,
        level: WorkloadReadLevel,
    ) -> BoxFuture<'a, RequestOutcome> {
        Box::pin(async move {
            RequestOutcome::of(request, perform(client, &self.keys, request, level).await)
        })
    }

    fn final_reads(&self) -> Vec<WorkloadRequest> {
        (0..self.state.lock().groups)
            .map(|group| read_all(group, &[0, 1, 2]))
            .collect()
    }

    fn hot_key(&self) -> String {
        self.keys.key(&key(
            self.state
                .lock()
                .active
                .first()
                .map_or(0, |group| group.number),
            0,
        ))
    }
}

fn key(group: u32, member: usize) -> String {
    format!("g{group}.{member}")
}

fn read_all(group: u32, members: &[usize]) -> WorkloadRequest {
    let steps = members
        .iter()
        .map(|member| MicroOp::read(key(group, *member)))
        .collect();
    WorkloadRequest::new(Function::Txn, OpValue::Txn(steps))
}

async fn perform(
    client: &Client,
    key_space: &KeySpace,
    request: &WorkloadRequest,
    level: WorkloadReadLevel,
) -> Result<(OpValue, Option<u64>), Error> {
    let OpValue::Txn(steps) = &request.value else {
        return Err(Error::invalid(format!(
            "{:?} is not a transaction",
            request.value
        )));
    };
    if let [MicroOp::Write { key, value }] = &steps[..] {
        let written = client.put(key_space.key(key), value.to_string()).await?;
        return Ok((request.value.clone(), Some(written.commit_ts.0)));
    }
    let keys: Vec<String> = steps.iter().map(|step| key_space.key(step.key())).collect();
    // A client can read several keys at a single snapshot in two ways: with a multi-key read or with a
    // transaction. Test both ways.
    let (records, at) = if !level.is_linearizable() || rand::random() {
        let values = get_many(client, &keys, level.read_at(client).await?).await?;
        (values.records, values.at_ts)
    } else {
        one_by_one(client, &keys).await?
    };
    let mut seen = Vec::new();
    for (step, record) in steps.iter().zip(records) {
        let value = record.map(|record| number(&record.value)).transpose()?;
        seen.push(MicroOp::Read {
            key: step.key().to_owned(),
            seen: value.map_or(ReadValue::Nothing, ReadValue::One),
        });
    }
    Ok((OpValue::Txn(seen), Some(at.0)))
}
