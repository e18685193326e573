//! Injected bugs: known defects that can be enabled, to check that the tests detect them.
//!
//! A test enables a bug in a single thread. A node of a development build enables one for the whole process
//! if it is started with `KVORUM_BUG=NAME`. All of this requires debug assertions. In a release build, [`on`]
//! is the constant `false` and the compiler removes the bugs. The comments refer to the correctness rules in
//! docs/architecture/rules.md by number, such as "rule R6".

use std::cell::Cell;
use std::sync::OnceLock;

/// Defines the enum `Bug`, and a list for each group of its variants. So no bug can be missing from the tests.
macro_rules! bug_groups {
    ($($(#[$group_doc:meta])+ $group:ident { $($(#[$doc:meta])+ $bug:ident,)+ })+) => {
        /// An injected bug.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub enum Bug {
            $($($(#[$doc])+ $bug,)+)+
            /// A bug that a feature declares, with its name.
            OfFeature(&'static str),
        }

        impl Bug {
            $($(#[$group_doc])+ pub const $group: [Bug; [$(Bug::$bug),+].len()] = [$(Bug::$bug),+];)+

            /// The bugs of the store, in all groups.
            pub const OF_STORE: &[Bug] = &[$($(Bug::$bug,)+)+];

            /// Returns the name by which tests select the bug.
            #[must_use]
            pub fn name(self) -> &'static str {
                match self {
                    $($(Bug::$bug => stringify!($bug),)+)+
                    Bug::OfFeature(name) => name,
                }
            }
        }
    };
}

bug_groups! {
    /// The bugs in state machines, and in the rules for a shard's leader. The exhaustive check detects all except those
    /// that need followers or merges.
    IN_STATE_MACHINES {
        /// A write ignores other transactions' read locks on its key.
        ReadLocksIgnored,
        /// A write ignores other transactions' range locks that cover its key.
        RangeLocksIgnored,
        /// A key can have only one read lock. If two transactions read the key, the second lock replaces the
        /// first one.
        OneLockPerKey,
        /// A missing transaction record is treated as an abort (rule R6).
        MissingIsAborted,
        /// A rollback marker is acknowledged but not written (rule R5).
        NoRollbackMarker,
        /// A transaction with a STAGING record is treated as undecided without checking the keys that the record
        /// lists (rule R4).
        StagingIsUndecided,
        /// Locks are released before the COMMITTED record has been written.
        ResolveBeforeCommitted,
        /// The transaction record is deleted while locks are still being released (rule R7).
        ForgetEarly,
        /// A coordinator uses its own shard map to determine which locks `Decide` has released (rule R7).
        DecideCoversOldShard,
        /// `Decide` reports that it has released all locks in its shard, although some didn't fit into its entry (rule R7).
        DecideCoversRemainingLocks,
        /// A parallel commit uses the smallest of its prepare timestamps instead of the largest.
        CommitAtSmallestPrepareTs,
        /// A read does not wait for batches whose timestamps are still being requested (rule R1).
        BarrierIgnoresPendingTimestamps,
        /// A read of the latest value does not wait for batches that write its key (rule R1).
        LatestReadDoesNotWait,
        /// A refusal or a failed condition is not recorded, so a retry may get another outcome (rule R8).
        RefusalNotRecorded,
        /// When a committed transaction releases its locks in a shard where it has only read, no marker is
        /// written. A late prepare then locks the keys again (rule R8).
        ReadOnlyResolutionNotRecorded,
        /// A retry does not recognise the version that an earlier attempt wrote (rule R8).
        RetryAppliedTwice,
        /// A batch is proposed in a later leader term than the one in which its timestamps were requested.
        StaleLeaderTerm,
        /// When a client gives up on a commit, the commit is reported as aborted without writing a marker. It may
        /// therefore still take effect.
        GiveUpWithoutMarker,
        /// A transaction that holds locks in other shards waits not only for older transactions, but also for
        /// younger ones. This can cause deadlocks (rule R9).
        WaitForYoungerTxns,
        /// After a split, the new shard does not know that it has locks, so its reads and writes ignore them.
        SplitForgetsLocks,
        /// A split does not divide the locks on ranges, so the new shard has no lock for its part (rule R10).
        SplitKeepsRangeLocks,
        /// A shard that was split off does not inherit the closed timestamp.
        SplitForgetsClosedTimestamp,
        /// A shard still serves its keys while another shard absorbs it.
        MergeWithoutFreeze,
        /// A leader releases the outcomes of a log entry before the entry is committed.
        OutcomeReleasedEarly,
        /// A leader that is elected again still evaluates commands on the pending entries of its earlier term.
        PendingKeptInNewTerm,
        /// A replica applies an entry although it was evaluated on another state.
        EntryAppliedOnWrongState,
        /// The first attempt of a command doesn't look for other attempts, although it can arrive after its own retry
        /// (rule R8).
        FirstAttemptTrusted,
        /// A leader doesn't notice writes to a range while the range is being validated.
        ValidationMissesLaterWrites,
    }
    /// The bugs that only tests with real nodes detect. Most of them are in a node's drivers, which carry out
    /// the decisions of the state machines.
    IN_DRIVERS {
        /// A replica acknowledges votes and log entries before they are synced.
        AcknowledgeBeforeSync,
        /// A leader answers without asking a majority (rule R13).
        LeaderReadWithoutMajority,
        /// A leader doesn't ask a majority if, by its own clock, the last replies are recent (rule R13).
        LeaderTrustsClock,
        /// A follower serves reads from its applied state without a read index.
        FollowerReadWithoutReadIndex,
        /// A page of changes covers timestamps at which a prepared transaction may still commit.
        ChangesPastLocks,
        /// A commit doesn't check the value of a locking read, although the lock may have been lost.
        LockingReadTrusted,
        /// A commit doesn't check the bounds of its additions.
        CounterBoundIgnored,
        /// A learner becomes a voter before it has received the data of its shard.
        LearnerPromotedEarly,
        /// A node reports that it is ready, whatever problems it has.
        AlwaysReady,
        /// A node doesn't use other nodes as relays when its link to a node is cut (rule R14).
        NoRelay,
        /// A leader whose disk hangs keeps its leadership (rule R14).
        StalledLeaderStays,
    }
    /// The bugs in expiry and in cleanup lists, which the exhaustive check detects.
    IN_MODEL {
        /// A transaction is committed although a key that it has read in a prepared shard has expired since (rule R18).
        CommitAfterExpiry,
        /// All items of a cleanup command are executed for the transaction of the first one (rule R15).
        CleanupUsesFirstId,
        /// An item of a cleanup command that the shard has refused is reported as done (rule R15).
        CleanupHidesRefusal,
    }
    /// The bugs that need a particular schedule, which a test of their own provides.
    IN_SCHEDULING {
        /// A replica looks for a staged value only in its store, although it applies the entry with the lock at the same
        /// time (rule R16).
        StagedValueOnlyFromStore,
        /// A leader that returns a new timestamp with its read index doesn't wait for batches below it (rule R1).
        IndexIgnoresOwnTimestamp,
        /// A read of keys in several shards doesn't wait for the batches that write these keys (rule R1).
        KeyReadIgnoresBatches,
        /// A leader counts a vote that another reply has carried, without comparing it with its own term (rule R13).
        CarriedVoteNotCompared,
        /// A read of keys in several shards takes a timestamp from its own node, and doesn't confirm the oracle (rule R13).
        ReadTimestampNotConfirmed,
        /// A further locking read keeps the transaction's timestamp, although its key has changed since then (rule R17).
        FurtherLockKeepsTimestamp,
        /// New transactions lock a key although an earlier command waits for it (rule R9).
        LocksOvertakeWaiters,
    }
    /// The bugs in the transfer of snapshots, which the tests of `kvorum-multiraft` enable and detect.
    IN_SNAPSHOTS {
        /// A range from an earlier snapshot is kept although its rows have changed.
        StaleSnapshotRangeKept,
        /// A snapshot is installed although the receiver no longer has one of its ranges.
        MissingSnapshotRangeIgnored,
        /// After a crash, an installation deletes the replica's rows again, including the new ones.
        InstallDeletesRowsTwice,
    }
}

impl Bug {
    /// Returns the bug of the store that has this name.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Bug> {
        Self::OF_STORE
            .iter()
            .copied()
            .find(|bug| bug.name() == name)
    }
}

/// Whether this build contains the injected bugs.
pub const ARE_INCLUDED: bool = cfg!(debug_assertions);

static IN_PROCESS: OnceLock<Bug> = OnceLock::new();

thread_local! {
    static IN_THREAD: Cell<Option<Bug>> = const { Cell::new(None) };
}

/// Enables a bug in the current thread, or disables it with `None`. Panics if the build doesn't contain the bug.
pub fn set(bug: Option<Bug>) {
    assert!(
        ARE_INCLUDED || bug.is_none(),
        "a release build contains no injected bugs"
    );
    IN_THREAD.set(bug);
}

/// Like [`set`], for the whole process. The bug cannot be disabled again. Panics if it is called twice.
pub fn set_for_process(bug: Bug) {
    set(Some(bug));
    IN_PROCESS
        .set(bug)
        .expect("a process has only one injected bug");
}

/// Returns whether the bug is enabled, in this thread or in the process.
#[inline]
#[must_use]
pub fn on(bug: Bug) -> bool {
    ARE_INCLUDED && (IN_THREAD.get() == Some(bug) || IN_PROCESS.get() == Some(&bug))
}
