//! Checksums for comparing replicas.

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::Xxh3;

use super::{PageRequest, ResolvedTxns, ShardState, TxnCounts, gc, scan_page};
use kvorum_rows::engine::{Family, View};
use kvorum_rows::mvcc::{self, VersionRow};
use kvorum_types::codec::keyspace;
use kvorum_types::{KeyRange, Result, Timestamp};

/// The checksum of all rows of a shard.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct RowsChecksum {
    /// The number of rows in all families of the shard.
    pub rows: u64,
    /// The hash of all families, keys and values, in order.
    pub hash: u64,
}

/// Calculates the checksum of all rows of a shard, for comparison with a replica that has applied the same
/// log index. Rows that a replica may already have removed are ignored. This reads all data of the shard, so
/// call it only where blocking is allowed.
///
/// # Errors
///
/// Errors of the storage engine.
pub fn checksum_rows(view: &dyn View, state: &ShardState) -> Result<RowsChecksum> {
    let mut hash = Xxh3::new();
    let mut rows = 0;

    // Each node deletes large values at its own pace. They are hashed together with their versions instead.
    for family in Family::SHARD_DATA
        .into_iter()
        .filter(|family| !matches!(family, Family::Value | Family::Garbage))
    {
        let of_shard = state
            .spans()
            .needed_rows(view, family, state.gc_watermark())?;
        for row in of_shard.iter().flat_map(|part| part.scan(view)) {
            let (key, value) = row?;
            if gc::may_drop(family, &key, &value, state.gc_watermark().of(family)) {
                continue;
            }
            hash.update(b"p");
            update_bytes(&mut hash, family.name().as_bytes());
            update_bytes(&mut hash, &key);
            update_bytes(&mut hash, &value);
            if matches!(family, Family::Current | Family::History) {
                let row = VersionRow::decode(value)?;
                if row.inline_value().is_none() {
                    let version = row.load(view, mvcc::mixed_key(family, &key).unwrap_or(&key))?;
                    hash.update(version.value.as_deref().unwrap_or_default());
                }
            }
            rows += 1;
        }
    }

    Ok(RowsChecksum {
        rows,
        hash: hash.digest(),
    })
}

/// Returns the checksum of all records that existed in `range` at the timestamp `at`. Unlike with
/// [`checksum_rows`], replicas don't have to be at the same log index to get the same result. But they must
/// have applied all commands that wrote or released locks at or below `at`. Reads all data in the range, and
/// calls `after_page` after each page of records.
///
/// # Errors
///
/// Errors of the storage engine; `Corrupt` if a row is malformed.
pub fn checksum_at(
    view: &dyn View,
    range: KeyRange,
    at: Timestamp,
    mut after_page: impl FnMut(),
) -> Result<RowsChecksum> {
    let mut request = PageRequest {
        with_expired: true,
        ..PageRequest::new(range, at)
    };
    let mut hash = Xxh3::new();
    let mut rows = 0;
    loop {
        // All remaining locks are above `at`. With the default `TxnCounts`, the scan doesn't search for them.
        let page =
            scan_page(view, TxnCounts::default(), &request, &ResolvedTxns::new())?.unlocked()?;

        // The timestamp ceiling is the only row that is overwritten without keeping the old version.
        let versioned = page
            .rows
            .iter()
            .filter(|(key, _)| key != keyspace::TIMESTAMP_CEILING);
        for (key, record) in versioned {
            update_bytes(&mut hash, key);
            update_bytes(&mut hash, &record.value);
            hash.update(&record.commit_ts.0.to_le_bytes());
            hash.update(&record.create_ts.0.to_le_bytes());
            hash.update(&record.version.to_le_bytes());
            rows += 1;
        }

        after_page();
        match page.next {
            Some(next) => request = request.rest(next),
            None => {
                return Ok(RowsChecksum {
                    rows,
                    hash: hash.digest(),
                });
            }
        }
    }
}

/// Hashes the length and then the bytes. Without the length, `ab, c` and `a, bc` would have the same hash.
fn update_bytes(hash: &mut Xxh3, bytes: &[u8]) {
    hash.update(&(bytes.len() as u64).to_le_bytes());
    hash.update(bytes);
}
