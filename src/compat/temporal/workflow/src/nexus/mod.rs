//! The parts of Nexus that don't depend on a workflow's state. docs/guides/temporal.md describes the behaviour.

pub mod callback;
pub mod callers;
pub mod endpoint;
pub mod failures;
pub mod links;

pub mod answer;
pub mod operation;
