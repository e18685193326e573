//! Reads the data directories of stopped nodes: for checks, for backups, and to recover from the loss of a majority.
//! Only [`disable_tls`] changes these directories. All functions block.

#![allow(clippy::disallowed_methods, clippy::disallowed_types)] // These tools don't run in a node.

mod check;
mod directory;
mod recover;
mod survivors;

pub use check::{DirectoryReport, DirectorySummary, StoredReplicaSummary, check_directory};
pub use directory::disable_tls;
pub(crate) use directory::store_options;
pub use survivors::{RangeSource, SurvivingData};
