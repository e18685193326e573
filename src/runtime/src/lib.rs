//! The parts that the engines of sagas and workflows share.
//!
//! An engine runs on the leader of a shard, and drives the *objects* of this shard: sagas, workflows or schedules. Each
//! object has an id. Everything here is in memory, and the next leader rebuilds it from the stored objects.

#![allow(missing_docs)] // An internal crate: only items that need an explanation have one.

// In order of dependency: a module may only import modules above it. `tests/layers` checks this.

mod background;
mod clock;
mod compute;
mod locks;
mod own_writes;
mod pollers;
mod work_memory;

mod cache_budget;
mod queues;
mod timers;

pub use background::{BackgroundWork, spawn};
pub use cache_budget::{CacheBudget, CacheTicket};
pub use clock::EngineClock;
pub use compute::ComputeTurns;
pub use locks::{LockedObject, ObjectLocks};
pub use own_writes::OwnWrites;
pub use pollers::{PolledTasks, Poller};
pub use queues::{PollResult, QueuedTaskId, ReadyTask, TaskQueues};
pub use timers::DueTimes;
pub use work_memory::{WorkKind, WorkMemory};
