//! Commits in the fake cluster. A commit is rejected if a key that the transaction has read was changed in
//! the meantime. Repeated commits with the same id are applied only once.

use super::*;
use kvorum_types::{AbortReason, Conflict, ConflictReason, Refusal, TxnOutcome, TxnPart, TxnWrite};

#[derive(Clone, Debug)]
pub(crate) struct ReceivedCommit {
    pub(crate) id: RequestId,
    pub(crate) part: TxnPart,
}

/// Returns the error for a commit that is blocked by a lock. This is not the final outcome of the commit, so
/// a retry can succeed.
pub(super) fn locked() -> Error {
    let conflict = Conflict {
        reason: ConflictReason::Locked,
        key: Some("held".into()),
        ts: Some(Timestamp(1)),
        is_final: false,
    };
    Error::conflict("injected lock", conflict)
}

impl FakeState {
    pub(super) fn commit(&mut self, id: RequestId, part: &TxnPart) -> Result<Reply> {
        self.ids.push(id);
        self.commits.push(ReceivedCommit {
            id,
            part: part.clone(),
        });
        if let Some(outcome) = self.outcomes.get(&id) {
            return convert::commit_reply(outcome.clone()).map(Reply::Commit);
        }
        if id.seen_ts.0 > self.clock {
            return convert::commit_reply(Outcome::Refused(Refusal::FutureId {
                seen_ts: id.seen_ts,
            }))
            .map(Reply::Commit);
        }

        let ts = self.next_ts();
        let outcome = match self.abort_reason(id.seen_ts, part) {
            Some(reason) => TxnOutcome::Aborted { reason },
            None => {
                for write in &part.writes {
                    self.apply_write(ts, write);
                }
                self.effects += 1;
                TxnOutcome::Committed { commit_ts: ts }
            }
        };
        self.outcomes.insert(id, Outcome::Txn(outcome.clone()));
        convert::commit_reply(Outcome::Txn(outcome)).map(Reply::Commit)
    }

    fn abort_reason(&self, start: Timestamp, part: &TxnPart) -> Option<AbortReason> {
        let newest = |key: &Bytes| {
            self.rows
                .get(key)
                .and_then(|rows| rows.last())
                .map(|(ts, _)| *ts)
        };
        let in_ranges = part
            .ranges
            .iter()
            .flat_map(|range| self.rows.keys().filter(|key| range.contains(key)));
        for key in part.reads.iter().chain(in_ranges) {
            if let Some(commit_ts) = newest(key).filter(|newest| *newest > start) {
                return Some(AbortReason::Changed {
                    key: key.clone(),
                    commit_ts,
                });
            }
        }

        for write in &part.writes {
            if let TxnWrite::Add { key, .. } = write
                && let Some(record) = self.read(key, Timestamp::MAX)
                && !std::str::from_utf8(&record.value).is_ok_and(|text| text.parse::<i64>().is_ok())
            {
                let refusal = Refusal::NotACounter { key: key.clone() };
                return Some(AbortReason::Counter(Box::new(refusal)));
            }
        }
        None
    }

    fn apply_write(&mut self, ts: Timestamp, write: &TxnWrite) {
        match write {
            TxnWrite::Put { key, value, .. } => {
                self.set(ts, key, Some(value.clone()));
            }
            TxnWrite::Delete { key } => {
                self.set(ts, key, None);
            }
            TxnWrite::Add { key, delta, .. } => {
                self.add_to_counter(ts, key, *delta).expect("a counter");
            }
        }
    }
}
