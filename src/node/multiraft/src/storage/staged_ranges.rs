//! The ranges of snapshots that this node has received, but not installed. These *staged* ranges are files
//! next to the store, and survive a restart. The *label* of each names its group, its bounds and its digest.
//!
//! If a transfer starts again with a newer snapshot, its ranges can have other bounds than the *earlier* ones, which are
//! still staged. A new range replaces the earlier ones that end within it. An earlier range that extends beyond its end
//! remains, because the following new ranges can reuse its rows:
//!
//! ```text
//! earlier   [ 1      )[ 2           )
//! new       [ 3      )[ 4  )            3 has replaced 1, but 2 is still needed
//! ```
//!
//! So the ranges of a group take about as much space as one replica at most. Hold the group's lock in
//! `RowCoordination::receiving` to change them.

use std::collections::BTreeMap;

use super::records::{self, RangeLabel};
use super::snapshot_ranges::{RangeHasher, RowPosition, SnapshotRange, family_of};
use crate::keys::RecordKind;
use kvorum_platform::reached;
use kvorum_protocol::internal::v1::SnapshotRow;
use kvorum_rows::engine::{Engine, Family, StagedName, Staging, View};
use kvorum_rows::mvcc::ShardRows;
use kvorum_shard::ShardState;
use kvorum_types::{Error, Result, ShardId, codec};

pub(crate) type StagedRanges = BTreeMap<SnapshotRange, StagedName>;

/// Returns `None` if the label is missing or damaged. Such a range is sent again.
fn decode_label(label: Option<&[u8]>) -> Option<RangeLabel> {
    codec::decode(label?, "the label of a staged range").ok()
}

/// Returns the staged ranges of all groups.
pub(crate) fn by_group(engine: &dyn Engine) -> Result<BTreeMap<ShardId, StagedRanges>> {
    let mut groups: BTreeMap<ShardId, StagedRanges> = BTreeMap::new();
    for (name, label) in engine.staged()? {
        if let Some(RangeLabel { group, range }) = decode_label(label.as_deref()) {
            groups.entry(group).or_default().insert(range, name);
        }
    }
    Ok(groups)
}

/// Returns the ranges of a group.
///
/// # Errors
///
/// `Unavailable` if they belong to an interrupted installation. Errors of the engine.
pub(crate) fn of_group(engine: &dyn Engine, group: ShardId) -> Result<StagedRanges> {
    if records::has(&*engine.view(), group, RecordKind::Installing)? {
        return Err(Error::unavailable(format!(
            "group {group} is still installing a snapshot: retry later"
        )));
    }
    Ok(by_group(engine)?.remove(&group).unwrap_or_default())
}

/// Returns the range that ends first among those that end after `position`. It either contains `position`, or begins
/// after it.
pub(crate) fn next_after<'s>(
    staged: &'s StagedRanges,
    position: &RowPosition,
) -> Option<&'s SnapshotRange> {
    staged
        .keys()
        .filter(|range| range.end > *position)
        .min_by_key(|range| &range.end)
}

/// Returns a view of the staged range that [`next_after`] selects, or `None` unless that range contains `position`.
/// The engine may copy the range for this, so `take_space` must first accept its size.
pub(crate) fn view_at<'e>(
    engine: &'e dyn Engine,
    group: ShardId,
    position: &RowPosition,
    take_space: impl FnOnce(u64) -> Result<()>,
) -> Result<Option<Box<dyn View + 'e>>> {
    let staged = of_group(engine, group)?;
    match next_after(&staged, position) {
        Some(range) if range.start <= *position => {
            take_space(range.size_bytes)?;
            engine.view_staged(&staged[range]).map(Some)
        }
        _ => Ok(None),
    }
}

/// Discards the selected ranges of a group.
pub(crate) fn discard(
    engine: &dyn Engine,
    group: ShardId,
    is_selected: impl Fn(&SnapshotRange) -> bool,
) -> Result<()> {
    for (range, name) in of_group(engine, group)? {
        if is_selected(&range) {
            engine.discard_staged(&name)?;
            reached("snapshot_range_discarded");
        }
    }
    Ok(())
}

/// Discards the staged rows without a valid label. No installation may be in progress.
pub(super) fn discard_unlabelled(engine: &dyn Engine) -> Result<()> {
    for (name, label) in engine.staged()? {
        if decode_label(label.as_deref()).is_none() {
            engine.discard_staged(&name)?;
        }
    }
    Ok(())
}

/// Stages one range. If the receiver is dropped before [`finish`](Self::finish), the rows are discarded.
pub(crate) struct RangeReceiver<'e> {
    engine: &'e dyn Engine,
    group: ShardId,
    /// The rows that belong to the shard, for each family.
    expected: Vec<ShardRows>,
    staging: Box<dyn Staging>,
    hasher: RangeHasher,
}

impl<'e> RangeReceiver<'e> {
    /// `state` is the state of the shard in the snapshot.
    pub fn begin(engine: &'e dyn Engine, state: &ShardState) -> Result<Self> {
        let expected = Family::SHARD_DATA
            .map(|family| ShardRows::new(family, state.stored_range()))
            .into();
        let group = state.descriptor.id;
        let staging = engine.stage()?;
        Ok(Self {
            engine,
            group,
            expected,
            staging,
            hasher: RangeHasher::default(),
        })
    }

    /// Stages rows.
    ///
    /// # Errors
    ///
    /// `Corrupt` if a row is out of order, outside the shard's range or of an unknown family. Errors of the
    /// engine.
    pub fn rows(&mut self, rows: &[SnapshotRow]) -> Result<()> {
        for row in rows {
            let family = family_of(row.family)?;
            let has_row = |rows: &ShardRows| rows.family == family && rows.contains(&row.key);
            if !self.expected.iter().any(has_row) {
                return Err(Error::corrupt(format!(
                    "a snapshot of group {} has a row outside its range: {} in family {}",
                    self.group,
                    hex::encode(&row.key),
                    family.name()
                )));
            }
            self.staging.put(family, &row.key, &row.value)?;
        }
        self.hasher.add(rows);
        Ok(())
    }

    /// Verifies and syncs the rows. They replace the earlier ranges that end within them.
    ///
    /// # Errors
    ///
    /// `Corrupt` if the rows differ from those that the sender has described in `range`. Errors of the engine.
    pub fn finish(self, range: SnapshotRange) -> Result<()> {
        let group = self.group;
        let received = self.hasher.finish(range.start.clone(), range.end.clone());
        if received != range {
            return Err(Error::corrupt(format!(
                "a range of the snapshot of group {group} has the digest {:032x}, but its sender computed {:032x}",
                received.digest, range.digest
            )));
        }

        let is_replaced =
            |earlier: &SnapshotRange| range.start < earlier.end && earlier.end <= range.end;
        discard(self.engine, group, is_replaced)?;
        let label = codec::encode(&RangeLabel { group, range });
        self.staging.finish(&label)?;
        reached("snapshot_range_staged");
        Ok(())
    }
}
