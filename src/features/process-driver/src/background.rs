//! Limits the work that an engine does in the background, such as firing timers.

use std::sync::Arc;

use tokio::sync::Semaphore;

use crate::tuning::MAX_BACKGROUND_TASKS;
use kvorum_platform::TaskGroup;

pub struct BackgroundWork {
    permits: Arc<Semaphore>,
    tasks: TaskGroup,
}

impl Default for BackgroundWork {
    fn default() -> Self {
        Self {
            permits: Arc::new(Semaphore::new(MAX_BACKGROUND_TASKS)),
            tasks: TaskGroup::default(),
        }
    }
}

impl BackgroundWork {
    /// Runs `work` in the background. If 256 tasks are already running, first waits until one of them has finished.
    pub async fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        // The semaphore is never closed.
        let permit = self.permits.clone().acquire_owned().await;
        self.tasks.spawn(async move {
            work.await;
            drop(permit);
        });
    }

    pub fn is_idle(&self) -> bool {
        self.permits.available_permits() == MAX_BACKGROUND_TASKS
    }
}
