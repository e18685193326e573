//! The actions that jobs measure, and the interfaces that execute them.

mod cli;
mod etcd;
mod grpc;
mod python;
mod rust;

use futures::future::BoxFuture;
use kvorum_types::error_chain::describe;
use serde::Serialize;

use super::data::Index;
use super::trial::{self, Sample, Trial};
use crate::Result;
use crate::options::BenchOptions;
use crate::servers::Servers;

/// The number of concurrent requests of most actions.
pub const IN_FLIGHT: usize = 32;
/// The number of rows or hits in a page.
const PAGE_ITEMS: u32 = 100;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Interface {
    Cli,
    Rust,
    Python,
    Grpc,
    Etcd,
    Temporal,
}

/// Work on the keys with the jobs' prefix. Its result is the number of items that it has processed.
///
/// `at` and `since` are results of [`Trial::position`].
#[derive(Clone, Copy, Serialize, Debug)]
#[serde(tag = "action", rename_all = "snake_case")]
pub enum Action {
    /// Writes the first `count` keys.
    Put {
        count: u64,
        value_bytes: usize,
        in_flight: usize,
    },
    /// Reads the first `keys` keys in turn, with `count` requests.
    Get {
        count: u64,
        keys: u64,
        at: Option<u64>,
    },
    /// Reads the first `keys` keys with a scan, `passes` times.
    Scan {
        passes: u64,
        keys: u64,
        at: Option<u64>,
    },
    /// Reads all rows, with a new request for each page.
    ScanInPages,
    /// Runs `count` transactions that each read and overwrite their own `keys` keys. The items are keys.
    Transact {
        count: u64,
        keys: u64,
    },
    /// Increments the first key `count` times, with concurrent locking reads.
    Increment {
        count: u64,
    },
    /// Receives at least `count` changes.
    Changes {
        since: u64,
        count: u64,
    },
    /// Creates an index, and waits until it is built. Counts no items.
    Build {
        index: Index,
    },
    /// Finds each of the first `count` rows with its own query.
    Query {
        index: Index,
        count: u64,
    },
    /// Reads all pages of a query that matches every row.
    Pages {
        index: Index,
    },
    /// Deletes all keys. Counts no items.
    DeleteRange,
    /// Grants a lease for each of the first `count` keys, and writes the key with it.
    Lease {
        count: u64,
    },
    /// Counts no items.
    Revoke {
        lease: u64,
    },
    /// Takes and deletes keys with scans that skip locked keys, until none is left. Counts each start of a job.
    Take {
        workers: usize,
        job_ms: u64,
    },
    /// Starts sagas of the definition [`SAGA`], and counts those that complete.
    Sagas {
        count: u64,
    },
    Workflows {
        count: u64,
    },
    WorkflowTimers {
        count: u64,
    },
    /// Runs one workflow with `count` consecutive activities.
    Activities {
        count: u64,
    },
}

/// The name of the saga definition, of its queue, and of its handler.
pub const SAGA: &str = "bench";
/// The time to live of leases, which is longer than any trial.
pub const LEASE_TTL_S: u64 = 600;

/// A subscription that has begun. The future ends with its first change.
pub type FirstChange = BoxFuture<'static, Result<()>>;

impl Interface {
    /// Returns the full name of a row, such as `put (Python)`.
    pub fn label(self, row: &str) -> String {
        let name = match self {
            Self::Cli => "command line",
            Self::Rust => "Rust",
            Self::Python => "Python",
            Self::Grpc => "gRPC",
            Self::Etcd => "etcd",
            Self::Temporal => "Temporal",
        };
        format!("{row} ({name})")
    }

    /// Returns why the measured program or this machine lacks the interface.
    pub async fn obstacle(self, options: &BenchOptions) -> Option<String> {
        if matches!(self, Self::Etcd | Self::Temporal)
            && let Err(error) = Servers::kvorum(&options.kvorum, trial::setup(self, 1, 1)).await
            && describe(&*error).contains("built without the cargo feature")
        {
            return Some("the program was built without this API".to_owned());
        }
        match self {
            Self::Python => python::obstacle(options, "kvorum").await,
            Self::Temporal => python::obstacle(options, "temporalio").await,
            Self::Cli | Self::Rust | Self::Grpc | Self::Etcd => None,
        }
    }
}

impl Trial {
    /// Measures an action through the trial's interface.
    pub async fn run(&self, action: Action) -> Result<Sample> {
        match self.interface {
            Interface::Cli => self.measure(Box::pin(cli::execute(self, action))).await,
            Interface::Rust => {
                self.measure(Box::pin(rust::execute(&self.client, action)))
                    .await
            }
            Interface::Grpc => {
                let channel = grpc::connect(self).await?;
                self.measure(Box::pin(grpc::execute(&channel, action)))
                    .await
            }
            Interface::Etcd => {
                let client = etcd::connect(self).await?;
                self.measure(Box::pin(etcd::execute(&client, action))).await
            }
            Interface::Python | Interface::Temporal => python::measure(self, action).await,
        }
    }

    /// Returns the current timestamp, or etcd's revision.
    pub async fn position(&self) -> Result<u64> {
        match self.interface {
            Interface::Etcd => etcd::revision(&etcd::connect(self).await?).await,
            _ => Ok(self.client.timestamp().await?.0),
        }
    }

    /// Opens a subscription to the later changes of each list of prefixes.
    pub async fn subscribe(&self, prefixes: &[Vec<String>]) -> Result<Vec<FirstChange>> {
        let since = self.position().await?;
        match self.interface {
            Interface::Grpc => grpc::subscribe(self, prefixes, since).await,
            Interface::Etcd => etcd::subscribe(self, prefixes, since).await,
            _ => rust::subscribe(&self.client, prefixes, since),
        }
    }
}

fn unsupported(action: Action) -> Result<u64> {
    Err(format!("the benchmark can't execute {action:?} through this interface").into())
}
