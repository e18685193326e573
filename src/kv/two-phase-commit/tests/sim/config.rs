//! The random configuration of a run. Each seed results in a different configuration, so that runs vary
//! widely: some are slow, some have many crashes, and others have none. A bug that only occurs under special
//! conditions is then detected in some of the runs.

use kvorum_shard::CommandBudget;

use crate::rng::Rng;

/// The parameters of a run. All chances are percentages.
#[derive(Debug)]
pub struct SimConfig {
    pub shards: usize,
    /// The number of keys in all shards.
    pub keys: usize,
    pub operations: usize,
    /// The maximum number of concurrent operations.
    pub clients: usize,
    /// The weights of the operation kinds, in the order of [`OperationKind`](crate::history::OperationKind).
    pub mix: [usize; 4],
    /// The chance that a transaction uses several keys.
    pub several_keys: usize,
    /// The chance that a transaction reads a range. Such a transaction can't use a parallel commit.
    pub ranges: usize,
    /// The chance that a message is duplicated.
    pub duplicate: usize,
    /// The chance that a message is lost.
    pub lost: usize,
    /// The chance that a message is delayed.
    pub slow: usize,
    /// The average number of leader changes per 1,000 steps.
    pub new_leader: usize,
    /// The average number of crashes per 1,000 steps. Each crash stops one coordinator or one recovery.
    pub crash: usize,
    /// The average number of jumps of the oracle's clock per 1,000 steps.
    pub jump: usize,
    /// The average number of timeouts per 1,000 steps.
    pub timeout: usize,
    /// The chance that a client stops waiting after a timeout. It then repeats its commit or gives up.
    pub client_timeouts: usize,
    /// The average number of searches for expired locks per 1,000 steps.
    pub recovery: usize,
    /// The age at which a lock expires, in milliseconds.
    pub lock_ttl_ms: u64,
    /// The chance that a follower applies its next entry when the scheduler selects this step.
    pub follower_applies: usize,
    /// The chance that a leader applies its next entry when the scheduler selects this step.
    pub leader_applies: usize,
    /// The chance that the oracle processes a request when the scheduler selects this step.
    pub oracle_progress: usize,
    /// The chance that a batch of the first shard makes progress when the scheduler selects it. With a small
    /// value, the first shard is much slower than the others.
    pub first_shard_progress: usize,
    /// The average number of garbage-collection steps per 1,000 steps. Each of them advances the safe point
    /// or removes garbage.
    pub collect: usize,
    /// The chance that the run ends with a long pause: all nodes stop for longer than the maximum lifetime of
    /// a transaction, and then garbage is collected.
    pub long_pause: usize,
    /// The chance that a coordinator has an old shard map, from before one of the shards was split in two.
    pub old_map: usize,
    /// The chance that a read is sent to a follower.
    pub follower_reads: usize,
    /// Whether nothing fails in this run. All operations must then end without timeouts and recoveries.
    pub no_faults: bool,
    /// The average number of splits per 1,000 steps.
    pub split: usize,
    /// The average number of merge steps per 1,000 steps of the simulation.
    pub merge: usize,
    /// The chance that an entry is not appended to the log, although later entries of the same leader may be.
    pub rejected_proposals: usize,
    /// The budget with which each command begins.
    pub budget: CommandBudget,
}

impl SimConfig {
    pub fn draw(rng: &mut Rng) -> Self {
        let any = Self::any(rng);
        match rng.below(8) {
            0 => any.slow_shard(),
            1 => any.short_timeouts(rng),
            2 => any.with_long_pause(),
            3 => any.without_faults(rng),
            _ => any,
        }
    }

    /// Makes one shard slow and everything else fast, so that writes with early timestamps become visible
    /// late.
    fn slow_shard(self) -> Self {
        Self {
            shards: 2,
            keys: 2,
            operations: 18,
            clients: 6,
            mix: [0, 2, 4, 4],
            duplicate: 0,
            lost: 0,
            slow: 0,
            new_leader: 0,
            timeout: 2,
            leader_applies: 100,
            oracle_progress: 100,
            first_shard_progress: 4,
            follower_reads: self.follower_reads / 2,
            ..self
        }
    }

    /// Adds a long pause and garbage collection, so that locks outlive the records of their transactions.
    fn with_long_pause(self) -> Self {
        Self {
            keys: self.shards,
            mix: [5, 0, 0, 5],
            several_keys: 100,
            ranges: 0,
            operations: 14,
            clients: 3,
            new_leader: 0,
            lost: 8,
            crash: 4,
            timeout: 10,
            recovery: 1,
            lock_ttl_ms: 3000,
            long_pause: 100,
            ..self
        }
    }

    /// Disables all faults and timeouts, and lets many transactions write the same keys. If transactions wait
    /// for each other in a cycle, the run fails.
    fn without_faults(self, rng: &mut Rng) -> Self {
        Self {
            keys: self.shards + rng.below(2),
            mix: rng.pick(&[[9, 0, 0, 1], [7, 1, 1, 1]]),
            several_keys: 100,
            ranges: rng.pick(&[0, 0, 10]),
            operations: 18,
            clients: 6,
            duplicate: 0,
            lost: 0,
            slow: 0,
            new_leader: 0,
            crash: 0,
            jump: 0,
            timeout: 0,
            recovery: 0,
            lock_ttl_ms: 3000,
            first_shard_progress: 100,
            collect: 0,
            long_pause: 0,
            old_map: 0,
            no_faults: true,
            ..self
        }
    }

    /// Lets locks expire immediately, and searches for expired locks often. Transactions are then recovered
    /// while their commits are still in progress.
    fn short_timeouts(self, rng: &mut Rng) -> Self {
        Self {
            mix: [8, 1, 1, 0],
            several_keys: 100,
            ranges: 0,
            operations: 6,
            clients: 2,
            duplicate: rng.pick(&[8, 25]),
            lost: 4,
            slow: 8,
            new_leader: 0,
            crash: 0,
            jump: 0,
            timeout: rng.pick(&[4, 10]),
            client_timeouts: 5,
            recovery: 60,
            lock_ttl_ms: 0,
            ..self
        }
    }

    fn any(rng: &mut Rng) -> Self {
        let shards = 2 + rng.below(2);
        Self {
            shards,
            keys: shards + rng.below(3),
            operations: 4 + rng.below(14),
            clients: 2 + rng.below(5),
            mix: rng.pick(&[
                [5, 2, 2, 1],
                [5, 2, 2, 1],
                [8, 1, 1, 0],
                [2, 3, 4, 3],
                [4, 1, 0, 4],
                [0, 2, 5, 4],
            ]),
            several_keys: 40 + rng.below(60),
            ranges: rng.pick(&[0, 10, 40]),
            duplicate: rng.pick(&[0, 8, 25]),
            lost: rng.pick(&[0, 0, 4]),
            slow: rng.pick(&[0, 6, 25]),
            new_leader: rng.pick(&[0, 2, 6]),
            crash: rng.pick(&[0, 2, 8]),
            jump: rng.pick(&[0, 2, 6]),
            timeout: rng.pick(&[4, 10, 40]),
            client_timeouts: rng.pick(&[5, 40, 100]),
            recovery: rng.pick(&[4, 10, 40]),
            lock_ttl_ms: rng.pick(&[0, 3, 3000]),
            follower_applies: rng.pick(&[3, 15, 60]),
            leader_applies: rng.pick(&[20, 60, 100]),
            oracle_progress: rng.pick(&[20, 60, 100]),
            first_shard_progress: rng.pick(&[100, 100, 5]),
            collect: rng.pick(&[0, 0, 0, 6]),
            long_pause: 20,
            old_map: rng.pick(&[0, 0, 30]),
            follower_reads: rng.pick(&[0, 30, 60]),
            no_faults: false,
            split: 0,
            merge: 0,
            rejected_proposals: 0,
            budget: CommandBudget::SMALL,
        }
    }

    /// Adds splits and merges to some runs. Runs without faults have neither: after a split or merge, some
    /// commands are repeated only after a timeout, and these runs have no timeouts. `rng` must not be the
    /// generator of the other parameters, so that this method doesn't change the runs without splits and
    /// merges.
    pub fn with_splits(self, rng: &mut Rng) -> Self {
        let kind = rng.below(5);
        let merge = rng.pick(&[0, 20, 60]);
        match kind {
            _ if self.no_faults => self,
            0 => Self {
                split: 3,
                merge,
                ..self
            },
            1 => Self {
                split: 15,
                merge,
                ..self
            },
            2 => Self {
                merge,
                ..self.with_split_ranges()
            },
            3 if rng.percent(50) => Self { merge, ..self },
            _ => self,
        }
    }

    /// Gives some runs rejected proposals, and tiny budgets. Commands are then evaluated several times, ranges are
    /// validated while other commands write, and each command releases only one lock.
    pub fn with_budgets(self, rng: &mut Rng) -> Self {
        let usual = self.budget;
        let budget = CommandBudget {
            read_rows: rng.pick(&[usual.read_rows, usual.read_rows, usual.read_rows, 3]),
            range_rows: rng.pick(&[usual.range_rows, usual.range_rows, 0]),
            release_bytes: rng.pick(&[
                usual.release_bytes,
                usual.release_bytes,
                usual.release_bytes,
                0,
            ]),
            ..usual
        };
        let rejected_proposals = if self.no_faults {
            0
        } else {
            rng.pick(&[0, 0, 0, 10])
        };
        Self {
            budget,
            rejected_proposals,
            ..self
        }
    }

    /// Splits shards while transactions read ranges, so that shards must divide the locks on these ranges.
    fn with_split_ranges(self) -> Self {
        Self {
            shards: 2,
            keys: 8,
            mix: [9, 0, 0, 1],
            several_keys: 100,
            ranges: 70,
            operations: 24,
            clients: 6,
            new_leader: 0,
            split: 6,
            ..self
        }
    }
}
