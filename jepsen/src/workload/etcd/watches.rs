//! A watcher of registers and items. After an error, and sometimes without one, it resumes at another node.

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
pub struct ResumingWatcher {
    /// The revision up to which the watcher has received all events.
    after: i64,
    /// The oldest revision that a node has offered for the first watch.
    oldest: i64,
    call: Option<WatchCall>,
}

fn send(requests: &UnboundedSender<WatchRequest>, request: RequestUnion) {
    // If the call has ended, reading its responses fails.
    let _ = requests.unbounded_send(WatchRequest {
        request_union: Some(request),
    });
}

/// Adds the events of one response. If a revision is split over two responses, the checker reports it as reordered.
fn record(
    nodes: &EtcdNodes,
    response: &WatchResponse,
    events: &mut Vec<RecordedEvent>,
) -> Result<(), Error> {
    let kvs: Vec<_> = response
        .events
        .iter()
        .filter_map(|event| event.kv.as_ref())
        .collect();
    for kvs in kvs.chunk_by(|a, b| a.mod_revision == b.mod_revision) {
        let mut changes = Vec::new();
        for kv in kvs {
            let key = String::from_utf8_lossy(&kv.key);
            if let Some(key) = nodes.keys.name(&key)
                && key.starts_with(['r', 'i'])
            {
                // A deleted key has the version 0.
                let value = (kv.version > 0).then(|| number(&kv.value)).transpose()?;
                changes.push(RecordedChange {
                    key: key.into(),
                    value,
                    before: None,
                });
            }
        }
        if !changes.is_empty() {
            events.push(RecordedEvent::Changes {
                at: kvs[0].mod_revision.cast_unsigned(),
                changes,
            });
        }
    }
    if kvs.is_empty() && !response.created && !nodes.ignores_progress() {
        events.push(RecordedEvent::Progress {
            at: revision(response.header).cast_unsigned(),
        });
    }
    Ok(())
}

impl ResumingWatcher {
    /// Skips the cluster's history before `revision`, when the run's keys didn't exist yet.
    pub fn start_at(&mut self, revision: i64) {
        self.oldest = revision;
    }

    /// Requests a progress notification. Returns the previous position as a `Progress` event, the events and periodic
    /// notifications since then, and the requested notification, unless an error occurred before it. If notifications are
    /// ignored, the requested one only ends the wait.
    pub async fn consume(
        &mut self,
        nodes: &EtcdNodes,
        bounds: [Bytes; 2],
    ) -> Result<RequestOutcome, Error> {
        // Sometimes end the call, so that the watch has to resume.
        if self.call.is_some() && rand::random_bool(RESUME_CHANCE) {
            self.call = None;
        }
        let (requests, mut responses) = match self.call.take() {
            Some(call) => call,
            None => self.open(nodes, bounds.clone()).await?,
        };
        send(
            &requests,
            RequestUnion::ProgressRequest(WatchProgressRequest {}),
        );
        let mut events = vec![RecordedEvent::Progress {
            at: self.after.cast_unsigned(),
        }];
        let until = tokio::time::Instant::now() + nodes.deadline;
        while let Ok(Ok(Some(response))) = tokio::time::timeout_at(until, responses.message()).await
        {
            // Revisions are times, so even a new cluster has compacted revision 1. The checker still requires all events.
            if self.after == 0 && response.compact_revision > self.oldest {
                self.oldest = response.compact_revision;
                return Box::pin(self.consume(nodes, bounds)).await;
            }
            if response.canceled {
                return Err(Error::corrupt(format!(
                    "the watch was cancelled: {response:?}"
                )));
            }
            record(nodes, &response, &mut events)?;
            if response.watch_id == -1 {
                if let Some(RecordedEvent::Progress { at } | RecordedEvent::Changes { at, .. }) =
                    events.last()
                {
                    self.after = at.cast_signed();
                }
                self.call = Some((requests, responses));
                return Ok(RequestOutcome::Ok(OpValue::Events(events), None));
            }
        }
        // The checker takes a notification at the end for the requested one.
        while matches!(events.last(), Some(RecordedEvent::Progress { .. })) {
            events.pop();
        }
        match events.last() {
            // Resume after the last recorded event, so that the checker sees consecutive intervals.
            Some(RecordedEvent::Changes { at, .. }) => self.after = at.cast_signed(),
            _ => {
                return Err(Error::unavailable(format!(
                    "no progress after revision {}",
                    self.after
                )));
            }
        }
        Ok(RequestOutcome::Ok(OpValue::Events(events), None))
    }

    async fn open(
        &self,
        nodes: &EtcdNodes,
        [key, range_end]: [Bytes; 2],
    ) -> Result<WatchCall, Error> {
        let (requests, receiver) = unbounded();
        let create = WatchCreateRequest {
            key,
            range_end,
            progress_notify: true,
            start_revision: self.oldest.max(self.after + 1),
            ..Default::default()
        };
        send(&requests, RequestUnion::CreateRequest(create));
        Ok((
            requests,
            nodes
                .call(|node| async { WatchClient::new(node).watch(receiver).await })
                .await?,
        ))
    }
}
