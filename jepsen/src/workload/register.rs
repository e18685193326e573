//! The `register` workload: reads, writes and compare-and-swaps of single keys. Some values expire.

use std::collections::HashMap;

use bytes::Bytes;
use futures::future::BoxFuture;
use kvorum::client::{CasResult, Expect, Expiry};
use kvorum::types::{ReadLevel, Timestamp};
use kvorum::{Client, Error, ErrorKind};
use parking_lot::Mutex;
use rand::RngExt;
use rand::rngs::SmallRng;

use super::outcome::number;
use super::{KeySpace, RequestOutcome, Rotation, Workload, WorkloadReadLevel, WorkloadRequest};
use crate::check::register_ttl_ms;
use crate::history::{Function, OpValue};

const ACTIVE_KEYS: usize = 4;
/// The number of requests after which a key is replaced by a new one. The checker may have to try many orders
/// of a key's operations, so checking a longer history could take too long.
const REQUESTS_PER_KEY: u32 = 150;

pub struct RegisterWorkload {
    keys: KeySpace,
    state: Mutex<RegisterState>,
}

struct RegisterState {
    keys: Rotation,
    next_value: i64,
    /// The last known value of each key, which compare-and-swaps use as the expected value.
    seen: HashMap<String, Option<i64>>,
    /// Whether some values have a time to live.
    has_expiries: bool,
    /// Whether the final reads have begun.
    is_ending: bool,
}

impl RegisterWorkload {
    pub fn new(keys: KeySpace) -> Self {
        let state = RegisterState {
            keys: Rotation::new(keys.active(ACTIVE_KEYS), REQUESTS_PER_KEY),
            next_value: 0,
            seen: HashMap::new(),
            has_expiries: false,
            is_ending: false,
        };
        Self {
            keys,
            state: Mutex::new(state),
        }
    }

    pub fn with_expiries(keys: KeySpace) -> Self {
        let workload = Self::new(keys);
        workload.state.lock().has_expiries = true;
        workload
    }

    /// Adds a timestamp to a final read that has found nothing. No later write tells the checker whether the last value
    /// can have expired by then.
    async fn with_final_timestamp(
        &self,
        client: &Client,
        outcome: RequestOutcome,
    ) -> Result<RequestOutcome, Error> {
        let is_ending = self.state.lock().is_ending;
        if !is_ending || outcome != RequestOutcome::Ok(OpValue::Nil, None) {
            return Ok(outcome);
        }
        let now = client.timestamp().await?;
        Ok(RequestOutcome::Ok(OpValue::Nil, Some(now.0)))
    }

    /// Remembers the value of a key after a request.
    pub(super) fn note(&self, key: &str, outcome: &RequestOutcome) {
        let value = match outcome {
            RequestOutcome::Ok(OpValue::Cas { new: value, .. } | OpValue::Int(value), _) => {
                Some(*value)
            }
            RequestOutcome::Ok(..) => None,
            _ => return,
        };
        self.state.lock().seen.insert(key.to_owned(), value);
    }
}

impl RegisterState {
    fn key(&mut self, rng: &mut SmallRng) -> String {
        let index = self.keys.pick(rng);
        register(self.keys.count_use(index).0)
    }

    fn value(&mut self) -> i64 {
        self.next_value += 1;
        // Of eight values, two have the short time to live, and one has the long one.
        if self.has_expiries && matches!(self.next_value % 8, 0 | 2 | 4) {
            -self.next_value
        } else {
            self.next_value
        }
    }
}

impl Workload for RegisterWorkload {
    fn next(&self, rng: &mut SmallRng) -> WorkloadRequest {
        let mut state = self.state.lock();
        let key = state.key(rng);
        match rng.random_range(0..10) {
            0..5 => WorkloadRequest::with_key(key, Function::Read, OpValue::Nil),
            5..8 => {
                let value = state.value();
                WorkloadRequest::with_key(key, Function::Write, OpValue::Int(value))
            }
            _ => {
                let old = state.seen.get(&key).copied().flatten();
                let new = state.value();
                WorkloadRequest::with_key(key, Function::Cas, OpValue::Cas { old, new })
            }
        }
    }

    fn perform<'a>(
        &'a self,
        client: &'a Client,
        request: &'a WorkloadRequest,
        level: WorkloadReadLevel,
    ) -> BoxFuture<'a, RequestOutcome> {
        Box::pin(async move {
            let key = request.key.as_deref().unwrap_or_default();
            let performed = match perform(client, request, &self.keys.key(key), level).await {
                Ok(outcome) => self.with_final_timestamp(client, outcome).await,
                failed => failed,
            };
            let outcome =
                performed.unwrap_or_else(|error| RequestOutcome::of_error(request, &error));
            self.note(key, &outcome);
            outcome
        })
    }

    fn final_reads(&self) -> Vec<WorkloadRequest> {
        let mut state = self.state.lock();
        state.is_ending = true;
        (0..state.keys.count())
            .map(|key| WorkloadRequest::with_key(register(key), Function::Read, OpValue::Nil))
            .collect()
    }

    fn hot_key(&self) -> String {
        self.keys.key(&register(self.state.lock().keys.hot()))
    }
}

fn register(number: u32) -> String {
    format!("r{number}")
}

fn expiry_of(value: i64) -> Expiry {
    register_ttl_ms(value).map_or(Expiry::Never, |ttl_ms| Expiry::After { ttl_ms })
}

fn check_unexpired(expiry: Expiry, at: Timestamp) -> Result<(), Error> {
    if expiry.has_passed(at) {
        return Err(Error::corrupt(format!(
            "a value with the expiry {expiry:?} was found at {at}"
        )));
    }
    Ok(())
}

async fn perform(
    client: &Client,
    request: &WorkloadRequest,
    stored: &str,
    level: WorkloadReadLevel,
) -> Result<RequestOutcome, Error> {
    match &request.value {
        OpValue::Nil => {
            let read = client.read(stored, level.read_at(client).await?).await?;
            super::served_by::report_replicas(&read.read_info);
            if let (Some(record), Some(info)) = (&read.record, &read.read_info) {
                check_unexpired(record.expiry, info.at_ts)?;
            }
            // A linearizable read may contain writes after its timestamp.
            let timestamp = match &read.read_info {
                Some(info) if info.level != ReadLevel::Linearizable => Some(info.at_ts.0),
                _ => None,
            };
            let value = read
                .record
                .map(|record| number(&record.value))
                .transpose()?;
            Ok(RequestOutcome::Ok(OpValue::register(value), timestamp))
        }
        OpValue::Int(value) => {
            let written = client
                .put_with_expiry(stored, value.to_string(), expiry_of(*value))
                .await?;
            Ok(RequestOutcome::Ok(
                OpValue::Int(*value),
                Some(written.commit_ts.0),
            ))
        }
        OpValue::Cas { old, new } => {
            let expect = old.map_or(Expect::Absent, |old| {
                Expect::Value(Bytes::from(old.to_string()))
            });
            match client
                .compare_and_swap_with_expiry(stored, expect, new.to_string(), expiry_of(*new))
                .await?
            {
                CasResult::Mismatch { current, commit_ts } => {
                    if let Some(record) = &current {
                        check_unexpired(record.expiry, commit_ts)?;
                    }
                    let found = current.map(|record| number(&record.value)).transpose()?;
                    let found = found.map_or("nothing".to_owned(), |value| value.to_string());
                    Ok(RequestOutcome::Fail(format!("the key held {found}")))
                }
                CasResult::Written(written) => Ok(RequestOutcome::Ok(
                    request.value.clone(),
                    Some(written.commit_ts.0),
                )),
                CasResult::Deleted { .. } => Err(Error::new(
                    ErrorKind::Corrupt,
                    "a compare-and-swap that writes a value returned a deletion",
                )),
            }
        }
        other => Err(Error::invalid(format!(
            "registers do not support {other:?}"
        ))),
    }
}
