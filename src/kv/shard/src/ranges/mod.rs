//! Changes of a shard's key range: splits, merges, and salvage after the loss of a majority.

pub(super) mod merge;
pub(super) mod parts;
pub(super) mod salvage;
pub(super) mod split;
pub(super) mod split_key;
