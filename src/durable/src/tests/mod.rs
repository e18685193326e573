//! Tests of the driver, with a minimal type of process on a store in memory.

mod driver;
mod queues;
mod support;
