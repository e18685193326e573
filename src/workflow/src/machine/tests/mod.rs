//! Tests of the workflow state machine.

mod activities;
mod model;
mod scenarios;
mod world;
