//! The readers of the files that people write: records for `kvorum import`, scripts, definitions and settings.

#![allow(missing_docs, reason = "an internal crate")]
#![cfg_attr(test, allow(clippy::disallowed_methods, clippy::disallowed_types))]

pub mod array;
pub mod csv;
pub mod header;
pub mod json;
pub mod lines;
pub mod text;
pub mod words;
pub mod yaml;
