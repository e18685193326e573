//! The index of the listing rows. docs/decisions/processes/workflow-lists.md explains the design.
//!
//! In each partition, the listing rows are sorted by time. A *bucket* consists of the rows of about 16 seconds.
//!
//! ```text
//! a transition   writes a listing row, and blindly writes the *mark* of its bucket
//! the indexer    reads a marked bucket; writes a *posting* for each *term*, and the totals; deletes the mark
//! a reader       uses the postings and totals for buckets without a mark, and the listing rows for those with one
//! ```
//!
//! A term is a value of an attribute, such as `WorkflowType = 'order'`. Its posting lists the runs of one bucket that have
//! this value. Each of the three steps works on one snapshot, so results are exact even if the indexer never runs.

mod rows;
mod terms;

mod plan;
mod update;

mod scanner;

#[cfg(test)]
mod tests;

pub use plan::ListPlan;
pub use rows::{
    ListRows, ListSnapshot, decode_listing, is_mark, mark_buckets, marks_range, unshare_marks,
};
pub use scanner::{ListCandidates, ListScanner};
pub use update::{ListUpdate, update_index};
