//! Reads of changelog pages, and the questions about past changes that need no subscription.

use super::shard_request::ShardRequest;
use crate::Client;
use crate::tuning::LOCKED_BACKOFF;
use kvorum_changelog::{ChangelogPage, ChangelogRequest};
use kvorum_protocol::{convert, v1};
use kvorum_types::{Changes, Epoch, Error, KeyRange, Result, Timestamp};

/// Converts a reply to a page. The merger checks that the page is consistent.
pub(super) fn page_from_proto(
    after: Timestamp,
    reply: v1::ChangesPageReply,
) -> Result<ChangelogPage> {
    let range = convert::range_from_proto(reply.range.unwrap_or_default())?;
    Ok(ChangelogPage {
        range,
        epoch: Epoch(reply.epoch),
        after,
        through: Timestamp(reply.through_ts),
        transactions: reply
            .transactions
            .into_iter()
            .map(convert::changes_from_proto)
            .collect(),
    })
}

impl Client {
    /// Returns the first changes that the transaction at `commit_ts` has made in a range: at most 10,000, and possibly
    /// none. Also returns the rest of the range, unless these are the last changes.
    ///
    /// # Errors
    /// `TooOld` if the changelog was truncated. `Unavailable` if the changes are not complete before the deadline.
    pub async fn changes_at(
        &self,
        range: KeyRange,
        commit_ts: Timestamp,
        before_images: bool,
    ) -> Result<(Changes, Option<KeyRange>)> {
        let client = self.with_deadline_at(self.connection.deadline.until()?.into_std());
        let part = ChangelogRequest {
            range,
            after: commit_ts.prev(),
        };
        let mut lock_backoff = LOCKED_BACKOFF;
        loop {
            let mut page = client
                .changes_up_to(part.clone().into(), commit_ts, before_images)
                .await?;
            if page.through >= commit_ts {
                let changes = match page.transactions.pop() {
                    Some(transaction) => transaction.changes,
                    None => Vec::new(),
                };
                let rest = match page.range.end {
                    Some(end) => part.range.intersect(&KeyRange::new(end, None)),
                    None => None,
                };
                return Ok((Changes { commit_ts, changes }, rest));
            }
            lock_backoff.wait().await;
        }
    }

    /// Returns whether a key in a range was put after `after`, up to and including `up_to`. The errors are those of
    /// [`changes_at`](Self::changes_at).
    pub(crate) async fn has_puts(
        &self,
        range: KeyRange,
        after: Timestamp,
        up_to: Timestamp,
    ) -> Result<bool> {
        let mut unread = vec![ChangelogRequest { range, after }];
        let mut lock_backoff = LOCKED_BACKOFF;
        while let Some(part) = unread.pop() {
            if part.after >= up_to {
                continue;
            }
            let page = self
                .changes_up_to(part.clone().into(), up_to, false)
                .await?;
            let mut changes = page.transactions.iter().flat_map(|txn| &txn.changes);
            if changes.any(|change| change.value.is_some()) {
                return Ok(true);
            }
            if page.through <= part.after {
                lock_backoff.wait().await;
            }
            for range in part.range.without([&page.range]) {
                unread.push(ChangelogRequest { range, ..part });
            }
            unread.push(ChangelogRequest {
                range: page.range,
                after: page.through,
            });
        }
        Ok(false)
    }

    pub(super) async fn changes_up_to(
        &self,
        request: ShardRequest,
        up_to: Timestamp,
        before_images: bool,
    ) -> Result<ChangelogPage> {
        let after = request.after;
        let request = v1::ChangesPageRequest {
            up_to_ts: up_to.0,
            before_images,
            ..request.into_proto()
        };
        page_from_proto(after, self.connection.changes_page(request).await?)
    }

    /// Returns the timestamp after which all changes are still available in the shards of `ranges`. Earlier
    /// changes may have been truncated.
    pub(super) async fn oldest_change(&self, ranges: &[KeyRange]) -> Result<Timestamp> {
        let mut oldest = Timestamp::ZERO;
        loop {
            match self.connection.count_changes_after(ranges, oldest).await {
                Ok(_) => return Ok(oldest),
                Err(Error {
                    oldest: Some(truncated),
                    ..
                }) if truncated > oldest => oldest = truncated,
                Err(error) => return Err(error),
            }
        }
    }
}
