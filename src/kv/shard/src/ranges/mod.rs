//! A shard's key range: its size, splits, merges, and salvage after the loss of a majority.

pub(super) mod merge;
pub(super) mod parts;
pub(super) mod salvage;
pub(super) mod size;
pub(super) mod split;
pub(super) mod split_key;
