//! Tests of the workflow state machine.

mod model;
mod scenarios;
mod world;
