//! Refuses a batch whose log entry doesn't fit on the leader's disk.

use tokio::time::Instant;

use super::queue::{BoxedCommand, CommandCaller};
use crate::tuning::{BUSY_RETRY_PAUSE, DISK_WARNING_INTERVAL};
use kvorum_disk_policy::budget::DiskShortage;
use kvorum_types::{Error, ShardId};

/// Logs the refusals of one shard. No client learns of those for a transaction that is already committed.
#[derive(Default)]
pub struct ShortageWarnings {
    warned_at: Option<Instant>,
}

impl ShortageWarnings {
    pub fn warn(&mut self, shard: ShardId, shortage: DiskShortage) {
        if let Some(warned_at) = self.warned_at
            && warned_at.elapsed() < DISK_WARNING_INTERVAL
        {
            return;
        }
        self.warned_at = Some(Instant::now());
        tracing::warn!(
            %shard,
            needed_bytes = shortage.needed_bytes,
            room_bytes = shortage.room_bytes,
            "an entry doesn't fit on the disk, and was not written. If this continues, free or add disk space"
        );
    }
}

/// Fails all commands of a batch that has not been proposed. `callers` has one item for each command.
///
/// Clients retry, unless their own request may be the cause of an [oversized](DiskShortage::is_oversized) entry.
pub fn refuse(
    shard: ShardId,
    shortage: DiskShortage,
    commands: &[BoxedCommand],
    callers: Vec<CommandCaller>,
) {
    let needed_kib = shortage.needed_bytes.div_ceil(1024);
    let room_kib = shortage.room_bytes / 1024;
    let description = format!(
        "the next writes of shard {shard} need {needed_kib} KiB on the disk of its leader, which has room for \
         {room_kib} KiB. This attempt wrote nothing"
    );

    for (command, caller) in commands.iter().zip(callers) {
        let error = if shortage.is_oversized() && !command.budget.is_small() {
            Error::disk_full(format!(
                "{description}: write or delete fewer keys at a time, or free or add disk space"
            ))
        } else {
            Error::overloaded(format!(
                "{description}: retry. If this continues, free or add disk space"
            ))
            .retry_after(BUSY_RETRY_PAUSE)
        };
        caller.reply(Err(error));
    }
}
