//! Tests the client with a fake cluster and injected faults.

mod calls;
mod connections;
mod retries;
mod routing;
mod scans;
mod validation;

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use parking_lot::Mutex;

use crate::fake::{CLUSTER, FakeCluster, FakeDialer, NodeFault, new_state, shard};
use crate::{Batch, BatchResult, CasResult, Client, Expect, ReadPolicy, Row, ScanOptions};
use kvorum_types::ErrorKind;
use kvorum_types::{ClusterId, NodeId, Timestamp, limits};

const SHORT: Duration = Duration::from_millis(400);

fn keys(rows: &[Row]) -> Vec<&str> {
    rows.iter()
        .map(|row| std::str::from_utf8(&row.key).expect("the tests' keys are text"))
        .collect()
}

async fn fill(client: &Client, count: usize) -> Vec<String> {
    let mut names: Vec<String> = (0..count)
        .map(|n| format!("{}{n:02}", ["b", "k", "t"][n % 3]))
        .collect();
    for name in &names {
        client.put(name, name.clone()).await.expect("put");
    }
    names.sort();
    names
}
