//! The description of a row.

use std::time::Duration;

use futures::future::LocalBoxFuture;

use super::interfaces::Interface;
use super::postgres::Statement;
use super::small_client::SmallLoad;
use super::trial::{Sample, Trial};
use crate::Result;
use crate::targets::Limit;

/// Prepares the data of a trial, measures some work, and counts the items of its result.
pub trait Job {
    fn run<'a>(&'a self, trial: &'a mut Trial) -> LocalBoxFuture<'a, Result<Sample>>;
}

impl<F: AsyncFn(&mut Trial) -> Result<Sample>> Job for F {
    fn run<'a>(&'a self, trial: &'a mut Trial) -> LocalBoxFuture<'a, Result<Sample>> {
        Box::pin(self(trial))
    }
}

/// The divisor of a row's own ratio. All figures are those at 10 N.
#[derive(Clone, Copy, Debug)]
pub enum Reference {
    /// The CPU time for an item in the named row, through the same interface.
    CpuOf(&'static str),
    /// The CPU time for an item in the named row, through the Rust client.
    CpuOfRust(&'static str),
    /// The rate of the named row, through the same interface.
    RateOf(&'static str),
    /// The rate of a statement in PostgreSQL.
    Postgres(Statement),
    /// The job computes the ratio, which has this name.
    Own(&'static str),
}

pub struct Row {
    pub name: &'static str,
    pub interfaces: &'static [Interface],
    /// N, the number of items in the smaller trial.
    pub size: u64,
    pub job: Box<dyn Job>,
    pub nodes: usize,
    pub shards: u32,
    pub small_load: SmallLoad,
    pub comparison: Option<(Reference, Limit)>,
    pub needs_postgres: bool,
    pub is_optional: bool,
}

impl Row {
    /// Returns a row for one node with one shard, beside small puts.
    pub fn new(
        name: &'static str,
        interfaces: &'static [Interface],
        size: u64,
        job: impl AsyncFn(&mut Trial) -> Result<Sample> + 'static,
    ) -> Self {
        Self {
            name,
            interfaces,
            size,
            job: Box::new(job),
            nodes: 1,
            shards: 1,
            small_load: SmallLoad::Puts,
            comparison: None,
            needs_postgres: false,
            is_optional: false,
        }
    }

    pub fn nodes(self, nodes: usize) -> Self {
        Self { nodes, ..self }
    }

    /// Divides the first [`KEYS`](crate::KEYS) keys evenly among shards.
    pub fn shards(self, shards: u32) -> Self {
        Self { shards, ..self }
    }

    pub fn beside(self, small_load: SmallLoad) -> Self {
        Self { small_load, ..self }
    }

    pub fn against(self, reference: Reference, limit: Limit) -> Self {
        Self {
            comparison: Some((reference, limit)),
            ..self
        }
    }

    pub fn needs_postgres(self) -> Self {
        Self {
            needs_postgres: true,
            ..self
        }
    }

    /// Makes this a long row, which runs only if `--only` has its whole name.
    pub fn optional(self) -> Self {
        Self {
            is_optional: true,
            ..self
        }
    }

    /// Returns the time limit for one size, including the preparation.
    pub fn time_limit(&self) -> Duration {
        Duration::from_secs(if self.is_optional { 1200 } else { 60 })
    }

    /// Returns the full name of the row with which this one is compared.
    pub fn reference_row(&self, interface: Interface) -> Option<String> {
        match self.comparison?.0 {
            Reference::CpuOf(name) | Reference::RateOf(name) => Some(interface.label(name)),
            Reference::CpuOfRust(name) => Some(Interface::Rust.label(name)),
            Reference::Postgres(_) | Reference::Own(_) => None,
        }
    }
}
