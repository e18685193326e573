//! The cluster version, which determines the formats that nodes may use.

use serde::{Deserialize, Serialize};

use crate::{Error, Result};

/// The version of all formats and protocols: of data directories, backups, and the messages between nodes.
///
/// During a rolling upgrade, old and new nodes run together. The new nodes don't use their new formats until
/// the cluster version has been raised, which happens only when all nodes support the new version. The version
/// never decreases.
///
/// `docs/architecture/stored-formats.md` explains how to add a version.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, derive_more::Display, Serialize, Deserialize,
)]
pub struct ClusterVersion(pub u32);

impl ClusterVersion {
    /// The version of the first release. Every build reads the data of this version and of all later ones.
    pub const FIRST: Self = Self(1);
    /// The oldest version at which nodes of this build run. New clusters begin with it, and older data directories
    /// get it at their first start.
    pub const OLDEST: Self = Self(2);
    /// Adds the records of access that has ended.
    pub const REVOCATIONS: Self = Self(3);
    /// The first version in which a leader returns records and votes together with a read index.
    pub const KEY_QUERIES: Self = Self(3);
    /// The first version in which a leader reports the transactions that also use the next shard.
    pub const CROSSING_REPORTS: Self = Self(3);
    /// Adds the bounds of counters in transactions.
    pub const COUNTER_BOUNDS: Self = Self(4);
    /// The first version in which an index can have the commit timestamp as a field.
    pub const COMMIT_ORDER: Self = Self(4);
    /// The first version in which every node reports all range deletions to waiting subscribers.
    pub const COMPLETE_DELETIONS: Self = Self(5);
    /// The first version in which a position in the commit order names its cluster and its index.
    pub const POSITION_ORIGINS: Self = Self(5);
    /// Adds the condition [`NotWrittenAfter`](crate::Expect::NotWrittenAfter) in transactions.
    pub const OVERWRITE_GUARDS: Self = Self(5);
    /// The first version in which a commit checks the leases of its replaced puts.
    pub const REPLACED_PUTS: Self = Self(5);
    /// The first version whose backups record the consumers and the use of TLS.
    pub const DESCRIPTIVE_BACKUPS: Self = Self(5);
    /// The newest version that this build supports.
    pub const NEWEST: Self = Self(5);

    /// Converts a number that `sender` has sent.
    ///
    /// # Errors
    ///
    /// `Denied` for 0, which means that the sender is a development build without this field.
    pub fn sent_by(sender: &str, number: u32) -> Result<Self> {
        if number == 0 {
            return Err(Error::denied(format!(
                "{sender} runs a development build from before the first release. Nothing was changed: run a \
                 release of kvorum on all nodes"
            )));
        }
        Ok(Self(number))
    }
}

impl Default for ClusterVersion {
    fn default() -> Self {
        Self::OLDEST
    }
}

/// The cluster versions that a program supports.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SupportedVersions {
    /// The oldest supported version.
    pub min: ClusterVersion,
    /// The newest supported version.
    pub max: ClusterVersion,
}

impl SupportedVersions {
    /// All versions that this build supports.
    pub const ALL: Self = Self::up_to(ClusterVersion::NEWEST);

    /// Returns the versions of a node with `--max-cluster-version`.
    pub const fn up_to(max: ClusterVersion) -> Self {
        Self {
            min: ClusterVersion::OLDEST,
            max,
        }
    }

    /// Converts the numbers that `sender` has sent.
    ///
    /// # Errors
    ///
    /// The error of [`ClusterVersion::sent_by`].
    pub fn sent_by(sender: &str, min: u32, max: u32) -> Result<Self> {
        Ok(Self {
            min: ClusterVersion::sent_by(sender, min)?,
            max: ClusterVersion(max),
        })
    }

    /// Checks that `program`, which supports these versions, can read `data`, a data directory or a backup.
    ///
    /// # Errors
    ///
    /// `Denied` if the program is too old.
    pub fn check_stored(self, program: &str, data: &str, version: ClusterVersion) -> Result<()> {
        let min = ClusterVersion::FIRST;
        Self { min, ..self }.check(program, data, version)
    }

    /// Checks that `program`, which supports these versions, can work with `data`, which has `version`.
    ///
    /// # Errors
    ///
    /// `Denied` if the program is too old or too new.
    pub fn check(self, program: &str, data: &str, version: ClusterVersion) -> Result<()> {
        let Self { min, max } = self;
        let (limit, advice) = if version > max {
            (
                format!("up to {max}"),
                "use a newer release of kvorum, without --max-cluster-version".to_owned(),
            )
        } else if version < min {
            let advice = format!(
                "stop all nodes of the cluster, and then start them with a release that supports version {min}"
            );
            (format!("from {min}"), advice)
        } else {
            return Ok(());
        };
        Err(Error::denied(format!(
            "{data} has version {version}, but {program} supports only cluster versions {limit}. Nothing was \
             changed: {advice}"
        )))
    }
}
