//! Definitions of query indexes, and their entries in the catalogue.

mod aggregate;
mod catalogue;
mod definition;
mod field;
mod source;

#[cfg(test)]
mod tests;

pub use aggregate::Aggregate;
pub use catalogue::{CatalogueEntry, SpecVersion};
pub use definition::{IndexDefinition, IndexKind, MissingFieldPolicy, ParsedIndexSpec, RowErrorPolicy};
pub use field::{DatumType, Field, SortOrder, is_name_byte};
pub use source::{FieldPath, FieldSource};
