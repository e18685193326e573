//! The driver of one type of process in one shard.

mod cache;

mod state;

mod load;
mod polls;
mod publish;
mod records;
mod transition;

mod run;

pub use cache::{CachedProcess, LockedProcess};
pub use records::LoadedRecord;
pub use state::Driver;
