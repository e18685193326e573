//! Copies namespaces, schedules and workflows from a Temporal server. docs/guides/temporal-import.md describes the behaviour.
//!
//! ```text
//! check     rebuilds each open run and each schedule in memory, and writes nothing
//! copy      writes all runs, and repeats this until no client or worker has changed the source; then writes the schedules
//! release   writes the worker deployments, and lets the open runs and the schedules continue; until then, they are held
//! ```
//!
//! The cluster stores all progress: the phase in the data of each namespace, and the copied events in each run. After
//! a release, a later command compares the source with the copies, and copies what they lack only on request.

#![allow(missing_docs)] // An internal crate: only items that need an explanation have one.
#![cfg_attr(test, allow(clippy::disallowed_methods, clippy::disallowed_types))]

mod phase;
mod report;

mod source;
mod target;

mod inspection;
mod known;

mod moved;
mod runs;
mod skipped;

mod schedules;

mod deployments;
mod settings;

mod namespace;

mod command;
mod tuning;

use std::time::Duration;

pub use command::TemporalSourceArgs;
use kvorum_client::Client;
use kvorum_types::Result;
use namespace::NamespaceImport;
pub use report::{ImportFinding, ImportedNamespace, StepProgress};
pub use source::TemporalSource;
use target::TargetNamespace;

pub struct TemporalImport<'p> {
    namespaces: Vec<NamespaceImport<'p>>,
}

impl<'p> TemporalImport<'p> {
    /// Checks the namespaces `names`, or all if there are none. Writes nothing. `again` allows copying into namespaces
    /// whose copies an earlier command has released.
    pub async fn check(
        source: TemporalSource,
        client: Client,
        mut names: Vec<String>,
        again: bool,
        retry_timeout: Duration,
        progress: StepProgress<'p>,
    ) -> Result<Self> {
        if names.is_empty() {
            names = source.namespace_names().await?;
        }
        names.sort();
        names.dedup();
        let mut namespaces = Vec::new();
        let mut runs = 0;
        for name in names {
            let target = TargetNamespace::new(client.clone(), &name, retry_timeout);
            let namespace =
                NamespaceImport::check(source.in_namespace(&name), target, again, runs, progress)
                    .await?;
            runs += namespace.known_runs();
            namespaces.push(namespace);
        }
        Ok(Self { namespaces })
    }

    /// Copies everything that can be moved. This can find further obstacles.
    pub async fn copy(&mut self) -> Result<()> {
        for namespace in &mut self.namespaces {
            namespace.copy().await?;
        }
        // A namespace can still change while later ones are being copied.
        for namespace in &mut self.namespaces {
            namespace.compare().await?;
        }
        Ok(())
    }

    pub async fn release(&mut self) -> Result<()> {
        for namespace in &mut self.namespaces {
            namespace.release().await?;
        }
        Ok(())
    }

    pub fn report(&self) -> Vec<ImportedNamespace> {
        self.namespaces
            .iter()
            .map(NamespaceImport::report)
            .collect()
    }
}
