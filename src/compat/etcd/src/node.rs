//! What the etcd API needs from the node that serves it, in addition to the gateway.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use parking_lot::RwLock;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, timeout};

use crate::pb::AlarmType;
use crate::tuning::ALARM_DELAY;
use kvorum_types::{Error, KeyRange, Result, Timestamp};

/// The id of a member, and an [`AlarmType`].
pub type MemberAlarm = (u64, i32);

/// The state that all nodes share. It is stored in the system shard.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct EtcdRecord {
    /// The revision of the last `Compact` call. Earlier revisions can't be read or watched.
    pub compacted: Option<i64>,
    /// The URL of each node's etcd API, by node id.
    pub client_urls: BTreeMap<u64, String>,
    /// The alarms that a client or the quota has activated.
    pub alarms: BTreeSet<MemberAlarm>,
}

kvorum_types::stored!(EtcdRecord);

/// A transaction's locks on its keys. Other writers wait for them until this value is dropped, or for a few seconds.
pub trait EtcdTxnLocks: Send {
    /// Acquires or renews the locks.
    fn acquire(&mut self) -> BoxFuture<'_, Result<()>>;
}

/// Receives the arguments of [`EtcdNode::announce_list`].
pub type ListListener = Box<dyn Fn(&Bytes, i64) + Send + Sync>;

/// What a node reports about itself in the header of a response.
#[derive(Clone, Copy, Default)]
pub struct MemberIdentity {
    /// A number for the cluster.
    pub cluster_id: u64,
    /// The id of this node.
    pub member_id: u64,
    /// The newest timestamp that this node has received.
    pub newest_seen: Timestamp,
}

pub trait EtcdNode: Send + Sync + 'static {
    /// Returns locks on stored keys, for the commits whose ids have this unique part.
    fn txn_locks(&self, unique: u128, ranges: &[KeyRange]) -> Result<Box<dyn EtcdTxnLocks>>;

    /// Returns the shared state and a new timestamp.
    fn record(&self) -> BoxFuture<'_, Result<(EtcdRecord, Timestamp)>>;

    fn set_alarm(&self, alarm: MemberAlarm, is_active: bool) -> BoxFuture<'_, Result<()>>;

    /// Whether this node has recent evidence of a working leader of the system shard. Sends no messages.
    fn has_leader(&self) -> bool;

    /// Whether this node's store is larger than `--etcd-quota-mib`.
    fn exceeds_quota(&self) -> bool;

    /// Returns the ids of the nodes whose disks are full.
    fn full_disks(&self) -> Vec<u64>;

    /// Returns the node's metrics in Prometheus' format.
    fn metrics(&self) -> String;

    /// Raises the compacted revision.
    fn compact(&self, revision: i64) -> BoxFuture<'_, Result<()>>;

    /// Returns the values for the headers of responses.
    fn identity(&self) -> MemberIdentity;

    /// The interval of progress notifications for idle watchers.
    fn progress_interval(&self) -> Duration;

    /// Tells all nodes that a client waits until its watcher of `prefix` reaches `revision`. The message may be lost.
    fn announce_list(&self, prefix: Bytes, revision: i64);

    /// Sets the listener of this node. Only the first call has an effect.
    fn listen_for_lists(&self, listener: ListListener);

    /// If this node's replicas of the stored keys receive no updates, returns the newest timestamp at which they can be
    /// read without other nodes. Returns `None` if they are up to date, or if the node doesn't have all of them.
    fn stale_timestamp(&self, stored: &[KeyRange]) -> Option<Timestamp>;
}

/// A node's copy of [`EtcdRecord::alarms`]. Only calls refresh it, so that an idle cluster can hibernate.
#[derive(Default)]
pub struct AlarmCache {
    current: RwLock<CachedAlarms>,
    refreshing: tokio::sync::Mutex<()>,
}

#[derive(Default)]
struct CachedAlarms {
    alarms: BTreeSet<MemberAlarm>,
    /// `None` before the first refresh.
    valid_until: Option<Instant>,
}

impl AlarmCache {
    /// Returns the alarms. A node that can't read them keeps the last ones.
    pub async fn get(&self, node: &dyn EtcdNode) -> BTreeSet<MemberAlarm> {
        let now = Instant::now();
        if self.is_outdated(now) {
            Box::pin(self.refresh(node, now)).await;
        } else if self.is_outdated(now + ALARM_DELAY / 2) && self.refreshing.try_lock().is_ok() {
            // The copy is still valid, but expires soon. One call refreshes it early, so that the others don't have to
            // wait. `try_lock` only tests that no refresh is running: `refresh` takes the lock itself.
            Box::pin(self.refresh(node, now + ALARM_DELAY / 2)).await;
        }
        self.current.read().alarms.clone()
    }

    fn is_outdated(&self, at: Instant) -> bool {
        let valid_until = self.current.read().valid_until;
        valid_until.is_none_or(|valid_until| valid_until < at)
    }

    /// Reads the alarms again, unless the copy is still valid at the time `needed_at`.
    async fn refresh(&self, node: &dyn EtcdNode, needed_at: Instant) {
        let _alone = self.refreshing.lock().await;
        // Another call may have refreshed the copy in the meantime.
        if !self.is_outdated(needed_at) {
            return;
        }

        let valid_until = Some(Instant::now() + ALARM_DELAY);
        let result = match timeout(ALARM_DELAY / 2, read_alarms(node)).await {
            Ok(result) => result,
            Err(_) => Err(Error::unavailable(
                "the system shard has not replied in time",
            )),
        };
        match result {
            Ok(alarms) => {
                *self.current.write() = CachedAlarms {
                    alarms,
                    valid_until,
                }
            }
            Err(error) => {
                tracing::warn!(%error, "can't read etcd's alarms; using the last known ones");
                self.current.write().valid_until = valid_until;
            }
        }
    }
}

/// Reads the stored alarms, and activates `NOSPACE` for the whole cluster if this node exceeds its quota.
async fn read_alarms(node: &dyn EtcdNode) -> Result<BTreeSet<MemberAlarm>> {
    let mut alarms = node.record().await?.0.alarms;
    let own = (node.identity().member_id, AlarmType::Nospace.into());
    if node.exceeds_quota() && !alarms.contains(&own) {
        alarms.insert(own);
        node.set_alarm(own, true).await?;
    }
    Ok(alarms)
}
