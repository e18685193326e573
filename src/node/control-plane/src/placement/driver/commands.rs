//! Sends the driver's decisions as commands to the leaders of their shards, and stores them in the [`PlacementRecord`].

use super::DriverRound;
use super::departures::Departures;
use crate::placement::calls::{self, PlacementCommand};
use crate::placement::cluster_report::ClusterReport;
use crate::placement::record::{PlacementEvent, PlacementRecord};
use crate::tuning::DRIVER_COMMAND_TIMEOUT;
use kvorum_placement::{PlacementAction, PlacementDecision, PlannedMove};
use kvorum_types::{Result, ShardId};

impl DriverRound<'_> {
    /// Sends decisions to the leaders of their shards, and records them as events.
    pub async fn carry_out(
        &self,
        cluster_report: &ClusterReport,
        decisions: Vec<PlacementDecision>,
    ) -> Result<()> {
        // Transfer the leadership of the system shard last: after that, this node can't record the other
        // decisions any more.
        let is_system_transfer = |decision: &PlacementDecision| {
            decision.shard == ShardId::SYSTEM
                && matches!(decision.action, PlacementAction::TransferLeader { .. })
        };
        let (system_transfer, others): (Vec<_>, Vec<_>) =
            decisions.into_iter().partition(is_system_transfer);
        let mut accepted = self.send_commands(cluster_report, others).await;

        // The transfer is recorded before it is sent, so it counts as accepted.
        accepted.extend(&system_transfer);
        self.update_record(cluster_report, &accepted).await?;
        self.send_commands(cluster_report, system_transfer).await;
        Ok(())
    }

    /// Sends decisions to the leaders of their shards. Returns the decisions that were accepted.
    async fn send_commands(
        &self,
        cluster_report: &ClusterReport,
        decisions: Vec<PlacementDecision>,
    ) -> Vec<PlacementDecision> {
        let mut accepted = Vec::new();
        for decision in decisions {
            let PlacementDecision { shard, action, .. } = decision;
            let command = PlacementCommand {
                shard,
                action,
                split_at: None,
                by_operator: false,
            };
            match self.send_command(cluster_report, command).await {
                Ok(()) => accepted.push(decision),
                Err(error) => {
                    tracing::debug!(%shard, %error, "a leader has not accepted a command")
                }
            }
        }
        accepted
    }

    /// Sends a command to the leader of its shard.
    ///
    /// # Errors
    ///
    /// `Unavailable` if the shard has no known leader; otherwise the errors of the leader.
    pub async fn send_command(
        &self,
        cluster_report: &ClusterReport,
        command: PlacementCommand,
    ) -> Result<()> {
        if let PlacementAction::ChangeReplicas {
            add: Some(add),
            remove,
        } = command.action
        {
            self.store_move(cluster_report, command.shard, PlannedMove { add, remove })
                .await;
        }
        let leader = cluster_report.leader(command.shard)?;
        calls::COMMAND
            .send(
                self.member.multiraft(),
                leader,
                &command,
                DRIVER_COMMAND_TIMEOUT,
            )
            .await
    }

    /// Stores a move, so that any driver can continue it. A failure must not prevent the move, which may be a repair.
    async fn store_move(
        &self,
        cluster_report: &ClusterReport,
        shard: ShardId,
        planned: PlannedMove,
    ) {
        let update = |mut record: PlacementRecord, _| {
            // Forget the moves of shards that no longer exist.
            record
                .moves
                .retain(|shard, _| cluster_report.ranges.contains_key(shard));
            record.moves.insert(shard, planned);
            Ok(record)
        };
        if let Err(error) = self.change_record(&update).await {
            tracing::warn!(%shard, %error, "can't store a move; it may not continue after an interruption");
        }
        kvorum_platform::reached("move_stored");
    }

    /// Records the new shards, the decisions and the [`Departures`] in one write.
    async fn update_record(
        &self,
        cluster_report: &ClusterReport,
        decisions: &[PlacementDecision],
    ) -> Result<()> {
        let departures = Departures::find(cluster_report);
        let new_shards = self.driver.new_shards.lock().unrecorded.clone();
        if decisions.is_empty() && departures.is_empty() && new_shards.is_empty() {
            return Ok(());
        }

        let update = |mut record: PlacementRecord, now| {
            for shard in &new_shards {
                record.add_event(PlacementEvent::of_new_shard(now, *shard));
            }
            for decision in decisions {
                record.add_event(PlacementEvent::new(now, decision));
            }
            departures.apply_to(&mut record);
            Ok(record)
        };
        let record = self.change_record(&update).await?;
        self.driver
            .new_shards
            .lock()
            .unrecorded
            .retain(|shard| !new_shards.contains(shard));

        self.notify_removed(&departures, &record).await;
        self.unregister_removed(&record).await
    }
}
