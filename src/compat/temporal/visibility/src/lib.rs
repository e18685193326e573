//! The query language of the calls that list and count workflows and schedules.
//!
//! ```text
//! WorkflowType = 'order' AND (ExecutionStatus != 'Running' OR StartTime > '2026-01-01T00:00:00Z')
//! ```
//!
//! `syntax` parses the text. `filter` checks the names and values against the namespace's search attributes,
//! and evaluates the result for one entry at a time. [`index`] finds the runs that may match.

#![allow(missing_docs)] // An internal crate: only items that need an explanation have one.
#![cfg_attr(test, allow(clippy::disallowed_methods, clippy::disallowed_types))]

mod entries;
mod page;
mod syntax;

mod filter;
mod query;

pub mod index;
mod tuning;
mod workers;

#[cfg(test)]
mod tests;

pub use entries::{Searchable, status_name};
pub use page::ListPage;
pub use query::{ListQuery, RunCounts};
