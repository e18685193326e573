//! The parsers for the files of `kvorum import`, and for the scripts of `kvorum txn`.

#![allow(missing_docs, reason = "an internal crate")]

pub mod array;
pub mod csv;
pub mod input;
pub mod json;
pub mod words;
