//! The changelog as consumers see it: a single stream of transactions from all shards, in commit order.
//! Consumers don't notice when shards are split, merged or moved.
//!
//! ```text
//! shard 1   range a..m   complete up to 40   transactions at 20, 35
//! shard 2   range m..z   complete up to 30   transactions at 20, 25
//! watermark 30: deliver 20 (with the changes of both shards) and 25; 35 must wait for shard 2
//! ```
//!
//! Each shard stores which key was changed at which timestamp (see `kvorum_rows::changelog_row`).
//! [`ChangelogMerger`] merges the [`ChangelogPage`]s of all shards into one stream. A [`Cursor`] is a
//! consumer's position in this stream. None of these types performs I/O: the client library requests the
//! pages and decides when to retry.

#![allow(missing_docs)] // An internal crate: only items that need an explanation have one.
#![cfg_attr(test, allow(clippy::disallowed_methods, clippy::disallowed_types))]

mod cursor;
mod merge;
mod page;
pub mod protection;

#[cfg(test)]
mod tests;

pub use cursor::{Cursor, CursorState};
pub use merge::ChangelogMerger;
pub use page::{ChangelogPage, ChangelogRequest, RangeProgress};
