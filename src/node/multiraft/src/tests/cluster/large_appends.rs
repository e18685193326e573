//! A leader reads large entries only when it may send them to the follower.

use futures::StreamExt;
use openraft::network::{NetStreamAppend, RPCOption};
use openraft::raft::AppendEntriesRequest;
use openraft::storage::{RaftLogReader, RaftLogStorage};

use super::network::{empty_log, sender_of};
use super::*;
use crate::LogEntry;
use crate::log::store::LogStore;
use crate::tests::log::{append, counted, entries};

/// Sends three large entries to a follower whose link has no room for them at first. `meanwhile` can change the leader's
/// log during this time. Returns the follower's entries afterwards, or the error of the stream.
async fn send_after_wait(
    meanwhile: impl AsyncFnOnce(&mut LogStore),
) -> Result<Vec<LogEntry>, String> {
    let cluster = Cluster::start(2, Timing::fast()).await;
    let leader = cluster.multiraft(node(1));
    let follower = cluster
        .multiraft(node(2))
        .create_group(descriptor(vec![node(1), node(2)]))
        .await
        .expect("creates");
    let mut store = empty_log();
    append(&mut store, entries(2..5, 1 << 20))
        .await
        .expect("is flushed");

    let mut reader = store.get_log_reader().await;
    let mut requests = Vec::new();
    let mut prev_log_id = follower.replica().applied().last_log_id;
    for index in 2..5 {
        let entries = reader.limited_get_log_entries(index, index + 1).await;
        let entries = entries.expect("reads");
        assert!(counted(&entries) < 100, "a waiting request has no payload");
        let last = entries.last().map(|entry| entry.log_id);
        requests.push(AppendEntriesRequest {
            vote: openraft::Vote::new_committed(1000, node(1)),
            prev_log_id: std::mem::replace(&mut prev_log_id, last),
            entries,
            leader_commit: None,
        });
    }

    let link = leader.env.transport.link(node(2));
    let other_shards = link.large_appends.acquire(u64::MAX).await;
    let mut sender = sender_of(&store, leader, node(2)).await;
    let option = RPCOption::new(Duration::from_secs(3600));
    let answers = sender.stream_append(futures::stream::iter(requests), option);
    let mut answers = answers.await.expect("a stream");
    let early = tokio::time::timeout(Duration::from_secs(10), answers.next()).await;
    assert!(early.is_err(), "the request waits for its permit");

    meanwhile(&mut store).await;
    drop(other_shards);
    let mut failure = None;
    while let Some(answer) = answers.next().await {
        match answer {
            Ok(accepted) => assert!(accepted.is_ok(), "{accepted:?}"),
            Err(error) => failure = Some(error.to_string()),
        }
    }
    let received = follower.core().log.read(2, 5, u64::MAX).expect("reads");
    cluster.stop().await;
    match failure {
        Some(error) => {
            assert_eq!(received, []);
            Err(error)
        }
        None => Ok(received),
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn large_entries_wait_without_their_payloads_and_arrive_with_them() {
    let received = send_after_wait(async |_| {}).await;
    assert_eq!(received, Ok(entries(2..5, 1 << 20)));
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn entries_that_were_replaced_during_the_wait_are_not_sent() {
    let replace = async |store: &mut LogStore| {
        store.truncate_after(None).await.expect("truncates");
        let other = crate::tests::put_entry(2, 2, "k", "of a later leader");
        append(store, vec![other]).await.expect("is flushed");
    };
    let error = send_after_wait(replace).await.expect_err("not sent");
    assert!(error.contains("left the log"), "{error}");
}
