//! Task queues, without a driver.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;

use super::support::{Job, Jobs, TestStore, key};
use crate::pollers::{MAX_BATCH_BYTES, PolledTasks, Poller};
use crate::queues::{PollResult, TaskQueues};
use crate::task_index::Subqueue;
use crate::tuning::{MAX_POLLERS, SWEEP_QUEUES};
use crate::{EngineShard, ProcessEngine, QueueRate, ReadyTask, TokenBuckets};
use kvorum_types::codec::keyspace::partitioned_range;

fn queues() -> Arc<TaskQueues<()>> {
    let queues = TaskQueues::new(
        EngineShard {
            store: Arc::<TestStore>::default(),
            keys: partitioned_range(),
        },
        Jobs::ROWS,
    );
    for subqueue in Subqueue::ALL {
        queues.skip_initial_read(subqueue);
    }
    queues
}

fn set_limit(queues: &TaskQueues<()>, buckets: Arc<TokenBuckets>, tasks_per_s: f64) {
    let reserve = move |rate: QueueRate| std::future::ready(buckets.reserve(&rate)).boxed();
    queues.permit_source.get_or_init(|| Box::new(reserve));
    queues.set_limit(
        "q",
        Some(QueueRate {
            name: "q".to_owned(),
            tasks_per_s,
        }),
    );
}

fn ready() -> ReadyTask {
    ReadyTask {
        queue: "q".to_owned(),
        ..ReadyTask::default()
    }
}

fn push(queues: &TaskQueues<()>, name: &str, task: ReadyTask) {
    queues.push("q", &key(name), 0, &task, true);
}

/// Returns the names of the processes, which have one letter each.
fn take(queues: &TaskQueues<()>, max: usize) -> String {
    queues
        .read_next("q")
        .now_or_never()
        .expect("nothing to read")
        .expect("reserved");
    let Ok(PollResult::Ready(tasks)) = queues.poll("q", "w", max, false) else {
        panic!("the poll should not wait")
    };
    tasks.iter().map(|(key, _)| char::from(key[3])).collect()
}

fn wait(queues: &TaskQueues<()>, queue: &str, worker: &str) -> PolledTasks<()> {
    let Ok(PollResult::Wait(polled)) = queues.poll(queue, worker, 1, true) else {
        panic!("the poll should wait")
    };
    polled
}

#[test]
fn tasks_are_ordered_by_priority_then_by_age() {
    let queues = queues();
    for (name, priority, ready_ms) in [
        ("c", 0, 1),
        ("d", 5, 2),
        ("a", 0, 3),
        ("b", 5, 4),
        ("c", 0, 1),
    ] {
        push(
            &queues,
            name,
            ReadyTask {
                priority,
                ready_ms,
                ..ready()
            },
        );
    }
    assert_eq!(take(&queues, 3), "dbc");
    wait(&queues, "other", "w");
    assert_eq!(queues.known_backlog("q"), 1);
}

#[test]
fn waiting_workers_are_served_in_order_and_disconnected_ones_skipped() {
    let queues = queues();
    let [first, second, third] = ["1", "2", "3"].map(|worker| wait(&queues, "q", worker));
    drop(first);
    push(&queues, "a", ready());
    assert!(
        queues.waiting_offer("q", 1).is_none(),
        "the queued task comes first"
    );
    let matches = queues.match_pollers();
    assert_eq!((matches.pairs.len(), matches.delay), (1, None));
    assert_eq!(
        (&matches.pairs[0].0.0, &*matches.pairs[0].1.worker),
        (&key("a"), "2")
    );
    drop((second, third));
    assert!(queues.waiting_offer("q", 1).is_none());
}

#[test]
fn a_task_is_removed_from_both_of_its_queues() {
    let queues = queues();
    let task = ReadyTask {
        preferred_queue: Some("other".to_owned()),
        ..ready()
    };
    queues.push("other", &key("a"), 0, &task, false);
    push(&queues, "a", task.clone());
    push(&queues, "b", ready());
    queues.remove(&key("a"), 0, &task);
    queues.remove(&key("a"), 0, &task);
    assert_eq!(
        (queues.known_backlog("other"), &*take(&queues, 9)),
        (0, "b")
    );
}

#[test]
fn one_poll_takes_a_bounded_size_but_at_least_one_task() {
    let queues = queues();
    for (name, size_bytes) in [
        ("a", MAX_BATCH_BYTES * 3),
        ("b", MAX_BATCH_BYTES / 2),
        ("c", MAX_BATCH_BYTES / 2),
        ("d", 1),
    ] {
        push(
            &queues,
            name,
            ReadyTask {
                size_bytes,
                ..ready()
            },
        );
    }
    assert_eq!([(); 3].map(|()| take(&queues, 9)), ["a", "bc", "d"]);
    // The size of a queued task can grow.
    for (name, size_bytes) in [("e", 1), ("f", 1), ("f", MAX_BATCH_BYTES)] {
        push(
            &queues,
            name,
            ReadyTask {
                size_bytes,
                ..ready()
            },
        );
    }
    assert_eq!(take(&queues, 9), "e");
}

#[tokio::test]
async fn closing_ends_all_waits() {
    let queues = queues();
    let mut before = wait(&queues, "q", "w");
    queues.close();
    assert!(
        before.tasks.recv().await.is_none() && wait(&queues, "q", "w").tasks.recv().await.is_none()
    );
    assert!(queues.watch("q").await.is_err());
}

#[test]
fn a_rate_limit_delays_tasks() {
    let queues = queues();
    set_limit(&queues, Arc::default(), 0.001);
    push(&queues, "a", ready());
    push(&queues, "b", ready());
    assert_eq!(take(&queues, 2), "a");
    // Task a was not dispatched after all, so it doesn't count towards the rate limit.
    drop(queues.offer(Poller::direct("q", "w", &PolledTasks::direct().0)));
    push(&queues, "a", ready());
    assert_eq!(take(&queues, 2), "a");
    let _waiting = wait(&queues, "q", "w");
    let mut watch = queues.watch("q");
    let matches = queues.match_pollers();
    assert!(matches.pairs.is_empty() && matches.delay.is_some());
    // The limit also applies to watchers and to polls that don't wait.
    assert!(watch.try_recv().is_err() && take(&queues, 2).is_empty());
    queues.set_limit("q", None);
    assert_eq!(queues.match_pollers().pairs.len(), 1);
    assert!(
        watch.try_recv().is_err(),
        "the waiting worker took the task"
    );
}

#[test]
fn shards_share_a_rate_limit_and_follow_its_changes() {
    let shards = [queues(), queues(), queues()];
    let buckets = Arc::<TokenBuckets>::default();
    for shard in &shards {
        set_limit(shard, buckets.clone(), 0.001);
    }
    for name in ["a", "b"] {
        push(&shards[1], name, ready());
        push(&shards[2], name, ready());
    }
    assert_eq!(
        shards.each_ref().map(|shard| take(shard, 9)),
        ["", "a", ""],
        "an idle shard uses no permit"
    );
    assert!(shards[2].is_throttled("q"));
    set_limit(&shards[2], buckets.clone(), 0.0);
    assert_eq!(take(&shards[2], 9), "");
    // The reservation at the low rate must not delay the tasks any longer.
    set_limit(&shards[2], buckets, 1_000.0);
    let mut taken = take(&shards[2], 9);
    std::thread::sleep(Duration::from_millis(60));
    taken += &take(&shards[2], 9);
    assert_eq!(taken, "ab");
}

#[test]
fn watchers_are_notified_once_the_rate_limit_permits_a_task() {
    let queues = queues();
    set_limit(&queues, Arc::default(), 0.001);
    push(&queues, "a", ready());
    push(&queues, "b", ready());
    assert_eq!(take(&queues, 1), "a");
    let mut watch = queues.watch("q");
    assert!(queues.match_pollers().delay.is_some() && watch.try_recv().is_err());
    queues.set_limit("q", None);
    assert!(queues.match_pollers().pairs.is_empty());
    watch.try_recv().expect("a task may be taken");
    assert_eq!(take(&queues, 1), "b");
}

#[test]
fn the_oldest_watcher_is_dropped_when_there_are_too_many() {
    let queues = queues();
    let mut watches: Vec<_> = (0..=MAX_POLLERS).map(|_| queues.watch("q")).collect();
    push(&queues, "a", ready());
    queues.match_pollers();
    assert_eq!(
        watches
            .iter_mut()
            .filter_map(|watch| watch.try_recv().ok())
            .count(),
        MAX_POLLERS
    );
}

#[test]
fn queues_that_were_only_watched_are_removed() {
    let queues = queues();
    for number in 0..10 * SWEEP_QUEUES {
        drop(queues.watch(&number.to_string()));
    }
    assert!(queues.counts().len() <= SWEEP_QUEUES);
}

#[tokio::test]
async fn a_stalled_read_does_not_delay_other_queues() {
    let store = Arc::<TestStore>::default();
    store.replace("a", Job::default(), Job::ready(1));
    store.0.lock().stalled_suffix = Some("slow");
    let queues = TaskQueues::<()>::new(
        EngineShard {
            store,
            keys: partitioned_range(),
        },
        Jobs::ROWS,
    );
    let _polls = ["slow", "q"].map(|queue| wait(&queues, queue, "w"));
    let pairs = tokio::time::timeout(Duration::from_secs(120), queues.next_matches()).await;
    assert_eq!(pairs.expect("the other queue is read")[0].0, (key("a"), 0));
}
