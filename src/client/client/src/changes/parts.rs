//! Reads a transaction that is too large for a delivery in parts.

use tokio::time::{Instant, sleep};

use super::subscriber::warn_occasionally;
use crate::Client;
use crate::tuning::{CHANGES_CALL_DEADLINE, MAX_CHANGES_CALL_DEADLINE};
use kvorum_pacing::Backoff;
use kvorum_routing::retry::is_transient;
use kvorum_types::{Change, Changes, KeyRange, Result, Timestamp};

/// Consecutive changes of one transaction.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct TransactionPart {
    /// The changes, in key order: at least one, and about 10,000 at most.
    pub changes: Changes,
    /// The number of changes in the earlier parts.
    pub first_index: u64,
    /// Whether this part ends the transaction.
    pub is_last: bool,
}

/// The changes of one transaction, which are read in parts. Created by
/// [`ChangeStream::parts`](super::ChangeStream::parts).
pub struct TransactionParts {
    client: Client,
    commit_ts: Timestamp,
    before_images: bool,
    /// The ranges that are still to be read. The next one is at the end.
    unread: Vec<KeyRange>,
    /// The last change so far. It is held back until it is known whether it ends the transaction.
    held: Option<Change>,
    next_index: u64,
}

impl TransactionParts {
    /// `ranges` must be sorted, and must not overlap.
    pub(crate) fn new(
        client: Client,
        ranges: &[KeyRange],
        commit_ts: Timestamp,
        before_images: bool,
    ) -> Self {
        Self {
            client,
            commit_ts,
            before_images,
            unread: ranges.iter().rev().cloned().collect(),
            held: None,
            next_index: 0,
        }
    }

    /// Returns the next part, or `None` after the last one. If a shard is unavailable, it retries. This method is
    /// cancel-safe: no change is lost if the future is dropped.
    ///
    /// # Errors
    ///
    /// `TooOld` if the changelog no longer contains the transaction.
    pub async fn next(&mut self) -> Result<Option<TransactionPart>> {
        let mut last_warning_at = Instant::now();
        let mut deadline = CHANGES_CALL_DEADLINE;
        loop {
            self.client = self.client.with_deadline(deadline);
            match self.try_next().await {
                Err(error) if is_transient(&error) => {
                    deadline = (2 * deadline).min(MAX_CHANGES_CALL_DEADLINE);
                    warn_occasionally(&mut last_warning_at, &error);
                    sleep(Backoff::REQUEST.steady_delay()).await;
                }
                result => return result,
            }
        }
    }

    /// Like [`next`](Self::next), but returns all errors of [`Client::changes_at`].
    pub(crate) async fn try_next(&mut self) -> Result<Option<TransactionPart>> {
        while let Some(range) = self.unread.last() {
            let (mut part, rest) = self
                .client
                .changes_at(range.clone(), self.commit_ts, self.before_images)
                .await?;
            self.unread.pop();
            self.unread.extend(rest);
            let is_last = self.unread.is_empty();

            // The remaining ranges may turn out to have no changes. So the last change of each part is held back, and
            // is returned with the next part.
            if let Some(held) = self.held.take() {
                part.changes.insert(0, held);
            }
            if !is_last {
                self.held = part.changes.pop();
            }
            if part.changes.is_empty() {
                continue;
            }

            let first_index = self.next_index;
            self.next_index += part.changes.len() as u64;
            return Ok(Some(TransactionPart {
                changes: part,
                first_index,
                is_last,
            }));
        }
        Ok(None)
    }
}
