//! Watches across splits and crashes, with many watchers, and with slow clients.

use std::time::Duration;

use etcd_client::{WatchOptions, WatchStream};
use futures::{StreamExt, TryStreamExt, stream};
use kvorum::client::Batch;

use super::{connect, next_events, next_response, revision};
use crate::incidents::metric;
use crate::support::{Cluster, Process, TIMEOUT, WITH_ETCD, eventually};

fn everything(start_revision: i64) -> Option<WatchOptions> {
    Some(
        WatchOptions::new()
            .with_all_keys()
            .with_start_revision(start_revision),
    )
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn a_watch_continues_through_splits_and_resumes_on_another_node() {
    const WRITES: usize = 600;
    let mut cluster = super::start(3, &[]).await;
    let client = cluster.client().await;
    let start = client
        .timestamp()
        .await
        .expect("a timestamp")
        .0
        .cast_signed();
    let mut watch = connect(&cluster.nodes[0].etcd)
        .await
        .watch("", everything(start))
        .await
        .expect("watching");
    let writer = client.clone();
    let writer = tokio::spawn(async move {
        let mut written = Vec::new();
        for number in 0..WRITES {
            let key = format!("{}/{number}", ["a", "g", "p", "x"][number % 4]);
            written.push((
                writer
                    .put(&key, "value")
                    .await
                    .expect("written")
                    .commit_ts
                    .0
                    .cast_signed(),
                key,
            ));
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        written
    });
    let mut events = next_events(&mut watch, 50).await;
    cluster.split(&client, 0, Some("f")).await;
    events.extend(next_events(&mut watch, (WRITES / 3).saturating_sub(events.len())).await);
    cluster.kill(0);
    let resume_at = events
        .last()
        .and_then(|event| event.kv())
        .expect("an event")
        .mod_revision()
        + 1;
    let mut watch = connect(&cluster.nodes[1].etcd)
        .await
        .watch("", everything(resume_at))
        .await
        .expect("watching");
    events.extend(next_events(&mut watch, WRITES - events.len()).await);
    let seen = events
        .iter()
        .filter_map(|event| event.kv())
        .map(|kv| (kv.mod_revision(), kv.key_str().expect("text").to_owned()));
    assert_eq!(seen.collect::<Vec<_>>(), writer.await.expect("no panic"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_before_the_retention_of_the_changelog_is_cancelled_unless_its_key_is_unchanged() {
    let cluster = super::start(1, &[("KVORUM_CHANGELOG_RETENTION", "1s")]).await;
    let mut client = connect(&cluster.nodes[0].etcd).await;
    let first = revision(
        client
            .put("key", "value", None)
            .await
            .expect("written")
            .header(),
    );
    let locked = revision(
        client
            .put("lock", "holder", None)
            .await
            .expect("written")
            .header(),
    );
    client.put("key", "changed", None).await.expect("written");
    let cancelled = eventually("the first revision is deleted", async || {
        // The hub's window on the node would otherwise still have the revision.
        client
            .put("key", vec![0; 1_000_000], None)
            .await
            .expect("written");
        let mut watch = client
            .watch("key", Some(WatchOptions::new().with_start_revision(first)))
            .await
            .expect("watching");
        assert!(next_response(&mut watch).await.created());
        Some(next_response(&mut watch).await)
            .filter(|response| response.canceled())
            .ok_or("it has events".into())
    });
    assert!(cancelled.await.compact_revision() > first);
    eventually("the lock's revision is deleted", async || {
        client
            .put("key", vec![0; 1_000_000], None)
            .await
            .expect("written");
        let options = WatchOptions::new()
            .with_prefix()
            .with_start_revision(locked + 1);
        let mut watch = client.watch("key", Some(options)).await.expect("watching");
        assert!(next_response(&mut watch).await.created());
        if next_response(&mut watch).await.canceled() {
            Ok(())
        } else {
            Err("it has events".into())
        }
    })
    .await;

    // A watcher of a key that has not changed misses nothing.
    let mut watches = Vec::new();
    for start in [locked, locked + 1] {
        let options = WatchOptions::new().with_start_revision(start);
        let mut watch = client.watch("lock", Some(options)).await.expect("watching");
        assert!(next_response(&mut watch).await.created());
        watch.request_progress().await.expect("sent");
        let response = next_response(&mut watch).await;
        let revisions: Vec<_> = response
            .events()
            .iter()
            .filter_map(|event| Some(event.kv()?.mod_revision()))
            .collect();
        assert!(!response.canceled(), "{response:?}");
        assert_eq!(
            revisions,
            if start == locked {
                vec![locked]
            } else {
                vec![]
            }
        );
        watches.push(watch);
    }
    let released = revision(client.delete("lock", None).await.expect("deleted").header());
    for mut watch in watches {
        let mut response = next_response(&mut watch).await;
        while response.events().is_empty() && !response.canceled() {
            response = next_response(&mut watch).await;
        }
        assert_eq!(
            response.events()[0].kv().map(|kv| kv.mod_revision()),
            Some(released)
        );
    }
}

pub fn peak_memory_mib(node: &Process) -> u64 {
    let status =
        std::fs::read_to_string(format!("/proc/{}/status", node.pid())).expect("the status");
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix("VmHWM:"))
        .expect("the peak");
    line.trim_end_matches("kB")
        .trim()
        .parse::<u64>()
        .expect("a number")
        / 1024
}

const PREFIXES: usize = 10_000;
const KEYS_PER_PREFIX: usize = 100;
const STREAMS: usize = 100;
/// The node needs about 320 MiB. If it kept the events for the slow watcher, it would need 400 MiB more.
const MAX_MEMORY_MIB: u64 = 550;
/// Reading the changelog fills RocksDB's cache, and the allocator keeps the memory of the pages. We measured peaks of
/// 540 to 720 MiB.
const MAX_MEMORY_AFTER_CATCH_UP_MIB: u64 = 1024;

fn key(prefix: usize, number: usize) -> String {
    format!("p/{prefix:05}/{number:03}")
}

/// Checks that each watcher of a stream receives the keys of its own prefix, once and in order.
async fn check_events(mut watch: WatchStream, watchers: usize) {
    let mut next = vec![(0, 0); PREFIXES];
    let mut left = watchers * KEYS_PER_PREFIX;
    while left > 0 {
        let response = next_response(&mut watch).await;
        let prefix = response.watch_id() as usize - 1;
        for kv in response.events().iter().filter_map(|event| event.kv()) {
            let (number, last_revision) = next[prefix];
            assert_eq!(kv.key(), key(prefix, number).as_bytes());
            assert!(kv.mod_revision() > last_revision);
            (next[prefix], left) = ((number + 1, kv.mod_revision()), left - 1);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "large data: run scripts/test --full"]
async fn ten_thousand_watchers_receive_a_million_keys_although_another_watcher_reads_nothing() {
    // The size of the write buffers must not depend on the machine.
    let cluster = Cluster::start_with(1, 1, &[WITH_ETCD, ("KVORUM_MEMORY_MIB", "1024")]).await;
    let address = &cluster.nodes[0].etcd;
    let client = cluster.client().await;
    // The slow watcher has its own connection, because it uses up the connection's flow control window.
    let mut slow = connect(address)
        .await
        .watch("p/", Some(WatchOptions::new().with_prefix()))
        .await
        .expect("watching");
    let created = next_response(&mut slow).await;
    assert!(created.created());
    let mut etcd = connect(address).await;
    let mut checks = tokio::task::JoinSet::new();
    for first in 0..STREAMS {
        let options = |prefix: usize| {
            Some(
                WatchOptions::new()
                    .with_prefix()
                    .with_watch_id(prefix as i64 + 1),
            )
        };
        let mut watch = etcd
            .watch(format!("p/{first:05}/"), options(first))
            .await
            .expect("watching");
        for prefix in (first..PREFIXES).step_by(STREAMS).skip(1) {
            watch
                .watch(format!("p/{prefix:05}/"), options(prefix))
                .await
                .expect("sent");
        }
        for _ in 0..PREFIXES / STREAMS {
            let response = next_response(&mut watch).await;
            assert!(response.created() && !response.canceled(), "{response:?}");
        }
        checks.spawn(check_events(watch, PREFIXES / STREAMS));
    }
    for number in 0..KEYS_PER_PREFIX {
        let batch = |first: usize| {
            (first..first + 1000).fold(Batch::new(), |batch, prefix| {
                batch.then_put(key(prefix, number), vec![7; 100])
            })
        };
        let writes =
            stream::iter((0..PREFIXES).step_by(1000)).map(|first| client.batch(batch(first)));
        writes
            .buffer_unordered(2)
            .try_collect::<Vec<_>>()
            .await
            .expect("written");
    }
    checks.join_all().await;
    let peak_mib = peak_memory_mib(&cluster.nodes[0]);
    println!("peak memory before the slow watcher catches up: {peak_mib} MiB");
    assert!(peak_mib < MAX_MEMORY_MIB, "{peak_mib} MiB");

    let mut count = 0;
    let mut last = (revision(created.header()), Vec::new());
    let mut was_cancelled = false;
    while count < PREFIXES * KEYS_PER_PREFIX {
        let response = match tokio::time::timeout(TIMEOUT, slow.message())
            .await
            .expect("a response in time")
        {
            // The node cancels the stream if the writes have taken more than a minute.
            Err(error) if !was_cancelled => {
                // If a message was cut off, the client reports that instead of the node's reason.
                let reasons = ["has not read its response", "Unexpected EOF"];
                let text = error.to_string();
                assert!(reasons.iter().any(|reason| text.contains(reason)), "{text}");
                let cancelled = metric(&cluster.nodes[0], "kvorum_unread_responses_total").await;
                assert_eq!(cancelled, Ok(1.0));

                was_cancelled = true;
                let rest = WatchOptions::new()
                    .with_prefix()
                    .with_start_revision(last.0 + 1);
                slow = etcd.watch("p/", Some(rest)).await.expect("watching");
                continue;
            }
            result => result.expect("no error").expect("the stream is open"),
        };
        assert!(!response.canceled(), "{response:?}");
        for kv in response.events().iter().filter_map(|event| event.kv()) {
            let position = (kv.mod_revision(), kv.key().to_vec());
            assert!(position > last, "{position:?} follows {last:?}");
            (count, last) = (count + 1, position);
        }
    }
    let peak_mib = peak_memory_mib(&cluster.nodes[0]);
    println!("peak memory of the node: {peak_mib} MiB");
    assert!(
        count == PREFIXES * KEYS_PER_PREFIX && peak_mib < MAX_MEMORY_AFTER_CATCH_UP_MIB,
        "{count} events, {peak_mib} MiB"
    );
}
