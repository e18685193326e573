//! Background tasks for a shard, which run only on the node that leads the shard.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use kvorum_multiraft::LeaderToken;
use kvorum_platform::AlignedTimer;
use kvorum_types::{Error, Result};

/// Waits for the next round of a periodic task, and returns the task's owner. Returns `None` when the node stops.
pub async fn next_tick<T>(
    timer: &mut AlignedTimer,
    owner: &Weak<T>,
    stopping: &CancellationToken,
) -> Option<Arc<T>> {
    stopping.run_until_cancelled(timer.tick()).await?;
    owner.upgrade()
}

/// Returns a part of the node for a background task, or `Unavailable` if it has been dropped.
pub fn upgrade<T>(part: &Weak<T>) -> Result<Arc<T>> {
    part.upgrade()
        .ok_or_else(|| Error::unavailable("the node is stopping"))
}

/// A handle to a running task. Other components get it from `LeaderTasks`, for example to send commands to
/// the task.
pub trait LeaderTask {
    /// Called before the task is aborted.
    fn stop(&self) {}
}

impl LeaderTask for () {}

/// A set of tasks of the same kind. The owner starts a task when this node becomes the leader of a shard.
/// When this node is no longer the leader, the owner stops the task with [`retain`](Self::retain).
pub struct LeaderTasks<K, T: LeaderTask>(Mutex<Tasks<K, T>>);

struct Tasks<K, T: LeaderTask> {
    running: HashMap<K, RunningTask<T>>,
    is_closed: bool,
}

struct RunningTask<T: LeaderTask> {
    leadership: Option<LeaderToken>,
    task: Arc<T>,
    handles: Vec<AbortOnDropHandle<()>>,
}

impl<T: LeaderTask> Drop for RunningTask<T> {
    fn drop(&mut self) {
        self.task.stop();
    }
}

impl<K, T: LeaderTask> Default for LeaderTasks<K, T> {
    fn default() -> Self {
        Self(Mutex::new(Tasks {
            running: HashMap::new(),
            is_closed: false,
        }))
    }
}

impl<K: Eq + Hash, T: LeaderTask> LeaderTasks<K, T> {
    /// Returns the task with the given key, and starts it if it is not running. A task of an earlier leader
    /// term is replaced. `leadership` is `None` for tasks that don't depend on the leader term.
    ///
    /// # Errors
    ///
    /// `Unavailable` after [`close`](Self::close).
    pub fn start(
        &self,
        key: K,
        leadership: Option<LeaderToken>,
        start: impl FnOnce() -> (Arc<T>, Vec<JoinHandle<()>>),
    ) -> Result<Arc<T>> {
        let mut tasks = self.0.lock();
        if tasks.is_closed {
            return Err(Error::unavailable(
                "the node is stopping: retry on another node",
            ));
        }
        if let Some(running) = tasks.running.get(&key)
            && running.leadership == leadership
        {
            return Ok(running.task.clone());
        }

        // Replacing the entry of an earlier term stops its task.
        let (task, handles) = start();
        let running = RunningTask {
            leadership,
            task: task.clone(),
            handles: handles.into_iter().map(AbortOnDropHandle::new).collect(),
        };
        tasks.running.insert(key, running);
        Ok(task)
    }

    pub fn get(&self, key: &K) -> Option<Arc<T>> {
        let tasks = self.0.lock();
        tasks.running.get(key).map(|running| running.task.clone())
    }

    pub fn all(&self) -> Vec<Arc<T>> {
        let tasks = self.0.lock();
        let running = tasks.running.values();
        running.map(|running| running.task.clone()).collect()
    }

    /// Stops the tasks for which `predicate` returns false. Also removes tasks that have ended, so that they
    /// can be started again.
    pub fn retain(&self, predicate: impl Fn(&K) -> bool) {
        let has_ended =
            |running: &RunningTask<T>| running.handles.iter().any(AbortOnDropHandle::is_finished);
        self.0
            .lock()
            .running
            .retain(|key, running| predicate(key) && !has_ended(running));
    }

    pub fn clear(&self) {
        self.0.lock().running.clear();
    }

    /// Stops all tasks, and prevents new ones from being started.
    pub fn close(&self) {
        let mut tasks = self.0.lock();
        tasks.is_closed = true;
        tasks.running.clear();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use super::*;

    #[derive(Default)]
    struct StopCounter(AtomicU32);

    impl LeaderTask for StopCounter {
        fn stop(&self) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    fn endless() -> (Arc<StopCounter>, Vec<JoinHandle<()>>) {
        (
            Arc::default(),
            vec![kvorum_platform::task::spawn(std::future::pending())],
        )
    }

    #[tokio::test]
    async fn a_task_is_started_once_and_stopped_by_retain() {
        let tasks = LeaderTasks::default();
        let first = tasks.start("a", None, endless).expect("started");
        let again = tasks.start("a", None, endless).expect("running");
        assert!(Arc::ptr_eq(&first, &again));
        tasks.retain(|key| *key == "a");
        assert_eq!((tasks.all().len(), first.0.load(Ordering::Relaxed)), (1, 0));
        tasks.retain(|key| *key == "b");
        assert_eq!((tasks.all().len(), first.0.load(Ordering::Relaxed)), (0, 1));
    }

    #[tokio::test]
    async fn a_task_that_has_ended_can_be_started_again() {
        let tasks = LeaderTasks::default();
        let short = || {
            (
                Arc::<StopCounter>::default(),
                vec![kvorum_platform::task::spawn(async {})],
            )
        };
        tasks.start("a", None, short).expect("started");
        while tasks.get(&"a").is_some() {
            tokio::task::yield_now().await;
            tasks.retain(|_| true);
        }
        tasks.start("a", None, endless).expect("started again");
        assert_eq!(tasks.all().len(), 1);
    }

    #[tokio::test]
    async fn no_task_can_be_started_after_closing() {
        let tasks = LeaderTasks::default();
        let task = tasks.start("a", None, endless).expect("started");
        tasks.close();
        assert_eq!(task.0.load(Ordering::Relaxed), 1);
        assert!(tasks.start("b", None, endless).is_err());
    }
}
