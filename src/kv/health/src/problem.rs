//! The kinds of problems, with their severity and their runbooks.

use kvorum_types::ShardId;

/// What a problem means for the node that has it, from the mildest to the worst.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Severity {
    /// The node serves requests, but needs attention.
    Warning,
    /// Some requests to the node fail. `/readyz` fails, too.
    NotReady,
    /// The node is stuck, and should be restarted. `/livez` and `/readyz` fail.
    NotLive,
}

macro_rules! problem_kinds {
    ($($(#[$doc:meta])+ $kind:ident = $name:literal, $severity:ident, $runbook:literal;)+) => {
        kvorum_types::named_enum! {
            /// The kind of a [`Problem`]. A newer release may report kinds that this one doesn't know.
            #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
            pub enum ProblemKind {
                $($(#[$doc])+ $kind = $name,)+
            }
        }

        impl ProblemKind {
            /// What a problem of this kind means for its node.
            pub fn severity(self) -> Severity {
                match self { $(Self::$kind => Severity::$severity,)+ }
            }

            /// The name of the page in `docs/runbooks`, without `.md`.
            pub fn runbook(self) -> &'static str {
                match self { $(Self::$kind => $runbook,)+ }
            }
        }
    };
}

problem_kinds! {
    /// The node waits for its cluster, is stopping, or has been removed.
    NotMember = "not_member", NotReady, "node-down";
    /// A node doesn't reply. The other nodes report this.
    NodeDown = "node_down", Warning, "node-down";
    /// The node reaches another node only through a third one.
    LinkDown = "link_down", Warning, "link-down";
    /// The node is not in contact with a leader of a shard that a majority follows.
    NoQuorum = "no_quorum", NotReady, "no-quorum";
    /// A replica lacks committed writes.
    CatchingUp = "catching_up", NotReady, "catching-up";
    /// A replica has lost writes that it had acknowledged.
    LostState = "lost_state", NotReady, "lost-state";
    /// A replica has applied writes that its leader doesn't have.
    Forked = "forked", NotReady, "forked";
    /// The node has saved writes that its leader doesn't have, and that may have been acknowledged.
    DiscardedWrites = "discarded_writes", Warning, "forked";
    /// Stored data can't be read, or differs from that of the other replicas.
    CorruptData = "corrupt_data", NotReady, "corrupt-data";
    /// The replicas of a shard differ, and no majority shows which is right. The shard refuses requests.
    ReplicasDiffer = "replicas_differ", NotReady, "corrupt-data";
    /// A replica has stopped after an internal error.
    ReplicaStopped = "replica_stopped", NotReady, "stalled";
    /// Operations on the disk hang, or are much slower than on the other nodes.
    SlowDisk = "slow_disk", NotReady, "stalled";
    /// A read from the disk, or a write to the Raft log, has been running for a minute.
    Stalled = "stalled", NotLive, "stalled";
    /// The disk will soon be full.
    DiskLow = "disk_low", Warning, "disk-full";
    /// Writes that need space are refused.
    DiskFull = "disk_full", NotReady, "disk-full";
    /// Another node's disk is full, and writes continue without it.
    ReducedRedundancy = "reduced_redundancy", Warning, "disk-full";
    /// The node's clock differs from those of the other nodes.
    ClockSkew = "clock_skew", NotReady, "clock-skew";
    /// The time in the cluster's timestamps differs from the clocks of most nodes.
    ClusterTime = "cluster_time", Warning, "clock-skew";
    /// Another process runs on a copy of a node's data directory.
    DuplicateNode = "duplicate_node", Warning, "duplicate-node";
    /// The node runs at the address of a member of another cluster.
    ForeignCluster = "foreign_cluster", NotReady, "foreign-cluster";
    /// The certificate of the node or of the certificate authority expires soon, or has expired.
    CertificateExpiring = "certificate_expiring", Warning, "certificate-expiring";
    /// A restore has begun, but has not finished.
    RestoreUnfinished = "restore_unfinished", Warning, "restore-unfinished";
    /// A schedule of backups has missed changes, so some moments can't be restored.
    BackupGap = "backup_gap", Warning, "backup-gap";
}

impl ProblemKind {
    /// The address of the runbook on the web.
    pub fn runbook_url(self) -> String {
        format!(
            "https://github.com/kvorum/kvorum/blob/main/docs/runbooks/{}.md",
            self.runbook()
        )
    }
}

/// A reason why a node is not healthy. Its texts never contain keys or values.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Problem {
    /// Determines the severity and the runbook.
    pub kind: ProblemKind,
    /// The affected shard, or `None` if the whole node is affected.
    pub shard: Option<ShardId>,
    /// What is wrong, with the measured value and the limit.
    pub message: String,
    /// What to do, with the command in backticks.
    pub fix: String,
}

impl Problem {
    /// Creates a problem of a whole node.
    pub fn new(kind: ProblemKind, message: impl Into<String>, fix: impl Into<String>) -> Self {
        Self {
            kind,
            shard: None,
            message: message.into(),
            fix: fix.into(),
        }
    }

    /// Limits the problem to one shard.
    #[must_use]
    pub fn of_shard(self, shard: ShardId) -> Self {
        Self {
            shard: Some(shard),
            ..self
        }
    }
}
