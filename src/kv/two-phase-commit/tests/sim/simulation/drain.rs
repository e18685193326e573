//! The end of a run: the faults stop, and everything that is in progress must finish.

use kvorum_types::limits;

use super::{MAX_LIFETIME_MS, Simulation};
use crate::shard::SimShard;

/// The maximum number of attempts to finish all operations at the end of a run.
const MAX_ROUNDS: usize = 60;

impl Simulation {
    /// Finishes everything that is in progress: no more messages are lost, locks expire, and clients time
    /// out.
    pub(super) fn drain(&mut self) -> Result<(), String> {
        self.draining = true;
        self.note(|| "finishing the operations in progress".into());
        if self.config.no_faults {
            self.settle()?;
            if self.clients().count() > 0 {
                return Err("deadlock: operations wait for each other".into());
            }
        }
        if self.rng.percent(self.config.long_pause) {
            self.sleep()?;
        }
        for _ in 0..MAX_ROUNDS {
            self.settle()?;
            if self.clients().count() == 0 && self.shards.iter().all(is_idle) {
                return Ok(());
            }
            self.oracle.pass(limits::LOCK_TTL_MS + 1);
            let now = self.oracle.allocate(1);
            for shard in 0..self.shards.len() {
                self.find_recoveries(shard, now);
            }
            for task in 0..self.tasks.len() {
                self.time_out(task, true);
            }
        }
        Err("stuck: locks, records or operations remain after recovery".into())
    }

    /// Stops all coordinators and recoveries, advances the clock by more than the maximum lifetime of a
    /// transaction, and then collects garbage.
    fn sleep(&mut self) -> Result<(), String> {
        for task in 0..self.tasks.len() {
            self.stop_driver(task);
        }
        self.settle()?;
        self.oracle.pass(MAX_LIFETIME_MS);
        self.oracle.allocate(1);
        for shard in 0..self.shards.len() {
            self.raise_safe_point(shard);
        }
        self.settle()?;
        for shard in &mut self.shards {
            shard.replicas[0].compact();
        }
        Ok(())
    }

    /// Runs until nothing is in progress.
    fn settle(&mut self) -> Result<(), String> {
        for _ in 0..1_000 {
            self.now += 1;
            let mut quiet = !self.unfreeze_all() && self.network.is_empty();
            for in_transit in std::mem::take(&mut self.network) {
                self.deliver(in_transit);
            }
            for shard in 0..self.shards.len() {
                quiet &= !self.shards[shard].busy();
                self.shards[shard].request_timestamps();
                self.assign_timestamps(shard);
                self.shards[shard].receive_timestamps();
                self.propose(shard, false)?;
                self.propose_orphan(shard)?;
                self.with_output(shard, |shard, _| shard.validate())?;
                self.apply(shard, 0)?;
                self.apply(shard, 1)?;
                if self.shards[shard].needs_closed() {
                    let ts = self.oracle.allocate(1);
                    self.shards[shard].publish(ts);
                }
                self.serve(shard)?;
            }
            if quiet && self.network.is_empty() {
                return Ok(());
            }
        }
        Err("livelock: messages are still being exchanged".into())
    }
}

/// Returns whether a shard has no locks and no COMMITTED records.
fn is_idle(shard: &SimShard) -> bool {
    if shard.is_absorbed {
        return true;
    }
    shard.replicas.iter().all(|replica| {
        let range = &replica.state.descriptor.range;
        let records =
            || kvorum_shard::unfinished_txns(replica.view(), range, 1, |_| false).expect("records");
        replica.state.counts.locks == 0 && records().unfinished.is_empty()
    })
}
