//! Computes the index rows for user rows on several nodes at once.
//!
//! If an index has several shards, its projector divides the waiting events between itself and the leaders of the other
//! shards, its *helpers*. They parse the values, and return the *deltas*: the changes of the index. The events that are
//! divided at a time are the *window*:
//!
//! ```text
//! waiting events   1 2 3 | 4 5 6 | 7 8 9
//! computed by      self  | node 2| node 3      added to the batch in the order 1 to 9
//! ```
//!
//! Helpers have no state. The projector computes every delta that it doesn't receive, so a failed helper only costs time.
//!
//! The *projector* is the task that applies the changelog to an index. An *event* is a user transaction, or an existing
//! row during a build. A *share* is the part of a window that one node computes.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::feed::event_bytes;
use crate::store::IndexStore;
use crate::stream::ProjectorStream;
use crate::tuning;
use kvorum_client::{ChangeEvent, Delivery};
use kvorum_index_core::{CombinedDeltas, Delta, IndexDefinition, RowTimestamps, text_format};
use kvorum_memory::ComputeLimiter;
use kvorum_platform::task;
use kvorum_replica::peer_call::{PeerCall, PeerCallClass};
use kvorum_types::{BeforeImage, Change, Error, NodeId, Result};

/// The rows of one event: each user key with its previous and its new value.
type EventRows = Vec<(Bytes, Option<Bytes>, Option<Bytes>)>;
/// Deltas for some or all rows of one event, by user key.
type EventDeltas = HashMap<Bytes, Delta>;
/// An encoded definition, the projector's [`text_format`], and events.
type ExtractionRequest = (Bytes, String, Vec<EventRows>);

pub(super) const CALL: PeerCall<ExtractionRequest, Vec<EventDeltas>> =
    PeerCall::of_feature(26, "IndexExtract", PeerCallClass::FeatureUpdates);

kvorum_replica::peer_calls!(CALL);

/// Computes deltas for the projector on another node.
pub(super) async fn answer(
    parsing: Arc<ComputeLimiter>,
    (definition, format, events): ExtractionRequest,
) -> Result<Vec<EventDeltas>> {
    let definition = IndexDefinition::decode(&definition)?;
    if format != text_format(&definition) {
        return Err(Error::unavailable(
            "this node has other rules for words than the projector",
        ));
    }
    let deltas = parsing.run(|| compute(&definition, events)).await;
    let rows: usize = deltas.iter().map(HashMap::len).sum();
    metrics::counter!("kvorum_index_helper_rows_total").increment(rows as u64);
    Ok(deltas)
}

fn compute(definition: &IndexDefinition, events: Vec<EventRows>) -> Vec<EventDeltas> {
    let empty = CombinedDeltas::default();
    let mut size_bytes = 0;
    let mut all = vec![EventDeltas::new(); events.len()];
    'events: for (rows, deltas) in events.into_iter().zip(&mut all) {
        for (key, before, after) in rows {
            // Only the projector knows whether such a row halts the index or is skipped.
            let timestamps = RowTimestamps::default();
            let Ok(delta) = empty.delta(
                definition,
                &key,
                before.as_deref(),
                after.as_deref(),
                timestamps,
            ) else {
                continue;
            };
            size_bytes += size_of::<Delta>() + key.len() + delta.size_bytes();
            if size_bytes > tuning::MAX_HELPER_REPLY_BYTES {
                break 'events;
            }
            deltas.insert(key, delta);
        }
    }
    all
}

/// Returns the rows of an event, except for those whose previous values it lacks.
fn rows_of(delivery: &Delivery) -> EventRows {
    let changed = |change: &Change| {
        let before = match &change.before {
            BeforeImage::Absent => None,
            BeforeImage::Value(value) => Some(value.clone()),
            BeforeImage::NotRequested | BeforeImage::TooLarge => return None,
        };
        Some((change.key.clone(), before, change.value.clone()))
    };
    match &delivery.event {
        ChangeEvent::Row(row) => vec![(row.key.clone(), None, Some(row.record.value.clone()))],
        ChangeEvent::Changes(changes) => changes.changes.iter().filter_map(changed).collect(),
        ChangeEvent::Progress(_) => Vec::new(),
    }
}

/// The events for one helper, and where to send the deltas of each.
#[derive(Default)]
struct HelperShare {
    events: Vec<EventRows>,
    results: Vec<oneshot::Sender<EventDeltas>>,
}

struct WindowEvent {
    delivery: Arc<Delivery>,
    computed_by: ComputedBy,
}

enum ComputedBy {
    Projector,
    /// The channel is closed without deltas if the helper fails.
    Helper(oneshot::Receiver<EventDeltas>),
}

/// The work that one projector has passed to its helpers.
pub(super) struct DistributedExtraction {
    store: IndexStore,
    definition: IndexDefinition,
    helpers: Vec<NodeId>,
    paused_until: Instant,
    /// The next events of the stream.
    window: VecDeque<WindowEvent>,
}

impl DistributedExtraction {
    pub(super) fn new(store: IndexStore, definition: IndexDefinition) -> Self {
        Self {
            store,
            definition,
            helpers: Vec::new(),
            paused_until: Instant::now(),
            window: VecDeque::new(),
        }
    }

    /// Updates the helpers after splits, merges and changes of leaders.
    pub(super) async fn find_helpers(&mut self) -> Result<()> {
        // Helpers receive only the values of rows.
        if Instant::now() >= self.paused_until && !self.definition.spec().has_commit_ts() {
            self.helpers = self
                .store
                .other_leaders(self.definition.version_id())
                .await?;
        }
        Ok(())
    }

    /// Returns the deltas that a helper has computed for `delivery`, the event that `stream` has returned last. The
    /// caller must compute the delta of each row that the result lacks. So an empty result leaves the whole event to
    /// the caller.
    ///
    /// If the window is used up, this also reads ahead in `stream`, and sends the shares of a new window to the helpers.
    pub(super) async fn deltas(
        &mut self,
        delivery: &Arc<Delivery>,
        stream: &mut ProjectorStream,
    ) -> EventDeltas {
        let Some(expected) = self.window.front() else {
            // The window is used up. The projector computes this event, and divides the following ones.
            if !self.helpers.is_empty() {
                self.divide(
                    event_bytes(delivery),
                    stream.read_ahead(tuning::EXTRACTION_WINDOW_BYTES),
                );
            }
            return EventDeltas::new();
        };

        // An event that didn't fit into its batch is passed again. It has already left the window.
        let is_repeated = !Arc::ptr_eq(&expected.delivery, delivery);
        if is_repeated {
            return EventDeltas::new();
        }

        match self.window.pop_front().map(|event| event.computed_by) {
            Some(ComputedBy::Helper(reply)) => self.receive(reply).await,
            Some(ComputedBy::Projector) | None => EventDeltas::new(),
        }
    }

    /// Waits for a helper's deltas. If the helper has failed, returns none, and stops using helpers for a while.
    async fn receive(&mut self, reply: oneshot::Receiver<EventDeltas>) -> EventDeltas {
        if let Ok(deltas) = reply.await {
            return deltas;
        }
        self.helpers.clear();
        self.paused_until = Instant::now() + tuning::HELPER_FAILURE_PAUSE;
        EventDeltas::new()
    }

    /// Starts a new window with `events`. Share 0 is the projector's, and share `n` goes to the `n`-th helper.
    /// `offset_bytes` is the size of the event that the projector is computing now, which counts towards its share.
    fn divide(&mut self, mut offset_bytes: usize, events: &VecDeque<Arc<Delivery>>) {
        let total_bytes =
            offset_bytes + events.iter().map(|event| event_bytes(event)).sum::<usize>();
        let share_bytes = total_bytes
            .div_ceil(self.helpers.len() + 1)
            .max(tuning::MIN_SHARE_BYTES);
        let mut shares: HashMap<NodeId, HelperShare> = HashMap::new();
        for event in events {
            let size_bytes = event_bytes(event);
            let share_number = offset_bytes / share_bytes;
            offset_bytes += size_bytes;

            let mut computed_by = ComputedBy::Projector;
            if share_number > 0
                && size_bytes <= tuning::EXTRACTION_WINDOW_BYTES
                && let Some(helper) = self.helpers.get(share_number - 1)
            {
                let share = shares.entry(*helper).or_default();
                let (sender, receiver) = oneshot::channel();
                share.events.push(rows_of(event));
                share.results.push(sender);
                computed_by = ComputedBy::Helper(receiver);
            }
            self.window.push_back(WindowEvent {
                delivery: event.clone(),
                computed_by,
            });
        }

        for (helper, share) in shares {
            task::spawn(send(
                self.store.clone(),
                helper,
                self.definition.clone(),
                share,
            ));
        }
    }
}

async fn send(store: IndexStore, helper: NodeId, definition: IndexDefinition, share: HelperShare) {
    let request = (
        definition.encode().into(),
        text_format(&definition),
        share.events,
    );
    match CALL
        .send(store.multiraft(), helper, &request, tuning::HELPER_TIMEOUT)
        .await
    {
        Ok(deltas) => {
            for (result, deltas) in share.results.into_iter().zip(deltas) {
                // The projector may have stopped.
                let _ = result.send(deltas);
            }
        }
        Err(error) => tracing::debug!(%helper, %error, "another node can't compute index rows now"),
    }
}
