//! The state that the etcd API of all nodes shares. Nodes read and change it with calls to the leader of the system
//! shard.

use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use kvorum_etcd::EtcdRecord;
use kvorum_node::member::Member;
use kvorum_node::system_records::SystemRecords;
use kvorum_pacing::Backoff;
use kvorum_types::codec::{self, keyspace};
use kvorum_types::{Error, ErrorKind, Result, Timestamp};

/// The ID of the call.
pub const CALL: u32 = 23;

const RECORD: &str = "the state of the etcd API";
const TIMEOUT: Duration = Duration::from_secs(8);

/// What a call does. Repeating a call has no further effect.
#[derive(Serialize, Deserialize)]
pub enum EtcdRecordCall {
    Read,
    /// Raises the compacted revision.
    Compact(i64),
    /// Sets the URL of a node's etcd API.
    Advertise(u64, String),
}

/// Makes a call. Returns the record before the call, and a new timestamp.
pub async fn call(member: &Member, call: EtcdRecordCall) -> Result<(EtcdRecord, Timestamp)> {
    let (body, deadline) = (Bytes::from(codec::encode(&call)), Instant::now() + TIMEOUT);
    let mut backoff = Backoff::REQUEST;
    loop {
        match member.call_system_leader(CALL, body.clone()).await {
            Ok(reply) => return codec::decode(&reply, RECORD),
            Err(error) if matches!(error.kind, ErrorKind::Invalid | ErrorKind::Corrupt) => return Err(error),
            Err(error) if Instant::now() >= deadline => {
                return Err(Error::unavailable(format!(
                    "the leader of the system shard doesn't reply: {error}"
                )));
            }
            Err(_) => backoff.wait().await,
        }
    }
}

/// Handles [`CALL`].
pub async fn answer(records: SystemRecords<'_>, body: &[u8]) -> Result<Bytes> {
    records.check_leads()?;
    let call: EtcdRecordCall = codec::decode(body, "a request for the state of the etcd API")?;
    let change = |old: Option<EtcdRecord>, _| {
        let mut record = old.unwrap_or_default();
        match &call {
            EtcdRecordCall::Read => {}
            EtcdRecordCall::Compact(revision) => record.compacted = record.compacted.max(Some(*revision)),
            EtcdRecordCall::Advertise(node, url) => drop(record.client_urls.insert(*node, url.clone())),
        }
        Ok(Some(record))
    };
    let key = Bytes::from_static(keyspace::ETCD_RECORD);
    let old = match call {
        EtcdRecordCall::Read => records.find(&key, RECORD).await?,
        _ => records.change(&key, RECORD, change).await?.0,
    };
    Ok(codec::encode(&(old.unwrap_or_default(), records.now().await?)).into())
}
