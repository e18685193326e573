//! Unique indexes. Their entries are projected like those of a `value` index. In addition, each transaction that writes
//! one of their values maintains its owner row: see [`OwnerAssignment`](kvorum_index_core::OwnerAssignment).

mod builder;
mod check;
mod expired;
mod lookup;
mod recovery;
mod snapshot;
mod violations;

pub use builder::{UniqueIndexBuilder, add_progress, end};
pub use check::UniqueCheck;
pub use lookup::{lookup, reads_for_absent_values};
pub use recovery::pass_on_marker;
