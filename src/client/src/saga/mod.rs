//! Sagas.

pub mod countermeasures;
mod task;
mod worker;
