//! The requests of an [append stream](super::append_stream) that have no response yet, and the one that is held back.
//!
//! If the commit index advances and there are no new entries, openraft produces a *commit-only* request. It is held for
//! a short time. Under write load, the next request with entries also carries the commit index, which saves two messages
//! per entry and follower:
//!
//! ```text
//! from openraft   entry 7   commit 7   entry 8              commit 8
//! sent            entry 7   (held)     entry 8, commit 7    (held) ... commit 8
//! ```

use std::collections::VecDeque;

use super::append_stream::AppendRequest;
use super::send_times::{SentEntries, SentPosition};
use crate::tuning::{APPEND_WINDOW_BYTES, APPEND_WINDOW_REQUESTS};
use kvorum_platform::BytePermit;
use kvorum_raft_log::entry::LogId;

#[derive(Default)]
pub(super) struct AppendWindow {
    in_flight: VecDeque<InFlightRequest>,
    in_flight_bytes: usize,
    /// A commit-only request that has not been sent.
    pub held: Option<AppendRequest>,
    /// Whether the follower has accepted a request of this stream. If so, its log is known to match the
    /// leader's log.
    matched: bool,
    pub sent: SentPosition,
}

struct InFlightRequest {
    size_bytes: usize,
    /// The last entry that the follower has once it has accepted the request.
    last: Option<LogId>,
    entries: usize,
    _permit: Option<BytePermit>,
}

impl AppendWindow {
    /// Returns the entries of the oldest request. Returns `None` if its response doesn't show how fast the follower is:
    /// if it has no entries, or if the follower has not accepted a request yet.
    pub fn oldest_entries(&self) -> Option<SentEntries> {
        if !self.matched {
            return None;
        }
        let oldest = self.in_flight.front()?;
        Some(SentEntries {
            last: oldest.last?,
            mean_bytes: oldest.size_bytes.checked_div(oldest.entries)?,
        })
    }

    pub fn awaits_response(&self) -> bool {
        !self.in_flight.is_empty()
    }

    pub fn is_idle(&self) -> bool {
        self.in_flight.is_empty() && self.held.is_none()
    }

    pub fn has_capacity(&self) -> bool {
        self.in_flight.len() < APPEND_WINDOW_REQUESTS && self.in_flight_bytes < APPEND_WINDOW_BYTES
    }

    /// Returns `request` if it must be sent now, and holds it otherwise. A previously held request is dropped
    /// in both cases, because `request` has at least the same commit index.
    pub fn offer(&mut self, request: AppendRequest) -> Option<AppendRequest> {
        // Don't hold any request until the follower has accepted one: openraft may use these requests to find
        // the last matching entry.
        let only_commits =
            self.matched && request.entries.is_empty() && request.prev_log_id.is_some();
        if only_commits {
            self.held = Some(request);
            return None;
        }
        self.held = None;
        Some(request)
    }

    pub fn record_sent(
        &mut self,
        request: &AppendRequest,
        size_bytes: usize,
        permit: Option<BytePermit>,
    ) {
        let last = last_log_id(request);
        let entries = request.entries.len();
        self.in_flight.push_back(InFlightRequest {
            size_bytes,
            last,
            entries,
            _permit: permit,
        });
        self.in_flight_bytes += size_bytes;

        // A follower commits only the entries that it has.
        let committed = request.leader_commit.min(last);
        self.sent = SentPosition {
            last_index: last.map_or(0, |id| id.index),
            commit_index: committed.map_or(0, |id| id.index),
        };
    }

    /// Records a successful response to the oldest request.
    pub fn record_acknowledged(&mut self) {
        self.matched = true;
        if let Some(answered) = self.in_flight.pop_front() {
            self.in_flight_bytes -= answered.size_bytes;
        }
    }
}

fn last_log_id(request: &AppendRequest) -> Option<LogId> {
    match request.entries.last() {
        Some(entry) => Some(entry.log_id),
        None => request.prev_log_id,
    }
}

#[cfg(test)]
mod tests {
    use openraft::vote::RaftLeaderId;

    use super::*;
    use crate::TypeConfig;
    use kvorum_types::NodeId;

    type LeaderId = openraft::type_config::alias::LeaderIdOf<TypeConfig>;

    fn log_id(index: u64) -> LogId {
        LogId {
            leader_id: LeaderId::new(1, NodeId(1)),
            index,
        }
    }

    fn request(prev: u64, entries: u64, commit: u64) -> AppendRequest {
        let blank = |index| openraft::Entry {
            log_id: log_id(index),
            payload: openraft::EntryPayload::Blank,
        };
        AppendRequest {
            vote: openraft::type_config::alias::VoteOf::<TypeConfig>::new(1, NodeId(1)),
            prev_log_id: Some(log_id(prev)),
            leader_commit: Some(log_id(commit)),
            entries: (prev + 1..=prev + entries).map(blank).collect(),
        }
    }

    fn send(window: &mut AppendWindow, request: AppendRequest) -> bool {
        match window.offer(request) {
            Some(now) => {
                window.record_sent(&now, 10, None);
                true
            }
            None => false,
        }
    }

    fn matched() -> AppendWindow {
        let mut window = AppendWindow::default();
        assert!(send(&mut window, request(0, 1, 0)));
        window.record_acknowledged();
        window
    }

    #[test]
    fn only_entries_after_a_match_can_make_a_follower_spare() {
        let oldest = [(matched(), 2), (AppendWindow::default(), 2), (matched(), 0)].map(
            |(mut window, entries)| {
                window.record_sent(&request(1, entries, 1), 10, None);
                window
                    .oldest_entries()
                    .map(|entries| (entries.last.index, entries.mean_bytes))
            },
        );
        assert_eq!(oldest, [Some((3, 5)), None, None]);
    }

    #[test]
    fn the_first_request_is_sent_even_without_entries() {
        assert!(
            send(&mut AppendWindow::default(), request(5, 0, 5)),
            "it probes for the last matching entry"
        );
    }

    #[test]
    fn a_commit_only_request_is_held_and_replaced_by_the_next_entries() {
        let mut window = matched();
        assert!(!send(&mut window, request(1, 0, 1)));
        assert!(send(&mut window, request(1, 1, 1)));
        assert!(window.held.is_none(), "the entries carry the commit");
        window.record_acknowledged();
        assert_eq!(window.in_flight_bytes, 0);
    }

    #[test]
    fn a_later_commit_replaces_the_held_one() {
        let mut window = matched();
        assert!(send(&mut window, request(1, 2, 1)));
        window.record_acknowledged();
        assert!(
            !send(&mut window, request(3, 0, 2)),
            "openraft has not processed the response yet"
        );
        assert!(!send(&mut window, request(3, 0, 3)));
        assert_eq!(
            window.held.and_then(|held| held.leader_commit),
            Some(log_id(3))
        );
    }
}
