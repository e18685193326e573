//! What a feature adds to a node, to its console and to the `kvorum` command.
//!
//! A feature exports one [`Registration`], and `FEATURES` in `kvorum-server` lists it. docs/architecture/recipes.md has an
//! example.

#![allow(missing_docs)] // An internal crate: only items that need an explanation have one.
#![cfg_attr(test, allow(clippy::disallowed_methods, clippy::disallowed_types))]

pub mod console;

use std::sync::Arc;

use console::ApiEndpoint;
#[cfg(feature = "command")]
use kvorum_command::feature::{CommandEntry, ImportEntry};
use kvorum_gateway::{GatewayNode, PortHandler};
use kvorum_requests::{Feature, FeatureEntry};

/// All parts of a feature. [`Registration::of`] leaves the optional ones empty.
pub struct Registration {
    pub node: FeatureEntry,
    pub port: Option<FeaturePort>,
    /// Gives the help texts to the installed metrics recorder, and creates the series that exist from the start.
    pub describe_metrics: fn(),
    pub histogram_buckets: &'static [HistogramBuckets],
    pub console_endpoints: &'static [ApiEndpoint],
    #[cfg(feature = "command")]
    pub commands: &'static [CommandEntry],
    #[cfg(feature = "command")]
    pub import_sources: &'static [ImportEntry],
}

impl Registration {
    pub const fn of<F: Feature>() -> Self {
        Self {
            node: FeatureEntry::of::<F>(),
            port: None,
            describe_metrics: || {},
            histogram_buckets: &[],
            console_endpoints: &[],
            #[cfg(feature = "command")]
            commands: &[],
            #[cfg(feature = "command")]
            import_sources: &[],
        }
    }
}

/// A port for a feature's own API, over HTTP/1 and HTTP/2. It shares the node's certificates and limits.
pub struct FeaturePort {
    /// The key of its address in `NodeConfig::ports`, and the option of `kvorum serve` that sets this address.
    pub name: &'static str,
    pub handler: fn(Arc<dyn GatewayNode>) -> Arc<dyn PortHandler>,
}

/// The buckets of all histograms whose names begin with `prefix`.
pub struct HistogramBuckets {
    pub prefix: &'static str,
    pub bounds: &'static [f64],
}
