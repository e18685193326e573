//! Tests of a complete node that need access to its parts.

use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::Instant;

use super::{Embedded, NodeConfig};
use kvorum_raft::task;
use kvorum_types::codec::keyspace;
use kvorum_types::{Operation, Outcome, RequestId, ShardId};

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_slow_store_is_not_reported_as_a_lost_quorum() {
    /// Much longer than a leader waits for a quorum.
    const STALL: Duration = Duration::from_secs(6);
    let dir = tempfile::tempdir().expect("a directory");
    let config = NodeConfig { in_memory: true, ..NodeConfig::new(dir.path()) };
    let store = Embedded::open_with(config).await.expect("opens");
    let member = store.core.member().expect("a member");
    let id = RequestId { seen_ts: member.timestamps().take(1).await.expect("a timestamp"), unique: 1 };
    let (host, (stalled, is_stalled)) = (member.host().clone(), oneshot::channel());
    let stall = task::spawn_blocking(move || {
        let mut stalled = Some(stalled);
        while stalled.is_some() {
            host.while_rows_are_unchanged(|| {
                stalled.take().expect("the first stall").send(()).expect("the test waits");
                std::thread::sleep(STALL);
            });
        }
    });
    is_stalled.await.expect("stalls");
    let replica = member.replicas().of(ShardId::SYSTEM).expect("the only replica");
    let put = Operation::Put { key: keyspace::user_key(b"key"), value: "value".into() };
    let outcome = replica.execute(id, put, Instant::now() + 10 * STALL).await.expect("an outcome");
    assert!(matches!(outcome, Outcome::Put { .. }), "{outcome:?}");
    stall.await.expect("ends");
}
