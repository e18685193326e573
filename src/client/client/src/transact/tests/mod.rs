//! Tests transactions with a fake cluster and injected faults.

mod application_errors;
mod commits;
mod conflicts;
mod faults;
mod read_only;
mod scans;
mod validation;

use std::collections::{BTreeMap, HashSet};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::future::{join_all, try_join};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::fake::{FakeCluster, FakeState, NodeFault};
use crate::{ConflictReason, ReadPolicy, Record, Row, ScanOptions};
use kvorum_protocol::v1;
use kvorum_protocol::v1::session_reply::Reply;
use kvorum_protocol::v1::session_request::Request;
use kvorum_types::{NodeId, RequestId, TxnPart, TxnWrite, limits};

const SHORT: Duration = Duration::from_millis(400);

fn text(record: Option<&Record>) -> Option<&str> {
    record.map(|record| std::str::from_utf8(&record.value).expect("the tests' values are text"))
}

fn number(record: Option<Record>) -> i64 {
    text(record.as_ref()).map_or(0, |text| text.parse().expect("a number"))
}

fn part(state: &FakeState, nth: usize) -> TxnPart {
    state.commits[nth].part.clone()
}

/// Returns the keys as text, without their keyspace byte.
fn names(keys: &[Bytes]) -> Vec<&str> {
    keys.iter()
        .map(|key| std::str::from_utf8(&key[1..]).expect("the tests' keys are text"))
        .collect()
}

async fn value_of(client: &Client, key: &str) -> Option<String> {
    client
        .get(key)
        .await
        .expect("get")
        .map(|record| String::from_utf8_lossy(&record.value).into_owned())
}
