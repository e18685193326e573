//! A watcher of all registers. After an error, and sometimes without one, it resumes at another node.

use bytes::Bytes;
use futures::channel::mpsc::{UnboundedSender, unbounded};
use kvorum::Error;
use kvorum_etcd::pb::watch_client::WatchClient;
use kvorum_etcd::pb::watch_request::RequestUnion;
use kvorum_etcd::pb::{WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse};
use tonic::Streaming;

use super::connection::{EtcdNodes, revision};
use crate::history::{OpValue, RecordedChange, RecordedEvent};
use crate::workload::RequestOutcome;
use crate::workload::outcome::number;

const RESUME_CHANCE: f64 = 0.1;

type WatchCall = (UnboundedSender<WatchRequest>, Streaming<WatchResponse>);

#[derive(Default)]
pub struct RegisterWatcher {
    /// The revision up to which the watcher has received all events.
    after: i64,
    call: Option<WatchCall>,
}

fn send(requests: &UnboundedSender<WatchRequest>, request: RequestUnion) {
    // If the call has ended, reading its responses fails.
    let _ = requests.unbounded_send(WatchRequest { request_union: Some(request) });
}

impl RegisterWatcher {
    /// Requests a progress notification. Returns the previous position as a `Progress` event, the events since then,
    /// and the notification, unless an error occurred before it.
    pub async fn consume(&mut self, nodes: &EtcdNodes) -> Result<RequestOutcome, Error> {
        let (requests, mut responses) = match self.call.take().filter(|_| !rand::random_bool(RESUME_CHANCE)) {
            Some(call) => call,
            None => self.open(nodes).await?,
        };
        send(&requests, RequestUnion::ProgressRequest(WatchProgressRequest {}));
        let (mut events, mut after) =
            (vec![RecordedEvent::Progress { at: self.after.cast_unsigned() }], self.after);
        let until = tokio::time::Instant::now() + nodes.deadline;
        while let Ok(Ok(Some(response))) = tokio::time::timeout_at(until, responses.message()).await {
            if response.canceled {
                return Err(Error::corrupt(format!("the watch was cancelled: {response:?}")));
            }
            for kv in response.events.into_iter().filter_map(|event| event.kv) {
                after = kv.mod_revision;
                let key = String::from_utf8_lossy(&kv.key);
                if let Some((_, key)) = key.split_once('/').filter(|(_, key)| key.starts_with('r')) {
                    let change =
                        RecordedChange { key: key.into(), value: Some(number(&kv.value)?), before: None };
                    events.push(RecordedEvent::Changes { at: after.cast_unsigned(), changes: vec![change] });
                }
            }
            if response.watch_id == -1 {
                self.after = revision(response.header);
                self.call = Some((requests, responses));
                events.push(RecordedEvent::Progress { at: self.after.cast_unsigned() });
                return Ok(RequestOutcome::Ok(OpValue::Events(events), None));
            }
        }
        match events[1..].last() {
            // Resume after the last recorded event, so that the checker sees consecutive intervals.
            Some(RecordedEvent::Changes { at, .. }) => self.after = at.cast_signed(),
            _ => return Err(Error::unavailable(format!("no progress after revision {after}"))),
        }
        Ok(RequestOutcome::Ok(OpValue::Events(events), None))
    }

    async fn open(&self, nodes: &EtcdNodes) -> Result<WatchCall, Error> {
        let ((requests, receiver), zero) = (unbounded(), Bytes::from_static(&[0]));
        let create = WatchCreateRequest {
            key: zero.clone(),
            range_end: zero,
            start_revision: self.after + 1,
            ..Default::default()
        };
        send(&requests, RequestUnion::CreateRequest(create));
        Ok((requests, nodes.call(|node| async { WatchClient::new(node).watch(receiver).await }).await?))
    }
}
