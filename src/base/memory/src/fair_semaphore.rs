//! Limits how much work of one kind runs at once, and shares this limit between accounts.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::tuning::SEMAPHORE_QUEUES;

/// A semaphore of which one caller gets at most half. Others don't wait behind the caller's further requests.
///
/// A caller needs two permits: first one from its own queue, and then one from `all`. A queue has half as many permits
/// as `all`, so the caller's excess requests wait in its queue, where they don't delay other callers. The queue is chosen
/// by a hash of the caller's account, so a few accounts may share one.
pub struct FairSemaphore {
    all: Arc<Semaphore>,
    queues: Vec<Arc<Semaphore>>,
}

/// The right to do one piece of work. It ends when this value is dropped.
pub struct FairPermit {
    _permits: [Option<OwnedSemaphorePermit>; 2],
}

impl FairSemaphore {
    /// Allows `permits` pieces of work at a time.
    pub fn new(permits: usize) -> Self {
        let queues = (0..SEMAPHORE_QUEUES)
            .map(|_| Arc::new(Semaphore::new(permits.div_ceil(2))))
            .collect();
        Self {
            all: Arc::new(Semaphore::new(permits)),
            queues,
        }
    }

    pub(crate) async fn acquire_for(&self, account_id: Option<usize>) -> FairPermit {
        let mut hasher = DefaultHasher::new();
        account_id.hash(&mut hasher);
        let queue = &self.queues[hasher.finish() as usize % SEMAPHORE_QUEUES];
        // Can't fail: the semaphores are never closed.
        let own = queue.clone().acquire_owned().await.ok();
        FairPermit {
            _permits: [own, self.all.clone().acquire_owned().await.ok()],
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::{Duration, timeout};

    use super::*;

    #[tokio::test]
    async fn one_caller_leaves_permits_for_the_others() {
        let semaphore = FairSemaphore::new(2);
        let caller = Some(1);
        let _permit = semaphore.acquire_for(caller).await;
        assert!(
            timeout(Duration::from_millis(1), semaphore.acquire_for(caller))
                .await
                .is_err()
        );
        assert_eq!(semaphore.all.available_permits(), 1);
    }
}
