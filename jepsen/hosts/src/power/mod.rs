//! A disk whose power can be cut: a volume that loses unsynced data, mounted as a node's data directory.

mod file_contents;
mod mount;
mod volume;

pub use file_contents::{AppendOrder, FileContents};
pub use mount::{PowerDisk, available};
pub use volume::{Attributes, Ino, ROOT, Usage, Volume, VolumeError};
