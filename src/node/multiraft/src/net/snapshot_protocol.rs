//! The messages with which a leader copies its replica to another node.
//!
//! A snapshot is sent in *ranges* of rows, each with a digest. A *position* identifies a place in the order of all
//! rows. The *base* is the rows that the receiver already has at a position: in its outdated replica, or from the
//! interrupted transfer of an earlier snapshot. Each range ends up in one of two states:
//!
//! - *Kept*: the replica already has exactly these rows. Nothing is sent, and they stay where they are.
//! - *Staged*: the receiver stores the rows next to its store. To save traffic, the rows are divided into *blocks*, and
//!   the blocks that are also in the base are *reused* instead of sent.
//!
//! When the receiver has all ranges, it *installs* them, which replaces its replica.
//!
//! ```text
//! sender                                     receiver
//! Offer, with a position            ──▶      describes its base there: an earlier range, its old replica, or nothing
//! Compare, with a range's digest    ──▶      keeps its equal rows, or returns the hashes of their blocks
//! Range, with the missing blocks    ──▶      adds the reused blocks, and verifies and syncs the range
//! Install, after the last range     ──▶      checks that it has all ranges, and installs them
//! ```
//!
//! docs/decisions/replication/snapshots.md gives the reasons.

use serde::{Deserialize, Serialize};

use crate::LogId;
use crate::storage::snapshot_delta::ReusedBlocks;
use crate::storage::snapshot_ranges::{RowPosition, SnapshotRange};

kvorum_types::messages!(snapshot: (SnapshotRequest, OfferReply, CompareReply, SnapshotRange, openraft::raft::SnapshotResponse<crate::TypeConfig>));

/// What a call of the `Snapshot` RPC asks for. `remaining_bytes` estimates the disk space for the next range, all later
/// ones, and the installation.
#[derive(Serialize, Deserialize)]
pub(crate) enum SnapshotRequest {
    /// Asks which rows the receiver already has at `start`. The reply is an [`OfferReply`].
    Offer {
        start: RowPosition,
        remaining_bytes: u64,
    },
    /// Asks the receiver to compare its base with the digest of this range. The reply is a [`CompareReply`].
    Compare(SnapshotRange),
    /// The rows of one range follow, except for the reused ones.
    Range {
        remaining_bytes: u64,
        reused: Option<ReusedBlocks>,
    },
    /// `digest` is the `list_digest` of all ranges. The reply is openraft's response.
    Install { digest: u128 },
}

#[derive(Serialize, Deserialize)]
pub(super) struct OfferReply {
    /// The `list_digest` of the receiver's ranges before the offered position.
    pub earlier_digest: u128,
    pub base: RangeBase,
    /// The end of the base. No range may cross it.
    pub limit: RowPosition,
}

/// The rows that a receiver already has.
#[derive(Serialize, Deserialize)]
pub(super) enum RangeBase {
    Nothing,
    /// The rows of its outdated replica, which have not been compared.
    Replica,
    /// A range that it has received from an earlier snapshot.
    Staged(EarlierRange),
    /// A range in which its replica was equal to an earlier snapshot.
    Kept(EarlierRange),
}

#[derive(Serialize, Deserialize)]
pub(super) struct EarlierRange {
    pub range: SnapshotRange,
    /// The last entry of the snapshot from which the range came, if the receiver still knows it.
    pub snapshot_at: Option<LogId>,
}

#[derive(Serialize, Deserialize)]
pub(super) enum CompareReply {
    /// The replica has the rows of the range, and keeps them.
    Kept,
    /// The hashes of the blocks of the base, from which the sender selects those to reuse.
    BlockHashes(Vec<u64>),
}
