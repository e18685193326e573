//! Replaces leaders that can't do their work (rule R14 in docs/architecture/rules.md).
//!
//! ```text
//! the leader's process is gone   its followers' connections are refused   they campaign at once
//! it is stopped or cut off       they hear nothing from it for 0.8 s      they campaign at once
//! its disk hangs or is full      it compares itself with its followers    it gives way
//! ```
//!
//! Raft's election timers remain for all other cases. No guarantee of consistency depends on this module: a wrong
//! suspicion causes at most a needless election.

mod detector;
mod disk_stall;
mod election;
mod give_way;

pub(crate) use detector::{FailureDetector, run as detect_failures};
pub(crate) use disk_stall::DiskStall;
pub(crate) use give_way::GiveWay;
