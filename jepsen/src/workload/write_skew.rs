//! The `write-skew` workload: transactions that read a pair of keys. Most transactions also write one of the
//! two keys, which are usually in different shards. The reads show which versions each write was based on.

use futures::future::BoxFuture;
use kvorum::{Client, Error};
use parking_lot::Mutex;
use rand::RngExt;
use rand::rngs::SmallRng;

use super::outcome::number;
use super::{KeySpace, RequestOutcome, Rotation, Workload, WorkloadReadLevel, WorkloadRequest};
use crate::history::{Function, MicroOp, OpValue, ReadValue};

const ACTIVE_PAIRS: usize = 3;
const REQUESTS_PER_PAIR: u32 = 40;

pub struct WriteSkewWorkload {
    keys: KeySpace,
    state: Mutex<WriteSkewState>,
}

struct WriteSkewState {
    pairs: Rotation,
    next_value: i64,
}

impl WriteSkewWorkload {
    pub fn new(keys: KeySpace) -> Self {
        Self {
            state: Mutex::new(WriteSkewState {
                pairs: Rotation::new(keys.active(ACTIVE_PAIRS), REQUESTS_PER_PAIR),
                next_value: 0,
            }),
            keys,
        }
    }
}

impl Workload for WriteSkewWorkload {
    fn next(&self, rng: &mut SmallRng) -> WorkloadRequest {
        let mut state = self.state.lock();
        let index = state.pairs.pick(rng);
        let (pair, _) = state.pairs.count_use(index);
        let mut steps = read_both(pair, rng.random());
        if rng.random_ratio(2, 3) {
            state.next_value += 1;
            steps.push(MicroOp::write(key(pair, rng.random()), state.next_value));
        }
        WorkloadRequest::new(Function::Txn, OpValue::Txn(steps))
    }

    fn perform<'a>(
        &'a self,
        client: &'a Client,
        request: &'a WorkloadRequest,
        _: WorkloadReadLevel,
    ) -> BoxFuture<'a, RequestOutcome> {
        Box::pin(
            async move { RequestOutcome::of(request, perform(client, &self.keys, request).await) },
        )
    }

    fn final_reads(&self) -> Vec<WorkloadRequest> {
        let pairs = self.state.lock().pairs.count();
        (0..pairs)
            .map(|pair| WorkloadRequest::new(Function::Txn, OpValue::Txn(read_both(pair, false))))
            .collect()
    }

    fn hot_key(&self) -> String {
        self.keys.key(&key(self.state.lock().pairs.hot(), false))
    }
}

fn key(pair: u32, is_second: bool) -> String {
    format!("p{pair}.{}", u8::from(is_second))
}

fn read_both(pair: u32, second_first: bool) -> Vec<MicroOp> {
    vec![
        MicroOp::read(key(pair, second_first)),
        MicroOp::read(key(pair, !second_first)),
    ]
}

async fn perform(
    client: &Client,
    keys: &KeySpace,
    request: &WorkloadRequest,
) -> Result<(OpValue, Option<u64>), Error> {
    let OpValue::Txn(steps) = &request.value else {
        return Err(Error::invalid(format!(
            "{:?} is not a transaction",
            request.value
        )));
    };
    let done = client.transact(|txn| async move {
        let mut seen = Vec::with_capacity(steps.len());
        for step in steps {
            match step {
                MicroOp::Read { key, .. } => {
                    let current = txn.get(keys.key(key)).await?;
                    let value = current.map(|record| number(&record.value)).transpose()?;
                    seen.push(MicroOp::Read {
                        key: key.clone(),
                        seen: value.map_or(ReadValue::Nothing, ReadValue::One),
                    });
                }
                MicroOp::Write { key, value } => {
                    txn.put(keys.key(key), value.to_string())?;
                    seen.push(step.clone());
                }
                MicroOp::Append { .. } | MicroOp::Add { .. } | MicroOp::Delete { .. } => {
                    return Err(Error::invalid("pairs support only reads and writes"));
                }
            }
        }
        Ok(seen)
    });
    let done = done.await?;
    Ok((OpValue::Txn(done.value), Some(done.commit_ts.0)))
}
