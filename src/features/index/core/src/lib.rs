//! Query indexes, as pure functions.
//!
//! A query index finds user rows by their fields. A background task, the projector, updates the index from
//! the changelog. Indexes therefore lag slightly behind the writes:
//!
//! ```text
//! index by_country on $.country
//!
//! user row                           index entry
//! dept/7 = {"country": "FR"}   ──>   "FR", dept/7
//! dept/8 = {"country": "DE"}   ──>   "DE", dept/8
//!
//! the row dept/7 changes to {"country": "IT"}:  delete ("FR", dept/7), put ("IT", dept/7)
//! ```
//!
//! - Writing: a [`Delta`] is the change of the index for one changed row. A projector collects them in a
//!   [`ProjectionBatch`] and writes them in one transaction, together with the [`IndexCheckpoint`] that
//!   records its progress. [`from_scan`] computes the whole index from all rows; every sequence of deltas
//!   must lead to the same result.
//! - Reading: [`plan`] turns a [`Query`] into a [`QueryPlan`] with the key ranges to scan. An [`IndexReader`]
//!   turns the scanned index rows into results. A [`SearchReader`] does this for full-text searches.
//!
//! Only a `unique` index also takes part in the writes, to reject duplicates: see [`OwnerAssignment`].
//! A row that can't be indexed completely is reported as a [`RowError`]. A [`GapReader`] fails the queries that it could
//! change.
//!
//! Nothing here performs I/O, waits or reads a clock. The module `layout` describes the stored rows.

#![cfg_attr(test, allow(clippy::disallowed_methods, clippy::disallowed_types))]

mod checkpoint;
mod columns;
mod coverage;
mod delta;
mod expiries;
mod explain;
mod extract;
mod fixed_decimal;
mod gap;
mod items;
mod json;
mod layout;
mod lists;
mod lookup;
mod members;
mod page_token;
mod parse;
mod plan;
mod position;
mod projection;
mod query;
mod ranges;
mod reader;
mod row;
mod tenant;
mod text;
mod tuning;
mod unique;
mod unsuitable;

#[cfg(test)]
mod tests;

pub use checkpoint::{
    DeadLetter, IndexCheckpoint, IndexState, checkpoint_key, dead_letter_range, definition_key,
};
pub use delta::{CombinedDeltas, Delta, GroupChange, RowTimestamps, from_scan};
pub use fixed_decimal::FixedDecimal;
pub use gap::{ALLOW_INCOMPLETE, GapReader, gap_range};
pub use items::{EntryItem, GroupItem, ResultItem};
pub use kvorum_definitions::index::*;
pub use lists::ScannedRows;
pub use plan::{QueryPlan, plan};
pub use position::{PositionOrigin, position_with_origin};
pub use projection::ProjectionBatch;
pub use query::{Aggregate, OrderBy, Query, QueryText};
pub use reader::{IndexReader, ScanAction};
pub use row::RowError;
pub use tenant::tenant_keys;
pub use text::{
    Ranking, SearchHit, SearchReader, manifest_key, normalise_dump, text_format,
    text_format_mismatch,
};
pub use unique::{
    DuplicateKeys, FoundDuplicates, OwnerAssignment, UniqueState, UniqueValue, VALUE_HASH_BYTES,
    ValuesByKey, Violations, owner_row, recovery_marker_key, unique_constraint,
};
