//! Multi-version concurrency control (MVCC): the storage of the versions of keys.
//!
//! As in [Percolator] (Peng and Dabek, OSDI 2010), a read at a timestamp sees the newest version committed up
//! to then. Percolator keeps all versions of a key together, while we store old versions separately. Large
//! values are separated from their keys as in [WiscKey] (Lu et al., FAST 2016), but into a column family
//! instead of a log.
//!
//! The latest version of a key is a row of the `current` family. When it is superseded, it moves unchanged to
//! the `history` family, where it is stored under the timestamp of the write that superseded it:
//!
//! ```text
//! put k=a at 10          current k → a@10
//! put k=b at 20          current k → b@20    history 20/k → a@10
//! delete k at 30         current k → †@30    history 20/k → a@10, 30/k → b@20
//! ```
//!
//! A read of the latest version needs one row. A snapshot read at T goes back from the latest version until
//! it finds a version that was committed at or before T. The commit timestamp of each version is part of the
//! key of the previous version's row:
//!
//! ```text
//! get k at 15            current is @30 → 30/k is b@20 → 20/k is a@10: the result is a
//! get k at 5             current is @30 → 30/k is b@20 → 20/k is a@10 → 10/k is missing: no result
//! ```
//!
//! Skip pointers shorten this way for keys that are written very often (see `row`), and a long way is also searched from its
//! other end (see `version_finder`). Each shard adds the versions that
//! it supersedes to its own [history](crate::shard_history). A version names the shard that wrote it, and thus
//! the history of the previous version. So reads follow a key through splits and merges without knowing about
//! them.
//!
//! A deleted key keeps a tombstone (†) in `current`. Tombstones move to the history like values. They contain
//! the id of the request that deleted the key, by which a retry of this request is recognised (rule R8 in
//! docs/architecture/rules.md).
//!
//! A retry must find the version that its first attempt wrote, even if the key has been written often since. When a
//! version of a recent request is superseded, a row of `request` therefore leads from the request's id to the version.
//!
//! A large value is written only once, to the family `value`. Its version contains only its size. So deleting a key,
//! checking its version, or listing keys costs the same for all values:
//!
//! ```text
//! put k=LARGE at 10      current k → size@10    value k/10 → LARGE
//! delete k at 20         current k → †@20       history 20/k → size@10    garbage 20/k → 10
//! ```
//!
//! Two kinds of rows may be removed (`gc`): versions that were superseded at or before the safe point, and
//! tombstones that were written at or before it. Each replica does this when its engine compacts
//! (`gc_watermarks`). Reads below the safe point are rejected by higher layers, and writes don't depend on
//! removed rows.
//!
//! The functions here use internal keys (`codec::keyspace`). They store request ids, but know nothing about
//! locks.
//!
//! [Percolator]: https://www.usenix.org/legacy/event/osdi10/tech/full_papers/Peng.pdf
//! [WiscKey]: https://www.usenix.org/conference/fast16/technical-sessions/presentation/lu

mod deleted_spans;
mod family;
mod gc;
mod gc_watermarks;
mod read;
mod recent_requests;
mod replica_spans;
mod row;
mod row_format;
mod version;
mod version_finder;
mod write;

#[cfg(test)]
mod tests;

pub use deleted_spans::{DeletedSpans, WriteGuard};
pub use family::{ShardRows, approximate_bytes, family_range, mixed_key};
pub use gc::{
    OldVersions, delete_values, deleted_bytes, expired_versions, has_expired_tombstones,
    has_expired_values, may_drop_version, old_versions,
};
pub use gc_watermarks::{GcWatermark, GcWatermarks, MayDrop, ProtectedRead, ShardRetention};
pub use read::{ScannedKey, VersionScan, at, current, latest, scan, superseded_at, written_by};
pub use recent_requests::RecentRequests;
pub use replica_spans::ReplicaSpans;
pub use row::{VersionRow, lend_record};
pub use row_format::{VersionSummary, is_tombstone};
pub use version::{StoredValue, Version};
pub use version_finder::VersionFinder;
pub use write::{overwrite, write};
