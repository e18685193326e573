//! Definitions of query indexes, and their entries in the catalogue.

mod aggregate;
mod catalogue;
mod constraint;
mod datum;
mod definition;
mod field;
mod filter;
mod freshness;
pub mod keys;
mod language;
pub mod limits;
mod list_ranges;
mod number;
mod partial;
mod prerelease;
mod source;
pub mod syntax;

#[cfg(test)]
mod tests;

pub use aggregate::Aggregate;
pub use catalogue::{CatalogueEntry, SpecVersion};
pub use constraint::{offline_marker_key, recovery_marker_key, unique_constraint};
pub use datum::{Datum, describe_number, string_prefix_range, type_range};
pub use definition::{
    IndexDefinition, IndexKind, IndexVersionId, MissingFieldPolicy, ParsedIndexSpec, RowErrorPolicy,
};
pub use field::{DatumType, Field, SortOrder, is_name_byte};
pub use filter::{FilterCondition, FilterExpr, Predicate};
pub use freshness::Freshness;
pub use language::Language;
pub use number::Number;
pub use partial::PartialFilter;
pub use prerelease::convert_prerelease_entry;
pub use source::{FieldPath, FieldSource};

use kvorum_types::{Error, Result};

/// Fails with `Invalid` if a part of a definition or a query exceeds its limit.
pub fn check_limit(
    what: impl std::fmt::Display,
    count: usize,
    unit: &str,
    max: usize,
) -> Result<()> {
    if count > max {
        return Err(Error::invalid(format!(
            "{what} has {count} {unit}, over the limit of {max}"
        )));
    }
    Ok(())
}
