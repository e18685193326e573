//! Garbage collection during compaction: connects RocksDB's compaction filters to the [`GcFilter`] of each
//! family.
//!
//! RocksDB calls a filter for every row that it rewrites, even if an open snapshot still contains the row. If
//! the filter removes the row, the row also disappears from the snapshot. The [`GcFilter`] must therefore
//! keep all rows that open snapshots may still need.

use std::ffi::CStr;

use rocksdb::CompactionDecision;
use rocksdb::compaction_filter::CompactionFilter;
use rocksdb::compaction_filter_factory::{CompactionFilterContext, CompactionFilterFactory};

use kvorum_rows::engine::rows::EncodedRows;
use kvorum_rows::engine::{Family, GcFilter, GcState};

const NAME: &CStr = c"kvorum.drop";

pub(super) struct GcFilterFactory {
    pub family: Family,
    pub has_blocks: bool,
    pub gc: GcState,
}

impl CompactionFilterFactory for GcFilterFactory {
    type Filter = CompactionGcFilter;

    fn create(&mut self, _context: CompactionFilterContext) -> CompactionGcFilter {
        let mut filter = self.gc.filter_for(self.family);
        if self.has_blocks {
            filter = filter.map(for_blocks);
        }
        CompactionGcFilter(filter)
    }

    fn name(&self) -> &CStr {
        NAME
    }
}

/// A block may be deleted if all of its rows may be deleted.
fn for_blocks(may_drop: GcFilter) -> GcFilter {
    Box::new(move |_, block| {
        let mut rows = EncodedRows(block);
        let may_drop_all = rows.all(|(key, value)| may_drop(key, value.unwrap_or_default()));
        // A malformed block is kept.
        let is_complete = rows.0.is_empty();
        may_drop_all && is_complete
    })
}

pub(super) struct CompactionGcFilter(Option<GcFilter>);

impl CompactionFilter for CompactionGcFilter {
    fn filter(&mut self, _level: u32, key: &[u8], value: &[u8]) -> CompactionDecision {
        match &self.0 {
            Some(may_drop) if may_drop(key, value) => CompactionDecision::Remove,
            _ => CompactionDecision::Keep,
        }
    }

    fn name(&self) -> &CStr {
        NAME
    }
}
