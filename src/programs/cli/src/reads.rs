//! The flags of commands that read: consistency and replica selection.

use std::time::Duration;

use clap::ValueEnum;

use kvorum_client::{Client, ReadPolicy, Scan, ScanOptions};
use kvorum_command::context::CliContext;
use kvorum_types::{Error, ReadAt, Result, Timestamp, limits};

/// The consistency level of a read.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum LevelArg {
    Linearizable,
    Bounded,
}

#[derive(clap::Args, Debug)]
pub struct ReadArgs {
    /// The consistency level. A `linearizable` read sees every write that was acknowledged before it began. A
    /// `bounded` read sees a consistent snapshot that is at most --max-staleness old, and any replica can serve it,
    /// even without a majority.
    #[arg(
        long,
        value_name = "LEVEL",
        default_value = "linearizable",
        hide_possible_values = true
    )]
    level: LevelArg,
    /// The maximum staleness of a bounded read, from 1ms to 10m.
    #[arg(long, value_name = "TIME", default_value = "5s", value_parser = staleness)]
    max_staleness: Duration,
    /// The replicas to read from: leader, balanced (all replicas, evenly), or nearest (replicas in --zone, if
    /// possible).
    #[arg(long, value_name = "POLICY", default_value_t)]
    policy: ReadPolicy,
    /// The zone of this client, as in `kvorum serve --zone`.
    #[arg(
        long,
        env = "KVORUM_ZONE",
        value_name = "NAME",
        default_value = "",
        hide_default_value = true
    )]
    zone: String,
}

fn staleness(text: &str) -> std::result::Result<Duration, String> {
    let time = kvorum_command::settings::duration(text)
        .map_err(|error| format!("{error}; give a number and a unit, such as 500ms, 5s or 2m"))?;
    let limit = Duration::from_millis(limits::MAX_STALENESS_MS);
    if time < Duration::from_millis(1) || time > limit {
        return Err(format!(
            "must be from 1ms to {}",
            humantime::format_duration(limit)
        ));
    }
    Ok(time)
}

impl ReadArgs {
    /// Combines the consistency level with the timestamp of `--at`.
    ///
    /// # Errors
    /// `Invalid` for a bounded read with a timestamp.
    pub fn read_at(&self, at: Option<Timestamp>) -> Result<ReadAt> {
        match (self.level, at) {
            (LevelArg::Linearizable, None) => Ok(ReadAt::Latest),
            (LevelArg::Linearizable, Some(at)) => Ok(ReadAt::Snapshot(at)),
            (LevelArg::Bounded, None) => Ok(ReadAt::Bounded {
                max_staleness_ms: self.max_staleness.as_millis() as u64,
            }),
            (LevelArg::Bounded, Some(at)) => Err(Error::invalid(format!(
                "--at {at} can't be used with --level bounded: remove one of them"
            ))),
        }
    }

    /// Connects to the cluster with a client that selects replicas according to `--policy` and `--zone`.
    ///
    /// # Errors
    /// `Invalid` for `--policy nearest` without `--zone`.
    pub async fn client(&self, context: &CliContext) -> Result<Client> {
        if self.policy == ReadPolicy::Nearest && self.zone.is_empty() {
            return Err(Error::invalid(
                "--policy nearest needs the zone of this client: set --zone",
            ));
        }
        context
            .builder()?
            .read_policy(self.policy)
            .zone(self.zone.clone())
            .connect()
            .await
    }
}

/// Starts a scan at the level `at`. The timestamp of a snapshot must be in `options`.
pub fn scan(client: &Client, options: ScanOptions, at: ReadAt) -> Scan {
    match at {
        ReadAt::Latest | ReadAt::Snapshot(_) => client.scan(options),
        ReadAt::Bounded { max_staleness_ms } => client
            .bounded(Duration::from_millis(max_staleness_ms))
            .scan(options),
    }
}
