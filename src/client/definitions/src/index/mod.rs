//! Definitions of query indexes, and their entries in the catalogue.

mod aggregate;
mod catalogue;
mod definition;
mod field;
mod language;
mod source;

#[cfg(test)]
mod tests;

pub use aggregate::Aggregate;
pub use catalogue::{CatalogueEntry, SpecVersion};
pub use definition::{
    IndexDefinition, IndexKind, IndexVersionId, MissingFieldPolicy, ParsedIndexSpec, RowErrorPolicy,
};
pub use field::{DatumType, Field, SortOrder, is_name_byte};
pub use language::Language;
pub use source::{FieldPath, FieldSource};

use kvorum_types::{Error, Result};

/// Fails with `Invalid` if a part of a definition or a query exceeds its limit.
pub fn check_limit(what: impl std::fmt::Display, count: usize, unit: &str, max: usize) -> Result<()> {
    if count > max {
        return Err(Error::invalid(format!("{what} has {count} {unit}, over the limit of {max}")));
    }
    Ok(())
}
