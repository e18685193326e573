//! The record with all users and roles. Nodes read and change it with calls to the leader of the system shard.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use crate::member::Member;
use crate::system_records::SystemRecords;
use kvorum_core::access::{AccessChange, AccessRules, GrantScope};
use kvorum_pacing::Backoff;
use kvorum_types::codec::{self, keyspace};
use kvorum_types::{ClusterVersion, Error, ErrorKind, ReadAt, Result, Timestamp};

/// The ID of the call that reads the record.
pub const GET_RULES: u32 = 21;
/// The ID of the call that changes the record.
pub const CHANGE_RULES: u32 = 22;

const RECORD: &str = "the record of users and roles";
const CHANGE_TIMEOUT: Duration = Duration::from_secs(8);

/// Returns the current rules and their version, or `None` if the version is still `known`. Without a record, the
/// version is zero.
pub async fn read_rules(member: &Member, known: Timestamp) -> Result<Option<(Timestamp, AccessRules)>> {
    let reply = member.call_system_leader(GET_RULES, codec::encode(&known).into()).await?;
    let changed: Option<(Timestamp, Bytes)> = codec::decode(&reply, RECORD)?;
    changed.map(|(version, record)| Ok((version, codec::decode(&record, RECORD)?))).transpose()
}

/// Changes the user or role `name`.
///
/// # Errors
///
/// `Invalid` if the change is not possible. `Undetermined` if the leader of the system shard didn't reply in time.
pub async fn change_rules(member: &Member, name: &str, change: AccessChange) -> Result<()> {
    let body = Bytes::from(codec::encode(&(rand::random::<u128>(), name, change)));
    let deadline = Instant::now() + CHANGE_TIMEOUT;
    let mut backoff = Backoff::REQUEST;
    loop {
        match member.call_system_leader(CHANGE_RULES, body.clone()).await {
            Ok(_) => return Ok(()),
            Err(error) if matches!(error.kind, ErrorKind::Invalid | ErrorKind::Corrupt) => return Err(error),
            Err(error) if Instant::now() >= deadline => {
                return Err(Error::undetermined(format!(
                    "the change may or may not have been stored ({error}): see `kvorum user list` and `kvorum role list`"
                )));
            }
            Err(_) => backoff.wait().await,
        }
    }
}

/// Handles [`GET_RULES`] and [`CHANGE_RULES`].
pub async fn answer(records: SystemRecords<'_>, kind: u32, body: &[u8]) -> Result<Bytes> {
    let key = Bytes::from_static(keyspace::ACCESS_RULES);
    if kind == GET_RULES {
        let known: Timestamp = codec::decode(body, "a request for users and roles")?;
        let record = records.reads.get(&key, ReadAt::Latest).await?.value;
        let changed =
            record.map(|record| (record.commit_ts, record.value)).filter(|(version, _)| *version != known);
        return Ok(codec::encode(&changed).into());
    }
    records.check_leads()?;
    let (id, name, change): (u128, String, AccessChange) = codec::decode(body, "a change of a user or role")?;
    if matches!(&change, AccessChange::Grant(grant) if grant.scope == GrantScope::Namespace) {
        let stored = records.find(&keyspace::CLUSTER_VERSION.into(), "the cluster version").await?;
        ClusterVersion::NAMESPACES.check_reached(stored.unwrap_or_default(), "grants for namespaces")?;
    }
    let apply =
        |old: Option<AccessRules>, _| old.unwrap_or_default().apply(id, &name, change.clone()).map(Some);
    records.change(&key, RECORD, apply).await?;
    Ok(Bytes::new())
}
