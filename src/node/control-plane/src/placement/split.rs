//! Splits a shard that this node leads.
//!
//! ```text
//! choose the first key of the new shard        unless an operator has chosen the key
//! allocate the ID of the new shard
//! execute the split                            all replicas of the shard create replicas of the new one
//! add the new shard to the catalogue
//! ```
//!
//! If this is interrupted, the shard is either split completely or unchanged. If the new shard is missing
//! from the catalogue, its leader adds it.

use std::sync::Arc;

use bytes::Bytes;
use tokio::time::Instant;

use crate::tuning::SPLIT_TIMEOUT;
use kvorum_member::Member;
use kvorum_platform::reached;
use kvorum_platform::task::run_blocking;
use kvorum_protocol::convert;
use kvorum_replica::replica::Replica;
use kvorum_rows::mvcc;
use kvorum_shard as shard;
use kvorum_types::codec::{self, keyspace};
use kvorum_types::{Error, Expect, Expiry, Operation, Outcome, Refusal, Result, ShardId};

/// The ID of a new shard is this number plus the value of the counter [`keyspace::SPLIT_COUNTER`]. The
/// initial shards of a cluster have lower IDs.
const ID_OFFSET: u64 = 10_000;

/// Returns the key before which the shard has about `percent` of its data, or `None` if the shard can't
/// be split.
pub async fn key_at(replica: &Replica, percent: u64) -> Result<Option<Bytes>> {
    let data = replica.group().replica();
    let engine = replica.group().engine().clone();
    let search = move || {
        let (state, view) = data.state_and_view(|_| true)?;
        shard::split_key_for_size(
            &*view,
            &state.descriptor.range,
            percent as f64 / 100.0,
            &|keys| mvcc::approximate_bytes(&*engine, keys),
        )
    };
    run_blocking("the search for a split key", search).await
}

/// Splits a shard. The new shard begins at the key `at`. `by_operator` is stored; see
/// [`ShardState::is_start_fixed`](kvorum_shard::ShardState::is_start_fixed).
///
/// # Errors
///
/// `Invalid` if the shard can't be split at this key. `Conflict` if its replicas are being changed. `Moved`
/// if this node doesn't lead the shard. `Undetermined` if the shard may have been split.
pub async fn split(
    member: &Member,
    replica: &Arc<Replica>,
    at: Bytes,
    by_operator: bool,
) -> Result<ShardId> {
    let counter = member
        .increment(keyspace::SPLIT_COUNTER, "the counter for shard IDs")
        .await?;
    let id = ShardId(ID_OFFSET + counter);
    reached("shard_id_allocated");

    let request = member.new_request_id().await?;
    let operation = Operation::Split {
        at,
        child: id,
        by_operator,
    };
    let deadline = Instant::now() + SPLIT_TIMEOUT;
    let new = match replica.execute(request, &operation, deadline).await? {
        Outcome::Split { child } => child,
        // Users who may not read the key see this error in the list of shards.
        Outcome::Refused(Refusal::InvalidSplitKey { .. }) => {
            return Err(Error::invalid(
                "the shard can't be split at the chosen key: the shard already begins there, or the rows around this \
                 key must stay together. Nothing was changed",
            ));
        }
        Outcome::Refused(refusal) => return Err(convert::refusal_to_error(&refusal)),
        other => {
            return Err(Error::corrupt(format!(
                "unexpected outcome of a split: {other:?}"
            )));
        }
    };
    reached("shard_split");

    // Add the new shard to the catalogue, unless its leader has already done so. If this fails, that leader does it
    // within a second.
    let insert = Operation::CompareAndSwap {
        key: keyspace::shard_record(&new.range.start),
        expect: Expect::Absent,
        value: Some(codec::encode(&new).into()),
        expiry: Expiry::Never,
    };
    if let Err(error) = member.write_system(insert).await {
        tracing::debug!(shard = %id, %error, "can't add a new shard to the catalogue yet");
    }
    Ok(id)
}
