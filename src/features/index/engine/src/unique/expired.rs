//! Keeps duplicates out of the changelog, in which an expired row exists until it is deleted.
//!
//! The value of an expired row is free at once. So a transaction that takes the value from the row also deletes the row:
//!
//! | Who | Deletes |
//! | --- | --- |
//! | a transaction that takes the value | the previous owner, in the same commit |
//! | the scan of a build | the expired rows, which get no owner rows |
//! | a sweep | the key of an outdated owner row, if it has expired |

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt};

use super::snapshot::{UniqueSnapshot, delete_absent};
use crate::tuning::{CONCURRENT_EXPIRED_KEYS, EXPIRED_KEYS_PER_COMMIT};
use kvorum_client::ScanOptions;
use kvorum_types::codec::keyspace;
use kvorum_types::{KeyRange, Result, TxnPart};

/// Deletes the rows in a range of user keys that had expired at the snapshot.
pub async fn delete_in(snapshot: &UniqueSnapshot<'_>, range: KeyRange) -> Result<()> {
    let start = keyspace::strip_user(&range.start).unwrap_or_default();
    let end = range.end.as_ref().and_then(keyspace::strip_user);
    let options = ScanOptions::within(KeyRange::new(start, end)).at(snapshot.at);
    let client = snapshot.store.client().await?;
    let mut rows = client.scan(options.keys_only().with_expired());

    let mut part = TxnPart::default();
    loop {
        let row = rows.next().await.transpose()?;
        if let Some(row) = &row
            && row.record.expiry.has_passed(snapshot.at)
        {
            delete_absent(&mut part, keyspace::user_key(&row.key));
        }
        if part.writes.len() >= EXPIRED_KEYS_PER_COMMIT || (row.is_none() && !part.is_empty()) {
            let part = std::mem::take(&mut part);
            let store = snapshot.store;
            store
                .commit_part(snapshot.at, part, snapshot.deadline)
                .await?;
        }
        if row.is_none() {
            return Ok(());
        }
    }
}

/// Deletes those of the user keys that had expired at the snapshot.
pub async fn delete_among(snapshot: &UniqueSnapshot<'_>, keys: Vec<Bytes>) -> Result<()> {
    let delete = |key| delete_in(snapshot, KeyRange::single(key));
    let keys = futures::stream::iter(keys).map(Ok);
    keys.try_for_each_concurrent(CONCURRENT_EXPIRED_KEYS, delete)
        .await
}
