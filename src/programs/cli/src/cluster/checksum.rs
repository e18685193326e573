//! `kvorum checksum`: check that the replicas of each shard are equal.
//!
//! Each replica reports two checksums: `rows_checksum` covers the rows that it stores now, and `running` covers all writes that
//! it has applied. Both change with the log, so only replicas at the same log index can be compared.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::try_join_all;
use itertools::Itertools;
use serde_json::json;
use tokio::time::Instant;

use crate::admin;
use crate::tuning::{COMPARISON_RETRY_TIME, COMPARISON_TIMEOUT, MIN_CHECKSUM_TIMEOUT};
use kvorum_command::context::CliContext;
use kvorum_command::exit::{CliError, Exit};
use kvorum_command::objects::{ObjectExt, fields};
use kvorum_command::output::{self, cells};
use kvorum_command::progress::{self, Unit};
use kvorum_protocol::v1::{ChecksumRequest, GetMapReply, Node, ReplicaChecksum};
use kvorum_types::{Error, Result};

const EXAMPLES: &str = "\
Examples:
  kvorum checksum               compare now, ignoring a minority that lags behind
  kvorum checksum --wait 30s    wait until all replicas have caught up, then compare

If replicas differ, the shard's leader repeats the comparison. A replica that differs from the majority then refuses reads, \
and is replaced. Without a majority, the whole shard refuses requests.

Exit code 1: replicas differ or are missing, no majority could be compared, or with --wait, some did not catch up in time.";

#[derive(clap::Args, Debug)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// Wait until all replicas of each shard have applied the same log index, but no longer than TIME.
    /// Without TIME, the limit is 30s.
    #[arg(long, value_name = "TIME", num_args = 0..=1, default_missing_value = "30s", value_parser = kvorum_command::settings::duration)]
    wait: Option<Duration>,
}

type ShardChecksums = BTreeMap<u64, ShardReplicas>;

struct ShardReplicas {
    /// Each checksum has the ID of its node.
    replicas: Vec<(u64, ReplicaChecksum)>,
    /// The number of replicas that the shard should have.
    wanted: usize,
}

/// A shard whose checksums have not been read yet.
struct UnreadShard<'a> {
    voters: usize,
    /// The nodes that report a replica of the shard.
    nodes: Vec<&'a Node>,
}

impl UnreadShard<'_> {
    fn new(voters: usize) -> Self {
        Self {
            voters,
            nodes: Vec::new(),
        }
    }
}

kvorum_types::named_enum! {
    /// The result of comparing the replicas of a shard, from best to worst. Only replicas that have applied the
    /// same log index can be compared.
    #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
    enum ReplicaAgreement {
        /// All replicas have applied the same log index and are equal.
        Equal = "equal",
        /// Some replicas lag behind. A majority has applied the same log index, and is equal.
        Behind = "behind",
        /// A replica is missing, or no majority has applied the same log index.
        Incomplete = "INCOMPLETE",
        /// Two replicas that have applied the same log index differ.
        Differ = "DIFFER",
    }
}

impl ReplicaAgreement {
    fn of(shard: &ShardReplicas) -> Self {
        let by_index = shard
            .replicas
            .iter()
            .map(|(_, replica)| replica)
            .into_group_map_by(|replica| replica.applied_index);

        // Replicas at the same log index must have the same content.
        for group in by_index.values() {
            let mut contents = group
                .iter()
                .map(|replica| (replica.running, replica.rows_checksum, replica.rows));
            if !contents.all_equal() {
                return Self::Differ;
            }
        }

        let has_majority = by_index
            .values()
            .any(|group| 2 * group.len() > shard.wanted);
        if shard.replicas.len() < shard.wanted || !has_majority {
            return Self::Incomplete;
        }
        if by_index.len() == 1 {
            Self::Equal
        } else {
            Self::Behind
        }
    }
}

pub async fn run(context: &CliContext, args: Args) -> Result<Exit, CliError> {
    let deadline = Instant::now() + args.wait.unwrap_or(COMPARISON_RETRY_TIME);
    // The worst result with which the command succeeds.
    let accepted = if args.wait.is_some() {
        ReplicaAgreement::Equal
    } else {
        ReplicaAgreement::Behind
    };
    // A result is final if reading the shard again is pointless: it is good enough, or the replicas are known to differ.
    let is_final = |shard: &ShardReplicas| {
        let verdict = ReplicaAgreement::of(shard);
        verdict <= accepted || verdict == ReplicaAgreement::Differ
    };

    // Read the shards again until each has a final result. With --wait, errors are also retried.
    let mut shards = ShardChecksums::new();
    loop {
        // `compare_remaining` reads the shards that are missing from `shards`.
        shards.retain(|_, shard| is_final(shard));
        let map = admin::get_map(context).await?;
        let compared = compare_remaining(context, &map, &mut shards, deadline).await;
        let has_time = Instant::now() < deadline;
        match compared {
            Ok(()) if has_time && !shards.values().all(is_final) => {}
            Ok(()) => break,
            Err(_) if has_time && args.wait.is_some() => {}
            Err(error) => return Err(error.into()),
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }

    let worst = shards
        .values()
        .map(ReplicaAgreement::of)
        .max()
        .unwrap_or(ReplicaAgreement::Incomplete);
    // Stop the wrong reads even if the output is closed.
    let printed = print(context, &shards, worst == ReplicaAgreement::Equal);
    for (id, shard) in &shards {
        if ReplicaAgreement::of(shard) == ReplicaAgreement::Differ {
            mark_differing(context, *id, shard).await.map_err(|error| {
                let message = format!(
                    "the replicas of shard {id} differ, but may still serve reads ({error}): repeat the command"
                );
                Error::new(error.kind, message)
            })?;
        }
    }
    printed?;
    Ok(if worst <= accepted {
        Exit::Success
    } else {
        Exit::Negative
    })
}

/// Makes the leader of a shard compare its replicas, so that those with wrong data refuse reads.
async fn mark_differing(context: &CliContext, id: u64, shard: &ShardReplicas) -> Result<()> {
    let map = admin::get_map(context).await?;
    // The map may name an outdated leader, so ask each node with a replica.
    let has_replica = |node: &&Node| shard.replicas.iter().any(|(id, _)| *id == node.id);
    for node in map.nodes.iter().filter(has_replica) {
        let mut client = admin::connect_to(context, &map, node, COMPARISON_TIMEOUT).await?;
        let request = ChecksumRequest {
            shard: Some(id),
            compare: true,
        };
        admin::message(client.checksum(request).await)?;
    }
    Ok(())
}

/// Reads the shards that have no final result yet, one at a time. All replicas of a shard thus begin together, and are
/// usually at the same log index, however long the other shards have taken.
///
/// # Errors
/// `Unavailable` if a node is unreachable or too slow. `Invalid` if a replica is removed in the meantime.
async fn compare_remaining(
    context: &CliContext,
    map: &GetMapReply,
    shards: &mut ShardChecksums,
    deadline: Instant,
) -> Result<()> {
    // Without a leader of the system shard, the settings are unknown. The voters of each shard still count.
    let placement = super::placement::get_once(context).await.ok();
    let configured = placement
        .and_then(|placement| super::status::wanted_replicas(map, &placement))
        .unwrap_or(1);

    let mut remaining = BTreeMap::new();
    for shard in map.shards.iter().filter_map(|placed| placed.shard.as_ref()) {
        remaining.insert(shard.id, UnreadShard::new(shard.replicas.len()));
    }

    // Ask the nodes, because the map may lack new shards and replicas.
    let statuses = admin::status_of_all(context, map).await;
    let mut min_timeout = MIN_CHECKSUM_TIMEOUT.max(context.deadline);
    for (node, status) in map.nodes.iter().zip(statuses) {
        let status = status?;
        min_timeout = min_timeout.max(admin::time_for_all_data(&status));
        for replica in status.replicas {
            let Some(shard) = replica.shard else { continue };
            let unread = remaining
                .entry(shard.id)
                .or_insert(UnreadShard::new(shard.replicas.len()));
            unread.nodes.push(node);
        }
    }
    remaining.retain(|id, _| !shards.contains_key(id));

    let bar = progress::bar(Some(remaining.len() as u64), Unit::Shards);
    for (id, unread) in remaining {
        let timeout = min_timeout.max(deadline.saturating_duration_since(Instant::now()));
        let reads = unread
            .nodes
            .iter()
            .map(|node| read_replica(context, map, node, id, timeout));
        let replicas = try_join_all(reads).await?;
        let wanted = configured.max(unread.voters);
        shards.insert(id, ShardReplicas { replicas, wanted });
        bar.inc(1);
    }
    Ok(())
}

/// Returns the ID of the node, and the checksum of its replica.
async fn read_replica(
    context: &CliContext,
    map: &GetMapReply,
    node: &Node,
    shard: u64,
    timeout: Duration,
) -> Result<(u64, ReplicaChecksum)> {
    let mut client = admin::connect_to(context, map, node, timeout).await?;
    let began = Instant::now();
    let request = ChecksumRequest {
        shard: Some(shard),
        compare: false,
    };
    let reply = admin::message(client.checksum(request).await);
    if reply.is_err() && began.elapsed() >= timeout {
        return Err(Error::unavailable(format!(
            "node {} has not read shard {shard} within {} s, so the comparison is incomplete: allow more time with --wait",
            node.id,
            timeout.as_secs()
        )));
    }

    let Some(checksum) = reply?.replicas.pop() else {
        return Err(Error::unavailable(format!(
            "node {} has sent no checksum for shard {shard}: retry",
            node.id
        )));
    };
    Ok((node.id, checksum))
}

fn print(context: &CliContext, shards: &ShardChecksums, are_equal: bool) -> Result<(), CliError> {
    let mut table = output::table(&[
        "SHARD",
        "NODE",
        "APPLIED",
        "ROWS",
        "ROWS CHECKSUM",
        "RUNNING",
        "REPLICAS",
    ]);
    let mut list = Vec::new();
    for (shard, found) in shards {
        let ShardReplicas { replicas, wanted } = found;
        let verdict = ReplicaAgreement::of(found).name();
        let mut objects = Vec::new();
        for (node, replica) in replicas {
            let ReplicaChecksum {
                applied_index,
                rows,
                rows_checksum,
                running,
                ..
            } = replica;
            let [checksum, running] = [rows_checksum, running].map(|sum| format!("{sum:016x}"));
            table.add_row(cells![
                shard,
                node,
                applied_index,
                rows,
                checksum,
                running,
                verdict
            ]);
            let object = json!({ "node": node, "rows_checksum": checksum, "running": running });
            objects.push(object.and(fields!(replica => applied_index, rows)));
        }
        for _ in replicas.len()..*wanted {
            table.add_row(cells![shard, "missing", "-", "-", "-", "-", verdict]);
        }
        list.push(json!({ "shard": shard, "wanted": wanted, "verdict": verdict.to_lowercase(), "replicas": objects }));
    }
    context.print(table, json!({ "equal": are_equal, "shards": list }))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn replica(node: u64, applied_index: u64, rows_checksum: u64) -> (u64, ReplicaChecksum) {
        (
            node,
            ReplicaChecksum {
                applied_index,
                rows_checksum,
                ..ReplicaChecksum::default()
            },
        )
    }

    #[test]
    fn only_replicas_at_the_same_index_are_compared() {
        for (replicas, expected) in [
            (
                vec![replica(1, 5, 9), replica(2, 5, 9), replica(3, 5, 9)],
                ReplicaAgreement::Equal,
            ),
            (
                vec![replica(1, 5, 9), replica(2, 4, 8), replica(3, 5, 9)],
                ReplicaAgreement::Behind,
            ),
            (
                vec![replica(1, 5, 9), replica(2, 4, 8), replica(3, 3, 7)],
                ReplicaAgreement::Incomplete,
            ),
            (
                vec![replica(1, 5, 9), replica(2, 5, 9)],
                ReplicaAgreement::Incomplete,
            ),
            (
                vec![replica(1, 4, 7), replica(2, 5, 9), replica(3, 4, 8)],
                ReplicaAgreement::Differ,
            ),
        ] {
            assert_eq!(
                ReplicaAgreement::of(&ShardReplicas {
                    replicas,
                    wanted: 3
                }),
                expected
            );
        }
    }
}
