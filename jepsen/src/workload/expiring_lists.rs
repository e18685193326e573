//! The keys with an expiry in the `locking` workload.
//!
//! Every fourth list expires in the distant future, which each kind of read must report. Each append to such a list also
//! writes a *marker* with a short time to live. The commit timestamp of the list then determines when the marker may
//! disappear.

use kvorum::client::{Expiry, Record, Txn};
use kvorum::types::limits::MAX_EXPIRY_UNIX_MS;
use kvorum::{Client, Error, Result};

const LIST_EXPIRY: Expiry = Expiry::At {
    unix_ms: MAX_EXPIRY_UNIX_MS,
};
/// Short enough that markers expire while their lists are still in use.
const MARKER_EXPIRY: Expiry = Expiry::After { ttl_ms: 50 };

pub(super) fn includes(list: &str) -> bool {
    list.parse::<u32>().is_ok_and(|number| number % 4 == 1)
}

fn marker_key(key: &str) -> String {
    format!("{key}/marker")
}

pub(super) fn put(txn: &Txn, key: &str, value: String) -> Result<()> {
    txn.put_with_expiry(key, value, LIST_EXPIRY)?;
    txn.put_with_expiry(marker_key(key), "", MARKER_EXPIRY)
}

/// Fails with `Corrupt` if a list or its marker has the wrong expiry, or if the marker was deleted early.
pub(super) async fn check(txn: &Txn, key: &str, list: &Record) -> Result<()> {
    if list.expiry != LIST_EXPIRY {
        return Err(Error::corrupt(format!(
            "the list {key} has the expiry {:?}",
            list.expiry
        )));
    }
    // Own writes and `get_for_update` have no commit timestamp.
    if list.version == 0 {
        return Ok(());
    }
    let expected = MARKER_EXPIRY.fixed(list.commit_ts);
    let found = txn.get(marker_key(key)).await?.map(|marker| marker.expiry);
    let now_unix_ms = txn.start_ts().await?.unix_ms();
    if found == Some(expected) || (found.is_none() && expected.unix_ms() <= Some(now_unix_ms)) {
        return Ok(());
    }
    Err(Error::corrupt(format!(
        "at {now_unix_ms}, the marker of {key} has {found:?} instead of {expected:?}"
    )))
}

/// Fails while a marker exists. A final read is repeated until it succeeds, so a marker that stays fails the run.
pub(super) async fn check_marker_deleted(client: &Client, key: &str) -> Result<()> {
    if client.get(marker_key(key)).await?.is_none() {
        return Ok(());
    }
    // After a snapshot, a node can take ten seconds to find the marker. The attempts must last longer than that.
    tokio::time::sleep(std::time::Duration::from_secs(1)).await;
    Err(Error::unavailable(format!(
        "the marker of {key} has not been deleted"
    )))
}
