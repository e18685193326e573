//! The state that the etcd API of all nodes shares. Nodes read and change it with calls to the leader of the system
//! shard.

use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::{lists, replicas};
use crate::tuning::ETCD_RECORD_TIMEOUT;
use kvorum_etcd::{EtcdRecord, MemberAlarm};
use kvorum_member::Member;
use kvorum_pacing::Backoff;
use kvorum_replica::peer_call::{CallHandlers, PeerCall, PeerCallClass};
use kvorum_requests::{Feature, FeatureContext};
use kvorum_types::{Error, ErrorKind, Result, Timestamp};

/// The key of the record, in the system keyspace.
const RECORD_KEY: &[u8] = b"\x00etcd";

/// Returns the record before the call, and a new timestamp.
pub const CALL: PeerCall<EtcdRecordCall, (EtcdRecord, Timestamp)> =
    PeerCall::of_feature(23, "EtcdRecord", PeerCallClass::Features);

kvorum_replica::peer_calls!(CALL);

const RECORD: &str = "the state of the etcd API";
const MAX_ALARMS: usize = 256;

/// What a call does. Repeating a call has no further effect.
#[derive(Serialize, Deserialize)]
pub enum EtcdRecordCall {
    Read,
    /// Raises the compacted revision.
    Compact(i64),
    /// Sets the URL of a node's etcd API.
    Advertise(u64, String),
    /// Activates an alarm if the value is true, and otherwise deactivates it.
    SetAlarm(MemberAlarm, bool),
}

/// Makes a call. Returns the record before the call, and a new timestamp.
pub async fn call(member: &Member, call: EtcdRecordCall) -> Result<(EtcdRecord, Timestamp)> {
    let deadline = Instant::now() + ETCD_RECORD_TIMEOUT;
    let is_final = |error: &Error| matches!(error.kind, ErrorKind::Invalid | ErrorKind::Corrupt);
    let may_retry = |error: &Error| !is_final(error) && Instant::now() < deadline;
    match Backoff::REQUEST
        .retry(|| member.call_system_leader(CALL, &call), may_retry)
        .await
    {
        Err(error) if !is_final(&error) => Err(Error::unavailable(format!(
            "the leader of the system shard doesn't reply: {error}"
        ))),
        reply => reply,
    }
}

pub struct EtcdFeature(Arc<FeatureContext>);

impl Feature for EtcdFeature {
    fn new(node: Arc<FeatureContext>) -> Self {
        Self(node)
    }

    fn name(&self) -> &'static str {
        "etcd"
    }

    fn add_peer_calls(&self, handlers: &mut CallHandlers) {
        handlers.add(CALL, &self.0, answer);
        handlers.add(lists::CALL, &self.0, lists::answer);
    }

    fn run(&self, stopping: CancellationToken) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            if self.0.config.ports.contains_key("etcd") {
                stopping
                    .run_until_cancelled(replicas::count_ahead(&self.0))
                    .await;
            }
        })
    }
}

async fn answer(
    node: Arc<FeatureContext>,
    call: EtcdRecordCall,
) -> Result<(EtcdRecord, Timestamp)> {
    let system = node.rows.system()?;
    let records = node
        .rows
        .records(&system, Instant::now() + ETCD_RECORD_TIMEOUT / 2);
    records.check_leads()?;

    let change = |old: Option<EtcdRecord>, _| apply(old.unwrap_or_default(), &call).map(Some);
    let key = Bytes::from_static(RECORD_KEY);
    let old = match call {
        EtcdRecordCall::Read => records.find(&key, RECORD).await?,
        _ => records.change(&key, RECORD, change).await?.0,
    };
    Ok((old.unwrap_or_default(), records.now().await?))
}

/// Returns the record after a call.
fn apply(mut record: EtcdRecord, call: &EtcdRecordCall) -> Result<EtcdRecord> {
    match call {
        EtcdRecordCall::Read => {}
        EtcdRecordCall::Compact(revision) => {
            record.compacted = record.compacted.max(Some(*revision));
        }
        EtcdRecordCall::Advertise(node, url) => {
            record.client_urls.insert(*node, url.clone());
        }
        EtcdRecordCall::SetAlarm(alarm, true) => {
            record.alarms.insert(*alarm);
        }
        EtcdRecordCall::SetAlarm(alarm, false) => {
            record.alarms.remove(alarm);
        }
    }

    if record.alarms.len() > MAX_ALARMS {
        return Err(Error::invalid(format!(
            "{MAX_ALARMS} alarms are active, which is the limit. Nothing was done: deactivate some"
        )));
    }
    Ok(record)
}
