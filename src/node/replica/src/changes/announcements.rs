//! Keeps the leader from delaying the entries for a follower that has subscribers.
//!
//! There is no separate message for such an *announcement*. The follower requests a read index for no keys and ignores the
//! result, because the leader sends the next entries at once after each such request.

use tokio::time::Instant;

use crate::read_index::ReadRequirement;
use crate::replica::Replica;
use crate::tuning::CATCH_UP_TIMEOUT;
use kvorum_platform::task;

impl Replica {
    /// Tells the leader that this follower has subscribers, so that the leader doesn't delay their changes.
    pub(super) fn announce_subscribers(&self) {
        let applied_index = self.group.applied_index();
        let Some(leader) = self.group.leadership().other_leader() else {
            return;
        };
        let data = self.group.replica();

        // An announcement covers a number of entries. This records a new one if the last one is about to run out, or
        // went to another leader.
        let must_announce = data.needed_index.begin_announcement(leader, applied_index);
        if !must_announce {
            return;
        }

        let read_indexes = self.context.read_indexes.clone();
        let deadline = Instant::now() + CATCH_UP_TIMEOUT;
        let group = self.group.clone();
        task::spawn(async move {
            let need = ReadRequirement::Latest(Vec::new());
            // An error affects only latency: the leader may delay changes until the next announcement.
            let _ = read_indexes.fetch(leader, &group, need, deadline).await;
        });
    }

    /// Announces the subscribers after each entry. Never returns. Only one caller at a time wakes up for the entries.
    pub(super) async fn keep_announcing(&self) {
        let _turn = self.announcer.lock().await;
        let mut applied = self.group.watch_applied();
        while applied.changed().await.is_ok() {
            self.announce_subscribers();
        }
        std::future::pending().await
    }
}
