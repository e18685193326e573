//! Decides when a stream answers its progress requests.
//!
//! The answer is one revision for all watchers. It must not be older than an event that was sent, because the client
//! would receive this event again after resuming. A busy feed is always ahead of an idle one. So a stream with several
//! feeds briefly holds back the events after the requested revision, until all feeds have reached it.

use tokio::time::Instant;

use super::watchers::StreamWatchers;
use crate::tuning::{FEED_LIVE_TIME, PROGRESS_HOLD_TIME};

/// The unanswered progress requests of a stream.
#[derive(Clone, Copy)]
pub struct RequestedProgress {
    /// The revision that the next answer must reach. Later requests don't raise it, or they could postpone it forever.
    pub oldest: i64,
    /// The revision of the latest request. If the next answer doesn't reach it, another answer follows.
    pub newest: i64,
    /// The time until which the events after `oldest` may be held back.
    pub hold_until: Instant,
}

impl RequestedProgress {
    pub fn new(revision: i64) -> Self {
        Self {
            oldest: revision,
            newest: revision,
            hold_until: Instant::now() + PROGRESS_HOLD_TIME,
        }
    }

    /// Whether the events after `oldest` must wait. They don't wait for a feed that is known to be unavailable.
    pub fn holds_events(&self, watchers: &StreamWatchers) -> bool {
        watchers.groups.len() > 1
            && Instant::now() < self.hold_until
            && watchers.feeds().all(|feed| feed.silence() < FEED_LIVE_TIME)
    }

    /// Starts another attempt if the previous one has not brought all feeds to the same revision in time.
    pub fn retried(self, watchers: &StreamWatchers) -> Self {
        if watchers.groups.len() <= 1 || Instant::now() < self.hold_until {
            return self;
        }
        // Since the hold has ended, a feed may have delivered events after the requested revision. The answer must not
        // be older than these events, so the new attempt aims at the position of the feed that is furthest ahead.
        let mut revision = self.newest;
        for feed in watchers.feeds() {
            revision = revision.max(feed.cache().position);
        }
        Self::new(revision)
    }

    /// Whether the stream may answer with `position`, up to which its attached watchers have all events.
    ///
    /// The answer applies to every watcher. So none may still be catching up, and none may be past `position`.
    pub fn is_reached(&self, position: i64, watchers: &StreamWatchers) -> bool {
        position >= self.oldest
            && watchers.groups.values().all(|group| {
                group.behind.is_empty()
                    && group
                        .by_id
                        .values()
                        .all(|watcher| watcher.after <= position)
            })
    }
}
