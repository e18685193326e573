//! Connects [`kvorum_etcd`] to this node.

mod lists;
mod record;
mod replicas;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;

use crate::EtcdSettings;
use crate::tuning::{ETCD_PING_INTERVAL, MAX_ETCD_WINDOW_BYTES, RECENT_TIMESTAMP_AGE};
use kvorum_control_plane::lifecycle::NodeLifecycle;
use kvorum_etcd::{EtcdNode, EtcdPort, EtcdRecord, EtcdTxnLocks, ListListener, MemberAlarm};
use kvorum_gateway::{CallRoute, GatewayNode, PortSettings};
use kvorum_multiraft::ReplicaOutage;
use kvorum_pacing::Backoff;
use kvorum_platform::net::TcpListener;
use kvorum_platform::task;
use kvorum_tls::HttpVersion;
use kvorum_transactions::{TxnLocks, TxnRouter};
use kvorum_types::codec::keyspace;
use kvorum_types::{KeyRange, Result, ShardId, Timestamp};
pub use record::EtcdFeature;
use record::EtcdRecordCall;

/// Serves the etcd API until the node stops.
pub fn serve(
    core: &Arc<NodeLifecycle>,
    gateway: &Arc<dyn GatewayNode>,
    (listener, addr): (TcpListener, SocketAddr),
    settings: &PortSettings,
) -> BoxFuture<'static, ()> {
    let publish_url = advertise(core.clone(), addr);
    task::spawn(core.stopping.clone().run_until_cancelled_owned(publish_url));

    let config = &core.config;
    let window_bytes = u32::try_from(config.memory_mib.saturating_mul(128)).unwrap_or(u32::MAX);
    let settings = PortSettings {
        version: HttpVersion::Both,
        stream_window_bytes: window_bytes.min(MAX_ETCD_WINDOW_BYTES),
        // As in etcd. Otherwise, a request fails if its client sends it while the node closes the connection.
        idle_timeout: None,
        keep_alive: ETCD_PING_INTERVAL,
        ..settings.clone()
    };
    let etcd: EtcdSettings = config.settings();
    let host = Arc::new(EtcdHost {
        core: core.clone(),
        settings: etcd.clone(),
    });
    // As in etcd, this needs no credentials: a client checks the health of a connection before it logs in.
    let health = kvorum_grpc::health(gateway.clone(), CallRoute::PUBLIC, &[]);
    let port = EtcdPort::new(gateway.clone(), host, etcd.prefix, etcd.cors, health);
    kvorum_gateway::serve(listener, settings, port, core.stopping.clone())
}

/// Publishes the URL for `MemberList`. If the node listens on all addresses, the URL has the host of `--advertise`.
async fn advertise(core: Arc<NodeLifecycle>, addr: SocketAddr) {
    let scheme = if core.security.uses_tls() {
        "https"
    } else {
        "http"
    };
    let url = match core.record().grpc_addr.rsplit_once(':') {
        Some((host, _)) if addr.ip().is_unspecified() => {
            format!("{scheme}://{host}:{}", addr.port())
        }
        _ => format!("{scheme}://{addr}"),
    };
    let publish = || async {
        let member = core.member()?;
        record::call(
            &member,
            EtcdRecordCall::Advertise(member.record.id.0, url.clone()),
        )
        .await
    };
    Backoff::REQUEST
        .until_ok("publish the URL of the etcd API yet", publish)
        .await;
}

struct HostTxnLocks(TxnLocks);

impl EtcdTxnLocks for HostTxnLocks {
    fn acquire(&mut self) -> BoxFuture<'_, Result<()>> {
        Box::pin(self.0.acquire())
    }
}

struct EtcdHost {
    settings: EtcdSettings,
    core: Arc<NodeLifecycle>,
}

impl EtcdNode for EtcdHost {
    fn txn_locks(&self, unique: u128, ranges: &[KeyRange]) -> Result<Box<dyn EtcdTxnLocks>> {
        let member = self.core.member()?;
        let router = TxnRouter::new(&member.transactions);
        let ranges = ranges.iter().map(keyspace::user_range).collect();
        let locks = TxnLocks::new(router, unique, ranges);
        Ok(Box::new(HostTxnLocks(locks)))
    }

    fn record(&self) -> BoxFuture<'_, Result<(EtcdRecord, Timestamp)>> {
        Box::pin(async move { record::call(&*self.core.member()?, EtcdRecordCall::Read).await })
    }

    fn set_alarm(&self, alarm: MemberAlarm, is_active: bool) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let member = self.core.member()?;
            record::call(&member, EtcdRecordCall::SetAlarm(alarm, is_active)).await?;
            Ok(())
        })
    }

    fn has_leader(&self) -> bool {
        let Ok(member) = self.core.member() else {
            return false;
        };
        let timestamp_age = member.timestamps.newest_age();
        if timestamp_age.is_some_and(|age| age < RECENT_TIMESTAMP_AGE) {
            return true;
        }

        // An idle node gets no timestamps, so ask its replica of the system shard.
        let health = member.multiraft().health();
        if health.lacks_system_shard {
            return false;
        }
        let system = health
            .outages
            .iter()
            .find(|(shard, _)| *shard == ShardId::SYSTEM);
        let Some((_, outage)) = system else {
            return true;
        };
        !matches!(
            outage,
            ReplicaOutage::NoLeader
                | ReplicaOutage::LeaderSilent(_)
                | ReplicaOutage::LeaderStuck(_)
        )
    }

    fn exceeds_quota(&self) -> bool {
        self.settings
            .quota_bytes
            .is_some_and(|quota| self.core.status().store_bytes > quota)
    }

    fn full_disks(&self) -> Vec<u64> {
        let Ok(member) = self.core.member() else {
            return Vec::new();
        };
        member
            .disk
            .full_disks()
            .into_iter()
            .map(|(node, _)| node.0)
            .collect()
    }

    fn metrics(&self) -> String {
        self.core
            .diagnostics
            .get()
            .map(|collect| collect(&self.core.status()).metrics)
            .unwrap_or_default()
    }

    fn progress_interval(&self) -> Duration {
        // A longer time could overflow an `Instant`.
        self.settings
            .progress_interval
            .min(Duration::from_secs(u32::MAX.into()))
    }

    fn announce_list(&self, prefix: Bytes, revision: i64) {
        if let Ok(admission) = self.core.admission() {
            lists::announce(&admission.dispatcher.node, (prefix, revision));
        }
    }

    fn listen_for_lists(&self, listener: ListListener) {
        if let Ok(admission) = self.core.admission() {
            lists::listen(&admission.dispatcher.node, listener);
        }
    }

    fn stale_timestamp(&self, stored: &[KeyRange]) -> Option<Timestamp> {
        replicas::stale_timestamp(self.core.member().ok()?.replicas(), stored)
    }

    fn identity(&self) -> kvorum_etcd::MemberIdentity {
        let Ok(member) = self.core.member() else {
            return Default::default();
        };
        kvorum_etcd::MemberIdentity {
            cluster_id: member.cluster.0 as u64,
            member_id: member.record.id.0,
            newest_seen: member.timestamps.newest_seen(),
        }
    }

    fn compact(&self, revision: i64) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let member = self.core.member()?;
            record::call(&member, EtcdRecordCall::Compact(revision)).await?;
            Ok(())
        })
    }
}
