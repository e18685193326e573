//! The commands that read and write keys.

pub mod add;
pub mod cas;
pub mod delete;
pub mod export;
pub mod get;
pub mod lease;
pub mod put;
pub mod scan;
pub mod timestamp;
pub mod verify;
pub mod wait;
