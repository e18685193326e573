//! Handles the requests of a stream's client, and creates and cancels watchers.

use bytes::Bytes;
use tokio::time::Instant;
use tonic::{Code, Status};

use super::{NO_WATCHER, WatchStream};
use crate::call::EtcdCall;
use crate::errors::OrStatus;
use crate::keys::selected;
use crate::pb::watch_request::RequestUnion;
use crate::pb::{WatchCreateRequest, WatchRequest, WatchResponse};
use crate::tuning::MIN_OUTAGE;
use crate::watch::outage;
use crate::watch::progress::RequestedProgress;
use crate::watch::watcher::EtcdWatcher;
use kvorum_memory::Purpose;
use kvorum_types::{KeyRange, Timestamp};

/// The memory for a watcher and its pending responses, without its keys.
const WATCHER_BYTES: usize = 1024;
/// The maximum number of watchers in a stream. It limits the work that the stream does at a time.
const MAX_WATCHERS: usize = 32 * 1024;
/// With this `watch_id`, the client lets the server choose the id of a new watcher.
const AUTOMATIC_ID: i64 = 0;

/// The revisions that determine where a new watcher begins.
struct WatchStart {
    /// The watcher receives the events after this revision.
    after: i64,
    /// The revision of the last `Compact` call. 0 if there was none, or if the watcher needs no past events.
    compacted: i64,
    /// The current revision.
    now: i64,
}

impl WatchStart {
    async fn resolve(call: &EtcdCall, start_revision: i64) -> Result<Self, Status> {
        // Without a start revision, the watcher receives only future events, so compactions don't affect it.
        if start_revision <= 0 {
            let now = revision_at_arrival(call).await?;
            return Ok(Self {
                after: now,
                compacted: 0,
                now,
            });
        }

        let read_record = || async move { call.api.node.record().await.or_status() };
        let (record, now) = outage::outlast(call, read_record).await?;
        Ok(Self {
            after: start_revision - 1,
            compacted: record.compacted.unwrap_or_default(),
            now: now.0.cast_signed(),
        })
    }
}

/// Returns the revision after which a watcher of future events begins.
///
/// After an outage, other writes may get their timestamps before this request does. A client that doesn't wait for its
/// watcher to be created would miss them. So the watcher then begins at about the time when the request arrived, but
/// never before a revision that the node had already seen.
async fn revision_at_arrival(call: &EtcdCall) -> Result<i64, Status> {
    let arrived = Instant::now();
    let seen = call.api.node.identity().newest_seen;
    let now = outage::outlast(call, || call.now()).await?;

    let waited = arrived.elapsed();
    if waited < MIN_OUTAGE {
        return Ok(now.0.cast_signed());
    }
    let waited_ms = u64::try_from(waited.as_millis()).unwrap_or(u64::MAX);
    let estimate = Timestamp::from_ms(now.ms().saturating_sub(waited_ms));
    Ok(estimate.max(seen).0.cast_signed())
}

impl WatchStream {
    pub(super) async fn handle(&mut self, request: WatchRequest) -> Result<(), Status> {
        match request.request_union {
            Some(RequestUnion::CreateRequest(create)) => self.create(create).await?,
            Some(RequestUnion::CancelRequest(cancel)) => {
                let response = WatchResponse {
                    header: self.call.recent_header(),
                    ..WatchResponse::default()
                };
                self.cancel(cancel.watch_id, response);
            }
            Some(RequestUnion::ProgressRequest(_)) => {
                // Only record the request. The stream answers once its watchers have reached the requested revision.
                let call = &self.call;
                let now = outage::outlast(call, || call.now()).await?.0.cast_signed();
                let progress = self
                    .requested_progress
                    .get_or_insert(RequestedProgress::new(now));
                progress.newest = now;
            }
            None => {}
        }
        Ok(())
    }

    async fn create(&mut self, mut request: WatchCreateRequest) -> Result<(), Status> {
        // As in etcd, an empty key stands for the smallest key.
        if request.key.is_empty() {
            request.key = Bytes::from_static(&[0]);
        }

        // There are two kinds of filters. Drop duplicates and unknown values.
        request.filters = (0..2)
            .filter(|filter| request.filters.contains(filter))
            .collect();

        // Copy the keys, so that they don't keep the buffer of the request in memory.
        let key = Bytes::copy_from_slice(&std::mem::take(&mut request.key));
        let end = Bytes::copy_from_slice(&std::mem::take(&mut request.range_end));
        let range = selected(&key, &end);

        let mut memory = self.call.memory.reservation(Purpose::Streams);
        let WatchStart {
            after,
            compacted,
            now,
        } = WatchStart::resolve(&self.call, request.start_revision).await?;

        // A watcher that can't be created is reported as created and cancelled.
        let mut created = self.response(NO_WATCHER, now);
        created.created = true;
        let refusal = match memory.grow(WATCHER_BYTES + 2 * key.len() + end.len()) {
            Ok(()) => self.refusal(&request, &range).await?,
            Err(error) => Some(format!("kvorum: {}", error.message)),
        };
        if let Some(cancel_reason) = refusal {
            self.respond(WatchResponse {
                canceled: true,
                cancel_reason,
                ..created
            });
            return Ok(());
        }

        let id = if request.watch_id == AUTOMATIC_ID {
            self.new_id()
        } else {
            request.watch_id
        };
        self.respond(WatchResponse {
            watch_id: id,
            ..created
        });

        let watcher = EtcdWatcher {
            range,
            after,
            request,
            compacted,
            was_active: false,
            _memory: memory.into(),
        };
        self.watchers.insert(id, watcher, now);
        let first_revision = after + 1;
        if first_revision < compacted {
            self.cancel_compacted(id, compacted);
        }
        Ok(())
    }

    /// Returns the reason why a watcher can't be created.
    async fn refusal(
        &mut self,
        request: &WatchCreateRequest,
        range: &KeyRange,
    ) -> Result<Option<String>, Status> {
        if range.is_empty() {
            return Ok(Some("mvcc: watcher range is empty".into()));
        }
        if self.watchers.count() >= MAX_WATCHERS {
            return Ok(Some(format!(
                "kvorum: the stream has {MAX_WATCHERS} watchers, which is the limit. The watcher was not created: use \
                 another stream"
            )));
        }
        if request.watch_id != AUTOMATIC_ID && self.watchers.get(request.watch_id).is_some() {
            return Ok(Some(
                "mvcc: duplicate watch ID provided on the WatchStream".into(),
            ));
        }
        match kvorum_protocol::validate::non_empty_range(&self.call.prefix().stored_range(range)) {
            Ok(()) => denial(&self.call, range).await,
            Err(error) => Ok(Some(format!("kvorum: {}", error.message))),
        }
    }

    fn new_id(&mut self) -> i64 {
        while self.watchers.get(self.next_watcher).is_some() {
            self.next_watcher += 1;
        }
        let id = self.next_watcher;
        self.next_watcher += 1;
        id
    }

    pub(super) fn cancel(&mut self, id: i64, response: WatchResponse) {
        if !self.watchers.remove(id) {
            return;
        }

        // A *step* reads old revisions in a separate task, for watchers that are behind. The client may reuse the id
        // before the step has finished, and the new watcher must not receive the step's events.
        if let Some(step) = &mut self.step {
            step.watchers.remove(&id);
        }
        self.respond(WatchResponse {
            watch_id: id,
            canceled: true,
            ..response
        });
    }

    pub(super) fn cancel_compacted(&mut self, id: i64, compact_revision: i64) {
        let response = WatchResponse {
            compact_revision,
            ..self.response(id, 0)
        };
        self.cancel(id, response);
    }

    pub(super) fn cancel_because(&mut self, id: i64, cancel_reason: String) {
        let response = WatchResponse {
            cancel_reason,
            ..self.response(id, 0)
        };
        self.cancel(id, response);
    }
}

/// Returns etcd's reason for cancelling a watcher, if the caller may not read the range.
pub(super) async fn denial(call: &EtcdCall, range: &KeyRange) -> Result<Option<String>, Status> {
    match outage::outlast(call, || call.check_read(range)).await {
        Ok(()) => Ok(None),
        Err(status) if status.code() == Code::PermissionDenied => Ok(Some(format!(
            "rpc error: code = PermissionDenied desc = {}",
            status.message()
        ))),
        Err(status) => Err(status),
    }
}
