//! The senders of the commits that a node coordinates. The shards know their transactions only by their ids.

use std::collections::BTreeMap;

use parking_lot::Mutex;

use kvorum_replica::lock_report::LockOwner;
use kvorum_replica::wait_times::WaitTimes;
use kvorum_types::PublicTxnId;

#[derive(Default)]
pub struct RunningCommits(Mutex<BTreeMap<PublicTxnId, WaitTimes>>);

/// Lists a commit until it is dropped.
pub struct ListedCommit<'a> {
    commits: &'a RunningCommits,
    id: PublicTxnId,
}

impl RunningCommits {
    /// Lists the current request, whose transaction's id has this unique part.
    pub fn enter(&self, unique: u128) -> ListedCommit<'_> {
        let id = PublicTxnId::of(unique);
        self.0.lock().insert(id, WaitTimes::current());
        ListedCommit { commits: self, id }
    }

    pub fn owners(&self) -> Vec<LockOwner> {
        let owner = |(id, request): (&PublicTxnId, &WaitTimes)| LockOwner {
            id: *id,
            requester: request.requester().clone(),
        };
        self.0.lock().iter().map(owner).collect()
    }
}

impl Drop for ListedCommit<'_> {
    fn drop(&mut self) {
        self.commits.0.lock().remove(&self.id);
    }
}
