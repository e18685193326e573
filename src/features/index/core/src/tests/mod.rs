//! Tests of query indexes: golden files, encodings, comparisons with simple models, and arbitrary input.

mod arbitrary;
mod encodings;
mod histories;
mod limits;
mod positions;
mod projection;
mod queries;
mod scripts;
mod store;
mod text;
mod unsuitable;
