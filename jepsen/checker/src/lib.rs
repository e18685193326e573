//! Histories of client operations, and the checkers that judge them. This crate uses no code of the store.

#![allow(
    missing_docs,
    reason = "this crate is a test tool, not a published library"
)]

pub mod check;
pub mod history;
