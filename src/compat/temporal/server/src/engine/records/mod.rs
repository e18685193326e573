//! Namespaces, schedules and batch operations. Each is a *record*: a single row, for which the engine does background work.

mod batches;
mod namespaces;
mod schedules;
