//! The driver for long-running *processes*: sagas and workflows.
//!
//! A [`Driver`] runs on the leader of a shard. It locks and caches processes, commits their transitions, fires their
//! timers, gives their tasks to workers, and delivers their messages. A [`ProcessEngine`] connects it to a pure state
//! machine. A process is identified by the key of its *head*, the row that every transition reads and writes.
//!
//! ```text
//!   a request        a timer is due        a worker polls        another writer has changed the head
//!       v                  v                     v                              v
//!   Driver::change: lock the process, compute a transition, and commit it together with its index entries
//!       v                           v                              v
//!   timers, by time        tasks, by priority and age        messages to other processes
//! ```
//!
//! The timer and the ready tasks of a process are its [`IndexEntries`]. They are stored as ordered rows, and only the first
//! ones are in memory. So neither a takeover nor the memory depends on the number of open processes.
//!
//! For a short time, two nodes may both believe that they lead the shard. This is safe: a transition fails if the head
//! has changed since it was read.

#![allow(missing_docs)] // An internal crate: only items that need an explanation have one.
#![cfg_attr(test, allow(clippy::disallowed_methods, clippy::disallowed_types))]

mod background;
mod clock;
mod group_commit;
mod locks;
mod own_writes;
mod pollers;
mod store;
mod task_index;
mod waiters;
mod work_memory;

mod cache_budget;
mod window;

mod queues;
mod timers;

mod engine;

mod driver;

mod host;
pub mod tuning;

#[cfg(test)]
mod tests;

pub use cache_budget::CacheBudget;
pub use clock::EngineClock;
pub use driver::{CachedProcess, Driver, LoadedRecord, LockedProcess};
pub use engine::{CachePolicy, Freshness, ProcessChange, ProcessEngine};
pub use host::{EngineHost, SkipWaits};
pub use kvorum_platform::task::spawn;
pub use queues::{QueueEvent, QueueRate, QueueStats, TaskOffer, TaskStats, TokenBuckets};
pub use store::{EngineShard, ShardStore, StoredRows};
pub use task_index::{FinishTag, IndexEntries, ProcessRows, ProcessTimer, ReadyTask};
pub use timers::Timers;
pub use waiters::{ChangeSubscription, ChangeWaiters, WaitDeadline, stopped};
pub use work_memory::{WorkKind, WorkMemory};
