//! The consistency of reads, and which replicas serve them.

use std::collections::VecDeque;
use std::fmt;
use std::str::FromStr;
use std::time::{Duration, Instant};

use kvorum::client::{GetManyResult, ReadAt, ReadPolicy, Record, ScanOptions, Timestamp};
use kvorum::{Client, Error};
use parking_lot::Mutex;
use rand::seq::IteratorRandom;
use serde::{Deserialize, Serialize};

use super::WorkloadRequest;
use crate::nemesis::ClockFaults;

/// The maximum staleness of bounded reads.
const STALENESS_MS: u64 = 1_500;
/// The maximum age of the timestamps that snapshot reads use.
const SNAPSHOT_AGE_MS: u64 = 2_000;
/// The maximum staleness of snapshot reads, as recorded in the history. It is larger than
/// [`SNAPSHOT_AGE_MS`], because time passes before the read starts.
const SNAPSHOT_STALENESS_MS: u64 = 2_500;
/// The maximum number of timestamps in [`RecentTimestamps`].
const MAX_RECENT: usize = 1_000;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum WorkloadReadLevel {
    /// Reads return every acknowledged write. Only the leader of a shard serves reads.
    LinearizableLeader,
    /// Reads return every acknowledged write. All replicas of a shard serve reads.
    #[default]
    LinearizableBalanced,
    /// Reads outside transactions use timestamps that are up to two seconds old. All replicas of a shard
    /// serve reads.
    Snapshot,
    /// Each read outside a transaction uses a snapshot that is at most 1.5 seconds old. All replicas of a
    /// shard serve reads.
    Bounded,
}

impl WorkloadReadLevel {
    pub const ALL: [Self; 4] = [
        Self::LinearizableLeader,
        Self::LinearizableBalanced,
        Self::Snapshot,
        Self::Bounded,
    ];

    pub const fn name(self) -> &'static str {
        match self {
            Self::LinearizableLeader => "linearizable-leader",
            Self::LinearizableBalanced => "linearizable-balanced",
            Self::Snapshot => "snapshot",
            Self::Bounded => "bounded",
        }
    }

    /// Returns whether reads return every write that was acknowledged before they started.
    pub const fn is_linearizable(self) -> bool {
        matches!(self, Self::LinearizableLeader | Self::LinearizableBalanced)
    }

    /// Returns the read policy of clients.
    pub const fn policy(self) -> ReadPolicy {
        match self {
            Self::LinearizableLeader => ReadPolicy::Leader,
            Self::LinearizableBalanced | Self::Snapshot | Self::Bounded => ReadPolicy::Balanced,
        }
    }

    /// Returns the maximum staleness of a request. Returns `None` for writes and linearizable reads.
    pub fn staleness_ms(
        self,
        request: &WorkloadRequest,
        clock_faults: &ClockFaults,
    ) -> Option<u64> {
        let staleness_ms = match self {
            Self::LinearizableLeader | Self::LinearizableBalanced => return None,
            Self::Snapshot => SNAPSHOT_STALENESS_MS,
            Self::Bounded => {
                let bound = Duration::from_millis(STALENESS_MS);
                clock_faults
                    .true_age(bound, tokio::time::Instant::now())
                    .as_millis() as u64
            }
        };
        request.is_read_only().then_some(staleness_ms)
    }

    /// Returns the snapshot that a read outside a transaction must use.
    ///
    /// # Errors
    ///
    /// Returns the store's error if no timestamp can be obtained.
    pub async fn read_at(self, client: &Client) -> Result<ReadAt, Error> {
        match self {
            Self::LinearizableLeader | Self::LinearizableBalanced => Ok(ReadAt::Latest),
            Self::Snapshot => RECENT_TIMESTAMPS.take(client).await.map(ReadAt::Snapshot),
            Self::Bounded => Ok(ReadAt::Bounded {
                max_staleness_ms: STALENESS_MS,
            }),
        }
    }
}

static RECENT_TIMESTAMPS: RecentTimestamps = RecentTimestamps(Mutex::new(VecDeque::new()));

struct RecentTimestamps(Mutex<VecDeque<(Instant, Timestamp)>>);

impl RecentTimestamps {
    /// Obtains a new timestamp and adds it to the recent timestamps. Then returns a random one of them.
    async fn take(&self, client: &Client) -> Result<Timestamp, Error> {
        let began = Instant::now();
        let new = client.timestamp().await?;
        let mut past = self.0.lock();
        past.push_back((began, new));
        let is_old = |(taken, _): &(Instant, Timestamp)| {
            taken.elapsed() > Duration::from_millis(SNAPSHOT_AGE_MS)
        };
        while past.len() > MAX_RECENT || past.front().is_some_and(is_old) {
            past.pop_front();
        }
        Ok(past
            .iter()
            .choose(&mut rand::rng())
            .map_or(new, |(_, old)| *old))
    }
}

/// Reads several keys at a single snapshot.
///
/// # Errors
///
/// Returns the store's error.
pub async fn get_many(
    client: &Client,
    keys: &[String],
    at: ReadAt,
) -> Result<GetManyResult, Error> {
    let values = match at {
        ReadAt::Latest => client.get_many(keys).await?,
        ReadAt::Snapshot(at) => client.get_many_at(keys, at).await?,
        ReadAt::Bounded { max_staleness_ms } => {
            client
                .bounded(Duration::from_millis(max_staleness_ms))
                .get_many(keys)
                .await?
        }
    };
    super::served_by::report_replicas(&values.read_info);
    Ok(values)
}

/// Scans all rows of a key space. Returns the rows and the timestamp of the scan.
///
/// # Errors
///
/// Returns the store's error.
pub async fn scan_all(
    client: &Client,
    keys: &super::KeySpace,
    at: ReadAt,
) -> Result<(Vec<(String, Record)>, Option<Timestamp>), Error> {
    let all = ScanOptions::prefix(keys.prefix());
    let mut rows = match at {
        ReadAt::Latest => client.scan(all),
        ReadAt::Snapshot(at) => client.scan(all.at(at)),
        ReadAt::Bounded { max_staleness_ms } => client
            .bounded(Duration::from_millis(max_staleness_ms))
            .scan(all),
    };
    let mut found = Vec::new();
    while let Some(row) = rows.next().await {
        let row = row?;
        found.push((String::from_utf8_lossy(&row.key).into_owned(), row.record));
    }
    Ok((found, rows.at_ts()))
}

impl fmt::Display for WorkloadReadLevel {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(self.name())
    }
}

impl FromStr for WorkloadReadLevel {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        let known = Self::ALL.map(Self::name).join(", ");
        let found = Self::ALL.into_iter().find(|level| level.name() == name);
        found.ok_or_else(|| format!("unknown read level {name:?}; expected one of: {known}"))
    }
}
