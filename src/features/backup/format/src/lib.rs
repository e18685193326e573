//! The file formats of kvorum's backups and of etcd's snapshots. Nodes use them without depending on object storage.
//!
//! The messages of errors about a file continue a sentence that begins with the file's name.

#![allow(missing_docs, reason = "an internal crate")]
#![allow(clippy::disallowed_methods, clippy::disallowed_types)] // Only tools open the files of backups.

pub mod envelope;

mod file;
pub mod manifest;
mod prerelease;

mod bolt;

pub mod archive;

pub mod etcd_snapshot;

#[cfg(test)]
mod tests;
