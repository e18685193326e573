//! Query indexes.

mod query;
