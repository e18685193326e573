//! What all subcommands of `kvorum` share, including those of features.

#![allow(missing_docs)] // An internal crate: only items that need an explanation have one.

pub mod context;
pub mod exit;
pub mod feature;
pub mod objects;
pub mod output;
pub mod progress;
pub mod settings;
