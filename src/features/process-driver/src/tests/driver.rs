//! Takeovers, order, memory and failures.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{FutureExt, StreamExt};

use super::support::{HOUR_MS, Job, Jobs, NOW_MS, TestStore, key, until};
use crate::tuning::{MANY_TRANSIENT_TIMERS, MAX_WINDOW_BYTES};
use crate::{EngineClock, Freshness, ProcessChange, ShardStore, Timers};
use kvorum_memory::{MemoryLimit, Purpose};
use kvorum_types::codec::keyspace::{partition_shard_starts, partitioned_range};
use kvorum_types::{ErrorKind, KeyRange};

const TIMEOUT: Duration = Duration::from_secs(120);

fn store_with(count: u64, job: impl Fn(u64) -> Job) -> Arc<TestStore> {
    let store = Arc::<TestStore>::default();
    for number in 0..count {
        store.replace(&number.to_string(), Job::default(), job(number));
    }
    store
}

/// Half of the open jobs sleep, and the others wait for a worker.
async fn rows_read_before_the_first_timer(open: u64) -> usize {
    let store = store_with(open, |n| {
        if n % 2 == 0 {
            Job::sleeping(NOW_MS + HOUR_MS + n)
        } else {
            Job::ready(n)
        }
    });
    store.replace("first", Job::default(), Job::sleeping(NOW_MS + 100));
    let jobs = Jobs::lead(&store).await;
    until(|| *jobs.fired.lock() == [key("first")]).await;
    store.0.lock().rows_read
}

#[tokio::test]
async fn the_first_timer_needs_no_more_rows_with_200_000_open_processes_than_with_200() {
    let few = rows_read_before_the_first_timer(200).await;
    assert_eq!(rows_read_before_the_first_timer(200_000).await, few);
    assert!(few < 10, "{few} rows");
}

#[tokio::test]
async fn each_read_of_stored_timers_or_tasks_serves_hundreds_of_them() {
    for count in [4_000, 40_000] {
        let store = store_with(count, |n| Job {
            due_ms: 1 + n,
            ..Job::ready(1 + n)
        });
        let assert_work = |what: &str| {
            let mut rows = store.0.lock();
            let reads = std::mem::take(&mut rows.timestamps) as u64;
            assert!(
                reads <= 16 + count / 256,
                "{reads} reads for {count} {what}"
            );
            let rows_read = std::mem::take(&mut rows.rows_read) as u64;
            assert!(
                rows_read <= 4 * count,
                "{rows_read} rows for {count} {what}"
            );
        };
        let jobs = Jobs::lead(&store).await;
        until(|| jobs.fired.lock().len() as u64 == count).await;
        assert_work("timers");
        for _ in 0..count {
            jobs.poll(Duration::ZERO).await.expect("a task");
        }
        assert_work("tasks");
    }
}

#[tokio::test]
async fn a_new_leader_serves_tasks_by_priority_and_then_oldest_first() {
    const COUNT: u64 = 8_000;
    let store = store_with(COUNT, |n| Job {
        priority: n % 2,
        ..Job::ready(1 + n)
    });
    let jobs = Jobs::lead(&store).await;
    jobs.change(&key("newest"), |job| *job = Job::ready(NOW_MS))
        .await
        .expect("started");
    assert_eq!(
        jobs.driver
            .queues
            .backlog("q")
            .await
            .expect("counted")
            .total()
            .count,
        COUNT + 1
    );
    for number in (1..COUNT).step_by(2).chain((0..COUNT).step_by(2)) {
        assert_eq!(
            jobs.poll(Duration::ZERO).await,
            Some(key(&number.to_string()))
        );
    }
    assert_eq!(
        (
            jobs.poll(Duration::ZERO).await,
            jobs.poll(Duration::ZERO).await
        ),
        (Some(key("newest")), None)
    );
    assert!(store.0.lock().values.is_empty());
}

#[tokio::test]
async fn timers_and_tasks_that_do_not_fit_into_memory_are_read_again() {
    const COUNT: usize = 6_000;
    const NAME_BYTES: usize = 1_000;
    let store = Arc::default();
    let key = |number: usize| key(&format!("{number:NAME_BYTES$}"));
    let jobs = Jobs::lead(&store).await;
    for number in (0..COUNT).map(|nth| nth * 7 % COUNT) {
        let new = Job {
            due_ms: NOW_MS + HOUR_MS + number as u64,
            ..Job::ready(1 + number as u64)
        };
        jobs.change(&key(number), |job| *job = new)
            .await
            .expect("started");
    }
    let [processes, timers, tasks] = jobs.driver.counts();
    assert!(
        processes <= 4_096 && timers.max(tasks) <= MAX_WINDOW_BYTES / NAME_BYTES,
        "{processes} {timers} {tasks}"
    );
    for number in 0..COUNT {
        assert_eq!(jobs.poll(Duration::ZERO).await, Some(key(number)));
    }
    jobs.driver.clock.advance_to(NOW_MS + 2 * HOUR_MS);
    until(|| jobs.fired.lock().len() == COUNT).await;
    assert!(store.0.lock().values.is_empty());
}

#[tokio::test]
async fn timers_and_tasks_survive_a_split_and_a_merge() {
    let store = store_with(600, |n| Job {
        due_ms: NOW_MS,
        ..Job::ready(1 + n)
    });
    let half = KeyRange::new(partitioned_range().start, partition_shard_starts(2).pop());
    let (left, right): (Vec<Bytes>, Vec<Bytes>) = (0..600)
        .map(|n| key(&n.to_string()))
        .partition(|key| half.contains(key));
    for (keys, expected) in [(half, left), (partitioned_range(), right)] {
        let jobs = Jobs::lead_range(&store, keys).await;
        until(|| jobs.fired.lock().len() == expected.len()).await;
        for key in expected.into_iter().map(Some).chain([None]) {
            assert_eq!(jobs.poll(Duration::ZERO).await, key);
        }
        jobs.driver.stop();
    }
    assert!(store.0.lock().values.is_empty());
}

#[tokio::test]
async fn two_leaders_fire_each_timer_once() {
    let store = store_with(500, |n| Job::sleeping(NOW_MS + n % 50));
    let (old, new) = tokio::join!(Jobs::lead(&store), Jobs::lead(&store));
    let fired = || old.fired.lock().len() + new.fired.lock().len();
    until(|| store.0.lock().values.is_empty() && fired() >= 500).await;
    assert_eq!(fired(), 500);
}

#[tokio::test]
async fn the_changes_of_other_writers_are_noticed() {
    let store = Arc::default();
    let late = Job::sleeping(NOW_MS + HOUR_MS);
    let jobs = Jobs::lead(&store).await;
    jobs.change(&key("cached"), |job| *job = late)
        .await
        .expect("started");
    store.replace("cached", late, Job::sleeping(NOW_MS + 50));
    store.replace("new", Job::default(), Job::ready(1));
    assert_eq!(jobs.poll(TIMEOUT).await, Some(key("new")));
    until(|| store.0.lock().values.is_empty() && jobs.driver.counts() == [0; 3]).await;
}

#[tokio::test]
async fn no_task_is_lost_if_a_commit_fails_or_a_worker_disconnects() {
    let store = Arc::default();
    let jobs = Jobs::lead(&store).await;
    store.0.lock().failure = Some(true);
    jobs.change(&key("a"), |job| *job = Job::ready(1))
        .await
        .expect_err("the reply is lost");
    until(|| jobs.driver.queues.known_backlog("q") == 1).await;
    assert!(jobs.poll(TIMEOUT).now_or_never().is_none());
    until(|| jobs.driver.queues.known_backlog("q") == 1).await;
    store.0.lock().failure = Some(false);
    assert_eq!(jobs.poll(TIMEOUT).await, Some(key("a")));
}

#[tokio::test]
async fn a_step_that_renews_a_timeout_reads_nothing_and_writes_only_the_head() {
    let store = Arc::default();
    let jobs = Jobs::lead(&store).await;
    let step = async |steps| {
        let due_ms = (NOW_MS + HOUR_MS).next_multiple_of(1 << 16) + steps;
        jobs.change(&key("a"), |job| {
            *job = Job {
                steps,
                ..Job::sleeping(due_ms)
            }
        })
        .await
        .expect("stepped");
        let rows = store.0.lock();
        (rows.rows_read, rows.rows_written, rows.commits)
    };
    let (read, written, commits) = step(1).await;
    assert_eq!(step(2).await, (read, written + 1, commits + 1));
    // The row of this timeout is due early, but the timeout is not.
    let due_ms = jobs.driver.clock.now_ms() + 50;
    jobs.change(&key("a"), |job| job.due_ms = due_ms)
        .await
        .expect("stepped");
    until(|| store.0.lock().values.is_empty()).await;
}

async fn heartbeats(jobs: &Jobs, key: &Bytes) -> u64 {
    let mut read = |job: &mut Job| (ProcessChange::default(), job.heartbeats);
    let changed = jobs.driver.change(key, Freshness::Cached, &mut read).await;
    changed.expect("read").0
}

/// Sends two heartbeats for each job. Returns the number of cached jobs, their memory, and the commits for heartbeats.
async fn heartbeat_costs(count: u64) -> (usize, usize, u64) {
    let store = store_with(count, |_| Job::sleeping(NOW_MS + HOUR_MS));
    let limit = MemoryLimit::new(1 << 20);
    let jobs = Jobs::lead_within(&store, partitioned_range(), &limit).await;
    let keys = Vec::from_iter((0..count).map(|number| key(&number.to_string())));
    for key in keys.iter().chain(&keys) {
        jobs.change(key, |job| job.heartbeats += 1)
            .await
            .expect("recorded");
    }
    for key in &keys {
        assert_eq!(heartbeats(&jobs, key).await, 2);
    }
    let commits = store.0.lock().commits - count;
    (
        jobs.driver.counts()[0],
        limit.used_bytes(Purpose::Caches),
        commits,
    )
}

#[tokio::test]
async fn unstored_changes_are_committed_once_the_cache_is_full() {
    let (cached, _, commits) = heartbeat_costs(50).await;
    assert_eq!((cached, commits), (50, 0));
    let (few, few_bytes, _) = heartbeat_costs(500).await;
    let (many, many_bytes, commits) = heartbeat_costs(5_000).await;
    assert_eq!((many, many_bytes), (few, few_bytes));
    assert!(many_bytes <= (1 << 20) * 3 / 16 && commits <= 2 * 5_000);
}

#[tokio::test]
async fn unstored_changes_survive_a_failed_commit_that_would_have_ended_the_process() {
    let store = store_with(1, |_| Job::sleeping(NOW_MS + HOUR_MS));
    let jobs = Jobs::lead(&store).await;
    jobs.change(&key("0"), |job| job.heartbeats = 1)
        .await
        .expect("recorded");
    store.0.lock().failure = Some(false);
    jobs.change(&key("0"), |job| job.due_ms = 0)
        .await
        .expect_err("the commit fails");
    assert_eq!(heartbeats(&jobs, &key("0")).await, 1);
}

#[tokio::test]
async fn each_transient_timer_is_returned_once_in_order_of_its_due_time() {
    let timers = Timers::default();
    let store = TestStore::default();
    let clock = EngineClock::new(false, |_| NOW_MS);
    for (name, hours) in [
        ("b", Some(20)),
        ("a", Some(30)),
        ("c", Some(10)),
        ("c", Some(25)),
        ("b", None),
    ] {
        timers.set(&key(name), hours.map(|hours| hours * HOUR_MS));
    }
    assert_eq!((timers.first_ms(), timers.count()), (Some(25 * HOUR_MS), 2));
    for (hours, expected) in [(24, None), (40, Some("c")), (40, Some("a")), (40, None)] {
        clock.advance_to(hours * HOUR_MS);
        assert_eq!(
            timers.pop_due(&store, &clock).await.expect("no read"),
            expected.map(key)
        );
    }
    assert_eq!(timers.first_ms(), None);
}

#[tokio::test]
async fn a_jump_of_the_clock_ends_the_wait_for_a_timer() {
    let timers = Timers::default();
    let store = TestStore::default();
    let clock = EngineClock::new(false, |_| NOW_MS);
    timers.set(&key("a"), Some(HOUR_MS));
    let mut next = std::pin::pin!(timers.next_due(&store, &clock));
    assert!(next.as_mut().now_or_never().is_none());
    clock.advance_to(HOUR_MS);
    assert_eq!(
        tokio::time::timeout(TIMEOUT, next)
            .await
            .expect("the timer is due"),
        key("a")
    );
}

#[tokio::test]
async fn retries_precede_an_older_stored_timer_only_if_there_are_many() {
    for (retries, first_letter) in [(1, b's'), (MANY_TRANSIENT_TIMERS, b'r')] {
        let timers = Timers::default();
        let store = TestStore::default();
        let clock = EngineClock::new(false, |_| NOW_MS);
        timers.move_stored(&key("stored"), None, Some(HOUR_MS));
        for number in 0..retries {
            timers.set_at_most(&key(&format!("retry {number}")), NOW_MS);
        }
        clock.advance_to(NOW_MS);
        assert_eq!(timers.next_due(&store, &clock).await[3], first_letter);
    }
}

#[tokio::test]
async fn a_deletion_fills_its_transactions_and_ends_with_the_last_keys() {
    for (rows_per_range, transactions) in [(3, 1), (1_200, 3)] {
        let store = Arc::<TestStore>::default();
        let head = [Bytes::from("head")];
        let rows =
            (0..rows_per_range).flat_map(|row| ["a", "b"].map(|range| format!("{range}{row}")));
        let keys = rows.chain(["head".into(), "other".into()]);
        let at = store.write(keys.map(|key| Job::sleeping(1).head(&key.into())).collect());
        let shard: Arc<dyn ShardStore> = store.clone();
        let ranges = ["a", "b"].map(KeyRange::prefix);
        let deleted = shard.subscribe(|_| true);
        let outdated = shard.delete(&ranges, head.to_vec(), at.prev(), &head).await;
        assert_eq!(
            outdated.map_err(|error| error.kind),
            Err(ErrorKind::Conflict)
        );
        shard
            .delete(&ranges, head.to_vec(), at, &head)
            .await
            .expect("deletes");
        assert_eq!(store.0.lock().commits, 1 + transactions);
        assert!(store.0.lock().values.keys().eq(["other"]));
        assert_eq!(
            deleted.skip(2 * rows_per_range).next().await,
            Some(("head".into(), true))
        );
    }
}
