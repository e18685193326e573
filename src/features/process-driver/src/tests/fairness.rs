//! Fairness keys and the statistics of backlogs, on stored rows.

use std::sync::Arc;

use tokio_util::sync::CancellationToken;

use super::support::{Jobs, TestStore, key, until};
use crate::queues::{PollResult, TaskQueues};
use crate::{EngineShard, IndexEntries, ProcessEngine, ReadyTask};
use kvorum_types::codec::keyspace::partitioned_range;

/// More tasks than fit into memory.
const MANY: u64 = 20_000;

struct QueueLeader {
    store: Arc<TestStore>,
    queues: Arc<TaskQueues<()>>,
}

impl QueueLeader {
    async fn new(store: Arc<TestStore>) -> Self {
        let queues = TaskQueues::new(
            EngineShard {
                store: store.clone(),
                keys: partitioned_range(),
            },
            Jobs::ROWS,
        );
        queues.recover_finish_tags().await.expect("read");
        Self { store, queues }
    }

    /// Adds the tasks of a tenant. Each task's number is also its time. The tenant `-` has no fairness key.
    fn add(&self, tenant: char, count: u64, priority: u8, weight: f32) {
        for _ in 0..count {
            let number = self.store.0.lock().commits;
            let mut task = ReadyTask {
                queue: "q".to_owned(),
                priority,
                ready_ms: number,
                ..ReadyTask::default()
            };
            if tenant != '-' {
                task.finish_tag = self.queues.assign_finish_tag(&task, tenant.into(), weight);
            }
            let process = key(&format!("{tenant}{number}"));
            let mut writes = Vec::new();
            let index_entries = IndexEntries::new(None, [(number, task.clone())]);
            Jobs::ROWS.write_index_entries(
                &process,
                &IndexEntries::default(),
                &index_entries,
                &mut writes,
            );
            self.store.write(writes);
            self.queues.push("q", &process, number, &task, true);
        }
    }

    /// Returns the tenants and the numbers of the next tasks. Their rows remain.
    async fn take(&self, count: u64) -> (String, Vec<u64>) {
        let mut taken = Vec::new();
        for _ in 0..count {
            self.queues.read_next("q").await.expect("read");
            let Ok(PollResult::Ready(tasks)) = self.queues.poll("q", "w", 1, false) else {
                panic!("no wait")
            };
            taken.extend(tasks);
        }
        taken
            .into_iter()
            .map(|(process, number)| (char::from(process[3]), number))
            .unzip()
    }
}

#[tokio::test]
async fn keys_take_turns_by_weight_within_a_priority() {
    let leader = QueueLeader::new(Arc::default()).await;
    leader.add('-', 20, 0, 1.0);
    leader.add('a', 20, 0, 1.0);
    assert_eq!(leader.take(6).await.0, "-a-a-a");
    // A key gets no credit for the time in which it had no tasks.
    leader.add('b', 4, 0, 2.0);
    leader.add('c', 2, 1, 0.001);
    assert_eq!(leader.take(12).await.0, "ccb-abb-ab-a");
}

#[tokio::test]
async fn a_backlog_beyond_the_memory_is_fair_and_stays_so_under_a_new_leader() {
    let first = QueueLeader::new(Arc::default()).await;
    first.add('a', MANY, 0, 1.0);
    first.add('b', 2, 0, 1.0);
    assert!((first.queues.known_backlog("q") as u64) < MANY);
    assert_eq!(first.take(6).await.0, "ababaa");

    let second = QueueLeader::new(first.store).await;
    second.add('a', 1, 0, 1.0);
    second.add('c', 2, 0, 1.0);
    assert_eq!(second.take(7).await.0, "ababcac");
    let expected: Vec<_> = (3..MANY).chain([MANY + 2]).collect();
    assert!(
        second.take(MANY).await.1 == expected,
        "the tasks of a key keep their order"
    );
}

#[tokio::test]
async fn many_small_keys_do_not_displace_a_large_one() {
    let leader = QueueLeader::new(Arc::default()).await;
    leader.add('a', 9, 0, 1.0);
    let task = ReadyTask {
        queue: "q".to_owned(),
        ..ReadyTask::default()
    };
    let assign = |key_hash| {
        leader
            .queues
            .assign_finish_tag(&task, key_hash, 1.0)
            .expect("known")
            .number
    };
    let stride = assign(1_000);
    assert!((1_001..70_000).all(|key_hash| assign(key_hash) == stride));
    assert_eq!([assign(1_000), assign('a'.into())], [stride, 10 * stride]);
}

#[tokio::test]
async fn a_new_leader_knows_the_backlog_of_a_queue_without_workers() {
    let first = QueueLeader::new(Arc::default()).await;
    first.queues.read_next("q").await.expect("read");
    first.add('a', 3, 0, 1.0);
    first.add('-', 4, 0, 1.0);
    first.add('-', 2, 7, 1.0);
    let from_memory = first.queues.backlog("q").await.expect("counted");
    let by_priority: Vec<_> = from_memory
        .0
        .iter()
        .map(|(priority, it)| (*priority, it.count, it.oldest_ms))
        .collect();
    assert_eq!(
        (by_priority, first.store.0.lock().rows_read),
        (vec![(0, 7, Some(0)), (7, 2, Some(7))], 0)
    );

    let second = QueueLeader::new(first.store).await;
    let stopping = CancellationToken::new();
    assert!(
        second.queues.backlogs(&stopping).is_empty(),
        "an unknown backlog is not reported as zero"
    );
    until(|| second.queues.backlogs(&stopping).get("q") == Some(&from_memory)).await;
    assert_eq!(
        second.queues.backlog("q").await.expect("counted"),
        from_memory
    );
}
