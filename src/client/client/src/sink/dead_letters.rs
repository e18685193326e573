//! The events that a target has refused, as JSON values in the source cluster.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use serde_json::json;

use super::event::SinkEvent;
use super::info::SinkInfo;
use super::status::{Progress, SinkStatus};
use crate::tuning::DEAD_LETTER_COUNT_INTERVAL;
use crate::{Client, ScanOptions};
use kvorum_protocol::convert;
use kvorum_routing::retry::is_transient;
use kvorum_types::{Error, KeyRange, Result};

/// The maximum number of dead letters of a sink.
const MAX_DEAD_LETTERS: u64 = 10_000;
/// The maximum size of a value that a dead letter includes.
const MAX_VALUE_BYTES: usize = 64 * 1024;
const MAX_REASON_CHARS: usize = 2048;

pub(super) struct DeadLetters {
    client: Client,
    /// The user's prefix, followed by the sink's name and a slash.
    prefix: Bytes,
    status: Arc<Mutex<SinkStatus>>,
    /// Keeps a count from overwriting the effect of a concurrent addition.
    counting: tokio::sync::Mutex<()>,
}

impl DeadLetters {
    pub(super) fn new(
        client: &Client,
        sink: &SinkInfo,
        progress: &Progress,
        prefix: &[u8],
    ) -> Result<Self> {
        let prefix = Bytes::from([prefix, sink.name.as_bytes(), b"/"].concat());
        if !KeyRange::prefix(prefix.clone())
            .overlapping(&sink.ranges)
            .is_empty()
        {
            return Err(Error::invalid(format!(
                "the sink would copy its own dead letters at {}: choose a prefix outside of the copied keys",
                convert::printable(&prefix)
            )));
        }
        let status = Arc::clone(&progress.status);
        Ok(Self {
            client: client.clone(),
            prefix,
            status,
            counting: tokio::sync::Mutex::default(),
        })
    }

    /// Stores an event. A repeated call writes the same key.
    pub(super) async fn add(&self, event: &SinkEvent, reason: &str) -> Result<()> {
        let key = [&self.prefix[..], event.id().as_bytes()].concat();
        let change = &event.change;
        let refused = convert::printable(&change.key);
        let is_new = self.client.get(&key).await?.is_none();
        let mut count = self.status.lock().dead_letters;
        if is_new && count >= MAX_DEAD_LETTERS {
            // Users may have deleted dead letters since the last count, so count again before giving up.
            count = self.count().await?;
        }
        if is_new && count >= MAX_DEAD_LETTERS {
            return Err(Error::invalid(format!(
                "the target refuses the key {refused}: {reason}. The sink has {MAX_DEAD_LETTERS} dead letters, which is \
                 the limit: process and delete the keys with the prefix {}, and run the sink again",
                convert::printable(&self.prefix)
            )));
        }
        let reason: String = reason.chars().take(MAX_REASON_CHARS).collect();
        let mut letter =
            json!({ "ts": event.ts.0, "reason": reason, "deleted": change.value.is_none() });
        set_text_or_hex(&mut letter, "key", &change.key);
        if let Some(value) = &change.value
            && value.len() <= MAX_VALUE_BYTES
            && event.unreadable.is_none()
        {
            set_text_or_hex(&mut letter, "value", value);
        }

        let _counting = self.counting.lock().await;
        self.client.put(key, letter.to_string()).await?;
        self.status.lock().dead_letters += u64::from(is_new);
        tracing::warn!(key = %refused, reason, "the target has refused a row, which is now a dead letter");
        Ok(())
    }

    /// Keeps the number in the status up to date, because users delete the dead letters that they have processed.
    pub(super) async fn keep_counting(&self) -> Result<!> {
        loop {
            match self.count().await {
                Err(error) if !is_transient(&error) => return Err(error),
                _ => tokio::time::sleep(DEAD_LETTER_COUNT_INTERVAL).await,
            }
        }
    }

    /// Counts the stored dead letters, and updates the status.
    pub(super) async fn count(&self) -> Result<u64> {
        let _counting = self.counting.lock().await;
        let count = self.client.count(ScanOptions::prefix(&self.prefix)).await?;
        self.status.lock().dead_letters = count;
        Ok(count)
    }
}

/// Stores bytes in `field`, or in `field_hex` if they are not UTF-8.
fn set_text_or_hex(letter: &mut serde_json::Value, field: &str, bytes: &[u8]) {
    match std::str::from_utf8(bytes) {
        Ok(text) => letter[field] = text.into(),
        Err(_) => letter[format!("{field}_hex")] = hex::encode(bytes).into(),
    }
}
