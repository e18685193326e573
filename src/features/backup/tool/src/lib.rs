//! Creates, verifies and restores backups. This runs in a client, so nodes need no access to the backups.
//!
//! A location holds the backups of one cluster. Each backup is a directory:
//!
//! ```text
//! 0256660324020224-full/
//!     5d41402abc4b2a76.data     rows; the name is random
//!     progress-0000000001-9f…   the files so far, and where to continue; deleted at the end, if the storage allows it
//!     manifest                  all files with their checksums; written last
//! 0256664010420224-incremental/
//! ```
//!
//! A full backup contains all keys at its timestamp. An incremental backup contains all changes of keys since the
//! previous backup, each with its commit timestamp, and those of definitions, leases, users and roles. So these can be
//! restored to any timestamp in between. Sagas have no changelog, so both kinds contain all sagas at their timestamp.

#![allow(clippy::disallowed_methods, clippy::disallowed_types)] // This crate doesn't run in a node.

pub mod injected_bugs;
mod progress;
mod source;
mod storage_error;
mod target;

mod directory;
mod location;
mod object_storage;

mod catalogue;
mod integrity;

mod copy;
mod create;
mod prune;
mod schedule;
mod verify;

mod restore_record;

mod abandon;
mod import;
mod restore;
mod tuning;

pub use abandon::{abandon_restore, has_unfinished_restore, unfinished_restore};
pub use catalogue::{BackupEntry, BackupState, RestoreGap, gaps, list};
pub use create::{BackupOptions, CreatedBackup, create};
pub use import::ImportTarget;
pub use kvorum_backup_format::envelope::{EncryptionKey, file_checksum, seal, unseal};
pub use kvorum_backup_format::manifest::{BackupKind, Manifest};
pub use kvorum_definitions::records::UNKNOWN_CONSUMERS;
pub use location::BackupLocation;
pub use progress::ReportProgress;
pub use prune::{PruneReport, may_prune, prune};
pub use restore::{RestoreOptions, RestoreReport, RestoredSize, restore};
pub use schedule::{ScheduleOptions, create_scheduled};
pub use source::BackupSource;
pub use verify::{BackupProblem, VerifyReport, verify};

/// The default for the number of key ranges that a backup or a restore copies at the same time.
pub const DEFAULT_PARALLELISM: usize = 4;
