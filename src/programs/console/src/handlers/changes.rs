//! Long polls for the changes under a prefix.

use std::time::Duration;

use serde_json::{Value, json};

use crate::tuning::{CHANGES_LINGER, MAX_CHANGES, MAX_CHANGES_WAIT_MS};
use kvorum_client::{ChangeEvent, ChangeStream, Oversized, Since, SubscribeOptions};
use kvorum_registration::console::ApiRequest;
use kvorum_registration::console::text::{PREVIEW_BYTES, key_text, payload_json};
use kvorum_types::{Result, Timestamp};

struct ChangePage {
    changes: Vec<Value>,
    /// The number of changes that are missing, because the last transaction didn't fit.
    omitted: usize,
    next_ts: Timestamp,
}

impl ChangePage {
    /// Adds the next event of the stream. Cancelling this future loses no event.
    async fn receive(&mut self, stream: &mut ChangeStream) -> Result<()> {
        match stream.recv().await?.event {
            ChangeEvent::Changes(transaction) => {
                // A page may exceed `MAX_CHANGES`, so that its last transaction is usually complete.
                let remaining = 2 * MAX_CHANGES - self.changes.len();
                self.omitted += transaction.changes.len().saturating_sub(remaining);
                for change in transaction.changes.iter().take(remaining) {
                    let value = change
                        .value
                        .as_ref()
                        .map(|value| payload_json(value, PREVIEW_BYTES));
                    self.changes.push(json!({
                        "key": key_text(&change.key),
                        "commit_ts": transaction.commit_ts.0,
                        "value": value,
                    }));
                }
                self.next_ts = transaction.commit_ts;
            }
            ChangeEvent::Progress(ts) => self.next_ts = self.next_ts.max(ts),
            ChangeEvent::Row(_) => {}
        }
        Ok(())
    }

    /// Receives events until the page has `count` changes, or until `time` has passed.
    async fn fill(
        &mut self,
        stream: &mut ChangeStream,
        count: usize,
        time: Duration,
    ) -> Result<()> {
        let receive = async {
            while self.changes.len() < count {
                self.receive(stream).await?;
            }
            Ok(())
        };
        tokio::time::timeout(time, receive).await.unwrap_or(Ok(()))
    }
}

pub async fn poll(request: &ApiRequest) -> Result<Value> {
    let wait =
        Duration::from_millis(request.number("wait_ms", 500..=MAX_CHANGES_WAIT_MS, 10_000)?);
    let client = request.caller.client().await?;
    let prefix = request.prefix("prefix")?;
    let after_ts = request.timestamp("after_ts", &client).await?;
    let options = SubscribeOptions::ranges(vec![prefix.range()]).since(Since::Timestamp(after_ts));
    let mut stream = client.subscribe_bounded(
        options,
        kvorum_types::limits::MAX_STREAMED_CHANGES,
        Oversized::Fail,
    )?;
    let mut page = ChangePage {
        changes: Vec::new(),
        omitted: 0,
        next_ts: after_ts,
    };
    // Wait for the first change, unless the node stops.
    let first = page.fill(&mut stream, 1, wait);
    if let Some(result) = request
        .caller
        .node
        .stopping()
        .run_until_cancelled(first)
        .await
    {
        result?;
    }
    if !page.changes.is_empty() {
        page.fill(&mut stream, MAX_CHANGES, CHANGES_LINGER).await?;
    }
    // The token may have expired in the meantime.
    request.caller.check_valid().await?;
    Ok(json!({
        "has_more": page.changes.len() >= MAX_CHANGES,
        "changes": page.changes,
        "omitted": page.omitted,
        "next_ts": page.next_ts.0,
    }))
}
