//! Counts keys. Each page of a list reports how many keys are left. Without a cache, reading a list in pages would
//! therefore take quadratic time.
//!
//! ```text
//! page 1:  a..d  | count d..z = 1000        scans all remaining keys
//! page 2:  d..h  | count h..z = 1000 - 4    scans only d..h
//! ```

use std::collections::VecDeque;

use bytes::Bytes;
use parking_lot::Mutex;

use kvorum_client::{Client, ScanOptions};
use kvorum_types::{KeyRange, Result, Timestamp};

const MAX_ENTRIES: usize = 256;

/// The number of keys in recently counted ranges, by timestamp.
#[derive(Default)]
pub struct KeyCounts(Mutex<VecDeque<(KeyRange, Timestamp, u64)>>);

impl KeyCounts {
    /// Returns the number of stored keys in a range at a timestamp.
    pub async fn count(&self, client: &Client, range: KeyRange, at: Timestamp) -> Result<u64> {
        let has_rest = |(known, known_at, _): &&(KeyRange, Timestamp, u64)| {
            *known_at == at && known.end == range.end && known.start <= range.start
        };
        let known = self.0.lock().iter().filter(has_rest).max_by_key(|(known, ..)| &known.start).cloned();
        let count = match &known {
            Some((known, _, count)) => {
                count.saturating_sub(scan(client, known.start.clone(), Some(range.start.clone()), at).await?)
            }
            None => scan(client, range.start.clone(), range.end.clone(), at).await?,
        };
        let mut entries = self.0.lock();
        entries.retain(|entry| Some(entry) != known.as_ref());
        entries.truncate(MAX_ENTRIES - 1);
        // Copy the keys, so that they don't keep the buffer of the request in memory.
        let range = KeyRange::new(
            Bytes::copy_from_slice(&range.start),
            range.end.as_deref().map(Bytes::copy_from_slice),
        );
        entries.push_front((range, at, count));
        Ok(count)
    }
}

async fn scan(client: &Client, start: Bytes, end: Option<Bytes>, at: Timestamp) -> Result<u64> {
    if end.as_ref().is_some_and(|end| *end <= start) {
        return Ok(0);
    }
    let (mut rows, mut count) =
        (client.scan(ScanOptions { start, end, ..ScanOptions::all() }.keys_only().at(at)), 0);
    while rows.next().await.transpose()?.is_some() {
        count += 1;
    }
    Ok(count)
}
