//! The source of events for all watches of a node.
//!
//! While watch streams are open, the hub reads the changelog with a single subscription, and keeps the newest revisions
//! in a [window](super::window) of fixed size. It never waits for a client. Streams that need older revisions read them
//! from the changelog, a few streams at a time.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout_at};

use super::revision::{RevisionBatch, RevisionEvents, timestamp};
use super::window::{BATCH_BYTES, RevisionWindow, StreamId};
use crate::keys::{KeyPrefix, all_keys};
use crate::range_set::RangeSet;
use kvorum_client::{ChangeEvent, ChangeStream, Changes, Client, Since, SubscribeOptions};
use kvorum_gateway::GatewayNode;
use kvorum_gateway::LIGHT_WORK_BYTES;
use kvorum_memory::{CallMemory, FairTurns, Purpose, Reservation};
use kvorum_pacing::Backoff;
use kvorum_types::{Error, KeyRange, Result};

const MAX_WINDOW_BYTES: usize = 32 * 1024 * 1024;
/// The memory that a subscription may need for its pages.
const SUBSCRIPTION_BYTES: usize = 64 * 1024 * 1024;
/// A step of catching up ends after this time, so that other streams get their turn.
const CATCH_UP_STEP: Duration = Duration::from_secs(3);
/// A subscription counts as failed if it makes no progress for this time.
const SUBSCRIPTION_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the subscription is kept after the last stream was closed.
const LINGER: Duration = Duration::from_secs(5);

pub struct WatchHub {
    node: Arc<dyn GatewayNode>,
    prefix: KeyPrefix,
    window: Mutex<RevisionWindow>,
    max_window_bytes: usize,
    /// Changed only while the window is locked.
    is_running: Mutex<bool>,
    /// The position, or 0 while the hub is not running.
    position: watch::Sender<i64>,
    /// The revision that the hub should reach as soon as possible.
    target: watch::Sender<i64>,
    catch_ups: FairTurns,
}

/// The result of a step of catching up.
pub struct CaughtUp {
    pub revisions: RevisionBatch,
    pub size_bytes: usize,
    /// The revision up to which `revisions` is complete.
    pub through: i64,
}

impl WatchHub {
    pub fn new(node: Arc<dyn GatewayNode>, prefix: KeyPrefix) -> Arc<Self> {
        let share_bytes = node.memory().node_account().max_bytes();
        Arc::new(Self {
            node,
            prefix,
            window: Mutex::default(),
            max_window_bytes: MAX_WINDOW_BYTES.min(share_bytes / 4),
            is_running: Mutex::default(),
            position: watch::Sender::new(0),
            target: watch::Sender::new(0),
            catch_ups: FairTurns::new((share_bytes / SUBSCRIPTION_BYTES).clamp(2, 16)),
        })
    }

    /// Adds a stream, and starts the subscription if necessary. `wake` is notified when the stream has work.
    pub fn join(self: &Arc<Self>, wake: Arc<Notify>) -> StreamId {
        let mut window = self.window();
        if !std::mem::replace(&mut *self.is_running.lock(), true) {
            tokio::spawn(self.clone().run());
        }
        window.join(wake)
    }

    pub fn window(&self) -> MutexGuard<'_, RevisionWindow> {
        self.window.lock()
    }

    pub fn watch_position(&self) -> watch::Receiver<i64> {
        self.position.subscribe()
    }

    pub fn request_progress(&self, revision: i64) {
        self.target.send_modify(|target| *target = revision.max(*target));
    }

    async fn run(self: Arc<Self>) {
        let mut memory = self.node.memory().node_account().reservation(Purpose::Streams);
        let feed = async {
            loop {
                let Err(error) = self.subscribe(&mut memory).await;
                tracing::debug!(%error, "the subscription for etcd's watches has failed; retrying");
                sleep(Backoff::REQUEST.steady_delay()).await;
            }
        };
        tokio::select! {
            () = feed => {}
            () = self.wait_until_unused() => {}
        }
    }

    async fn wait_until_unused(&self) {
        let mut was_unused = false;
        loop {
            sleep(LINGER).await;
            let mut window = self.window();
            if was_unused && !window.has_streams() {
                (*window, *self.is_running.lock()) = (RevisionWindow::default(), false);
                self.position.send_replace(0);
                return;
            }
            was_unused = !window.has_streams();
        }
    }

    /// Follows the changelog from the current time, so that a part that can't be read doesn't stop all watchers. After
    /// a failure, each stream reads the gap for its own keys, and reports the error if it concerns them.
    async fn subscribe(&self, memory: &mut Reservation) -> Result<std::convert::Infallible> {
        let client = self.node.client().await?;
        let now = client.timestamp().await?.0.cast_signed();
        self.advance(|window| window.restart_at(now));
        memory.shrink_to(0);
        let after = *self.position.borrow();
        let (mut changes, mut target) =
            (self.changes(&client, [all_keys()], after)?, self.target.subscribe());
        target.mark_changed();
        let mut until = Instant::now() + SUBSCRIPTION_TIMEOUT;
        loop {
            let before = *self.position.borrow();
            tokio::select! {
                _ = target.changed() => changes.request_progress(timestamp(*target.borrow())),
                delivery = timeout_at(until, changes.next()) => {
                    let delivery = delivery.unwrap_or_else(|_| Err(no_progress())).inspect_err(|error| {
                        tracing::warn!(%error, after = before, "can't read the changelog for etcd's watches");
                    });
                    match delivery?.event {
                        ChangeEvent::Changes(changes) => self.publish(self.convert(changes).await?, memory),
                        ChangeEvent::Progress(ts) => {
                            self.advance(|window| window.position = window.position.max(ts.0.cast_signed()));
                        }
                        ChangeEvent::Row(_) => {}
                    }
                }
            }
            if *self.position.borrow() > before {
                until = Instant::now() + SUBSCRIPTION_TIMEOUT;
            }
            tokio::task::consume_budget().await;
        }
    }

    fn advance<T>(&self, change: impl FnOnce(&mut RevisionWindow) -> T) -> T {
        let mut window = self.window();
        let result = change(&mut window);
        self.position.send_replace(window.position);
        result
    }

    fn publish(&self, new: RevisionEvents, memory: &mut Reservation) {
        let (_removed, size_bytes) = self.advance(|window| {
            window.publish(new);
            (window.shrink_to(self.max_window_bytes), window.size_bytes)
        });
        memory.force_size(size_bytes);
    }

    fn changes(
        &self,
        client: &Client,
        ranges: impl IntoIterator<Item = KeyRange>,
        after: i64,
    ) -> Result<ChangeStream> {
        let ranges = ranges.into_iter().map(|range| self.prefix.stored_range(&range)).collect();
        client.subscribe(SubscribeOptions {
            ranges,
            since: Since::Timestamp(timestamp(after)),
            before_images: true,
        })
    }

    /// Converts a transaction, on another thread if it is large. Each subscription converts one at a time.
    async fn convert(&self, changes: Changes) -> Result<RevisionEvents> {
        let (prefix, size_bytes) = (self.prefix.clone(), changes.size_bytes() + 256 * changes.changes.len());
        let convert = move || RevisionEvents::from_changes(&prefix, changes).detached();
        if size_bytes <= LIGHT_WORK_BYTES {
            return Ok(convert());
        }
        tokio::task::spawn_blocking(convert).await.map_err(|error| Error::unavailable(error.to_string()))
    }

    /// Reads the next revisions after `after` that have events for `keys`, and passes them to `accept` before another
    /// stream gets its turn. `keys` must not have more ranges than a subscription may have.
    ///
    /// # Errors
    ///
    /// `TooOld` if the changelog no longer has these revisions, and `Unavailable` if it can't be read at the moment.
    pub async fn catch_up<T>(
        &self,
        caller: &CallMemory,
        (keys, after, max_revisions): (&RangeSet, i64, usize),
        accept: impl FnOnce(CaughtUp) -> T,
    ) -> Result<T> {
        let _turn = self.catch_ups.acquire(caller).await;
        let (client, target) = (self.node.client().await?, *self.position.borrow());
        let mut changes = self.changes(&client, keys.ranges(), after)?;
        changes.request_progress(timestamp(target));
        let (mut revisions, mut size_bytes, mut through) = (Vec::new(), 0, after);
        let began = Instant::now();
        while size_bytes < BATCH_BYTES
            && revisions.len() < max_revisions
            && (through == after || through < target)
        {
            // Wait longer for the first result. Otherwise, a slow cluster would prevent all progress.
            let until = began + if through == after { SUBSCRIPTION_TIMEOUT } else { CATCH_UP_STEP };
            let Ok(delivery) = timeout_at(until, changes.next()).await else { break };
            match delivery?.event {
                ChangeEvent::Changes(changes) => {
                    let revision = self.convert(changes).await?;
                    through = revision.revision;
                    size_bytes += revision.size_bytes;
                    revisions.push(Arc::new(revision));
                }
                ChangeEvent::Progress(ts) => through = through.max(ts.0.cast_signed()),
                ChangeEvent::Row(_) => {}
            }
        }
        if through == after {
            Err(no_progress())
        } else {
            Ok(accept(CaughtUp { revisions, size_bytes, through }))
        }
    }
}

fn no_progress() -> Error {
    Error::unavailable(format!("the changelog has been unavailable for {} s", SUBSCRIPTION_TIMEOUT.as_secs()))
}
