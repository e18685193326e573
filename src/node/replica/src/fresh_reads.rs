//! Gets a new timestamp for a read, and makes the replica readable at it, in one round trip if possible.
//!
//! In general, a read first asks the oracle, and then the shard's leader (rules R2 and R13 in
//! docs/architecture/rules.md). The timestamp oracle runs on the leader of the system shard, so there are two shortcuts:
//!
//! ```text
//! a follower whose leader is on the oracle's node   one message returns the timestamp and the read index
//! the leader of the system shard                    one check with a majority confirms both the oracle and the leader
//! ```

use tokio::time::Instant;

use crate::reads::ReadSource;
use crate::replica::Replica;
use crate::wait_times::{WaitCause, WaitTimer};
use kvorum_multiraft::{LeaderToken, Leadership};
use kvorum_types::bugs::{self, Bug};
use kvorum_types::{Error, NodeId, Result, ShardId, Timestamp};

/// A new timestamp at which a replica can be read.
pub struct FreshRead {
    pub at: Timestamp,
    pub source: ReadSource,
}

impl Replica {
    /// Returns a timestamp that was issued after this call began, once the replica has all writes up to it.
    ///
    /// # Errors
    ///
    /// `Unavailable` if the oracle or the leader doesn't answer in time.
    pub async fn wait_readable_now(&self, deadline: Instant) -> Result<FreshRead> {
        self.group.mark_used();

        // Try a shortcut. `Ok(None)` means that there is none.
        let timer = WaitTimer::start(WaitCause::ReadBarrier);
        let shortcut = match self.group.leadership() {
            Leadership::Leading(token) if self.group.id() == ShardId::SYSTEM => {
                self.allocate_as_oracle(token, deadline).await
            }
            Leadership::Following {
                leader: Some(leader),
            } if !bugs::on(Bug::FollowerReadWithoutReadIndex) => {
                self.ask_oracle_and_leader(leader, deadline).await
            }
            Leadership::Leading(_) | Leadership::Following { .. } | Leadership::Stopped { .. } => {
                Ok(None)
            }
        };
        drop(timer);

        match shortcut {
            Ok(Some(read)) => {
                // Count the read, without a key. The replica now has all changes up to its timestamp.
                self.recent_reads.record(|| None);
                self.closed_timestamp_tracker.lock().close(read.at);
                return Ok(read);
            }
            Ok(None) => {}
            Err(error) if Instant::now() >= deadline => return Err(error),
            // The general case below also works after a change of the oracle or the leader.
            Err(error) => {
                tracing::debug!(%error, "can't get a timestamp together with a read index")
            }
        }

        // Without a shortcut, ask first the oracle for a new timestamp, and then the leader.
        let at = self.read_timestamp(Timestamp::ZERO).await?;
        let source = Box::pin(self.wait_readable_at(at, false, deadline)).await?;
        Ok(FreshRead { at, source })
    }

    /// The shortcut of the system shard's leader. Returns `None` if the oracle can't allocate a timestamp without waiting.
    async fn allocate_as_oracle(
        &self,
        token: LeaderToken,
        deadline: Instant,
    ) -> Result<Option<FreshRead>> {
        let Some(timestamp) = self.context.timestamps.take_unconfirmed(token, 1) else {
            return Ok(None);
        };
        let at = timestamp.first();

        // The timestamp is valid only if this node still leads, in the same term.
        self.confirm_leadership(self.barrier().before_snapshot(at), deadline)
            .await?;
        if self.leader_token()? != token {
            return Err(Error::unavailable(
                "the leader of the system shard changed during the read: retry",
            ));
        }
        timestamp.confirm();
        let source = ReadSource::LEADER;
        Ok(Some(FreshRead { at, source }))
    }

    /// The shortcut of a follower. Returns `None` if the oracle is on another node than `leader`.
    async fn ask_oracle_and_leader(
        &self,
        leader: NodeId,
        deadline: Instant,
    ) -> Result<Option<FreshRead>> {
        let client = &self.context.read_indexes;
        let Some(system) = client.oracle_group_led_by(leader) else {
            return Ok(None);
        };
        let reply = client
            .fetch_with_timestamp(leader, &self.group, &system, deadline)
            .await?;
        self.context.timestamps.record(reply.allocation);
        self.catch_up(reply.index, deadline).await?;
        let source = ReadSource::CAUGHT_UP_FOLLOWER;
        Ok(Some(FreshRead {
            at: reply.allocation.first,
            source,
        }))
    }
}
