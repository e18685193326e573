//! Proves that each shard works, with a write and a read. A node's own report can't show every fault.

use bytes::Bytes;
use futures::StreamExt;

use crate::cluster::problems::{self, ReportedProblem};
use crate::tuning::CONCURRENT_PROBES;
use kvorum_client::Client;
use kvorum_health::{Problem, ProblemKind};
use kvorum_protocol::convert;
use kvorum_protocol::v1::{GetMapReply, Placement};
use kvorum_types::codec::keyspace;
use kvorum_types::{Error, ErrorCause, ErrorKind, Expect, KeyRange, Result, ShardId, limits};

struct ShardProbe {
    shard: ShardId,
    leader: u64,
    key: Bytes,
}

pub struct ProbeReport {
    /// The number of shards that have executed the write and the read.
    pub working_shards: usize,
    /// Whether the user lacks the permission for some shard.
    pub was_denied: bool,
    pub problem: Option<ReportedProblem>,
}

/// Probes the shards that contain user keys, until one of them fails.
pub async fn probe_shards(client: &Client, map: &GetMapReply) -> ProbeReport {
    let probes: Vec<ShardProbe> = map.shards.iter().filter_map(ShardProbe::of).collect();
    let progress = kvorum_command::progress::spinner(format!("writing to {} shards", probes.len()));
    let run = async |probe: ShardProbe| (probe.run(client).await, probe);
    let mut results = futures::stream::iter(probes)
        .map(run)
        .buffer_unordered(CONCURRENT_PROBES);
    let mut report = ProbeReport {
        working_shards: 0,
        was_denied: false,
        problem: None,
    };
    while let Some((result, probe)) = results.next().await {
        progress.tick();
        match result {
            Ok(()) => report.working_shards += 1,
            Err(error) if error.kind == ErrorKind::Denied => report.was_denied = true,
            // The shard has replied, and its nodes report the restore.
            Err(error) if error.has_cause(ErrorCause::RestoreUnfinished) => {}
            Err(error) => {
                report.problem = Some(probe.problem(&error));
                break;
            }
        }
    }
    progress.finish_and_clear();
    report
}

impl ShardProbe {
    /// Returns `None` if the shard has no room for a new user key.
    fn of(placement: &Placement) -> Option<Self> {
        let shard = convert::descriptor_from_proto(placement.shard.clone()?).ok()?;
        let all_user_keys = keyspace::user_range(&KeyRange::all());
        let range = convert::user_range_of(&shard.range.intersect(&all_user_keys)?);

        // A random key just after the start of the shard is almost always in the shard, and doesn't exist.
        let suffix = format!("\0kvorum-doctor-{:032x}", kvorum_platform::random::<u128>());
        let key = Bytes::from([&range.start[..], suffix.as_bytes()].concat());
        let fits = range.contains(&key) && key.len() <= limits::MAX_KEY_BYTES;
        fits.then_some(Self {
            shard: shard.id,
            leader: placement.leader,
            key,
        })
    }

    /// The write deletes a key if it doesn't exist. Its outcome is stored by a majority like that of any other write, but
    /// no key changes, and subscribers see nothing.
    async fn run(&self, client: &Client) -> Result<()> {
        client
            .compare_and_swap(&self.key, Expect::Absent, None)
            .await?;
        client.get(&self.key).await.map(drop)
    }

    fn problem(&self, error: &Error) -> ReportedProblem {
        let message = format!(
            "a test write and read in shard {} have failed ({})",
            self.shard, error.kind
        );
        let fix = format!(
            "check the disk and the log of its leader, node {}. Stopping that node lets the others take over",
            self.leader
        );
        problems::own(Problem::new(ProblemKind::NoQuorum, message, fix).of_shard(self.shard))
    }
}
