//! Bugs that can be switched on to verify that the model test of backups detects them.

use kvorum_types::bugs::Bug;

/// A command that finishes an interrupted backup omits the writes since that backup's timestamp.
pub const KEEPS_OLD_TIMESTAMP: Bug = Bug::OfFeature("BackupKeepsOldTimestamp");
/// An incremental backup builds on earlier ones without checking their data files.
pub const TRUSTS_DATA_FILES: Bug = Bug::OfFeature("BackupTrustsDataFiles");
/// A restore without a timestamp finishes an interrupted one, although there is a newer backup.
pub const IGNORES_NEWER_BACKUPS: Bug = Bug::OfFeature("RestoreIgnoresNewerBackups");
