//! Typed tables: rows with tuples as keys and JSON as values.

mod client;
mod prefixed;
mod scan;
mod schema;
mod snapshot;
mod txn;
mod update;

pub use client::{TableClient, TypedRecord};
pub use prefixed::PrefixedTable;
pub use scan::TableScan;
pub use schema::Table;
pub use snapshot::TableSnapshot;
pub use txn::TableTxn;

#[cfg(test)]
mod tests;
