//! The tuning constants of this crate.

use crate::schedule::record::MAX_WAITING_ACTIONS;

/// The maximum number of starts that are planned at once. It limits the size of the record.
pub(crate) const MAX_PLANNED_STARTS: usize = 32;
/// The maximum number of times that one call takes from the specification.
pub(crate) const MAX_TIMES_PER_STEP: usize = 100;
/// A backfill adds actions only while fewer than this are waiting. This leaves room for the specification and for triggers.
pub(crate) const MAX_WAITING_FOR_BACKFILLS: usize = MAX_WAITING_ACTIONS / 2;
pub(crate) const REMEMBERED_REQUEST_IDS: usize = 16;
pub(crate) const MAX_BATCH_PAGE_TARGETS: usize = 100;
