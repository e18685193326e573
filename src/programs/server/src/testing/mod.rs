//! A store for the tests of applications that use kvorum. It runs in the process of the test, and its sagas
//! skip waiting times.

use tempfile::TempDir;

use crate::embedded::Embedded;
use kvorum_client::Client;
use kvorum_context::config::NodeConfig;
use kvorum_types::{Error, Result};

/// A store for one test: a complete node that keeps its data in memory.
///
/// It runs the same code as a cluster, so transactions, changes, indexes and sagas behave the same. All data
/// is deleted when the store is closed or dropped. Only the node's identity is written to disk, to a
/// temporary directory that is also deleted.
///
/// ```toml
/// [dev-dependencies]
/// kvorum = { version = "0.1", default-features = false, features = ["testing"] }   # without RocksDB
/// ```
///
/// ```
/// # async fn buy(client: &kvorum::Client, key: &str) -> kvorum::Result<i64> {
/// #     Ok(client.add(key, -1).await?.value)
/// # }
/// #[tokio::test(flavor = "multi_thread")]
/// # async fn ignored() {}
/// async fn a_purchase_takes_one_from_stock() -> kvorum::Result<()> {
///     let store = kvorum::testing::TestStore::open().await?;
///     let client = store.client();
///     client.put("stock/7", "3").await?;
///     assert_eq!(buy(&client, "stock/7").await?, 2);
///     store.close().await
/// }
/// # #[tokio::main]
/// # async fn main() -> kvorum::Result<()> { a_purchase_takes_one_from_stock().await }
/// ```
///
/// # Sagas
///
/// Sagas use a clock that skips waiting times. When no task is running or ready, the clock jumps to the next
/// timer, even if that is a month away. Retries, timeouts, sleeps and retention times still happen in the
/// same order as in a cluster.
///
/// ```no_run
/// # #[tokio::main]
/// # async fn main() -> kvorum::Result<()> {
/// use kvorum::client::SagaStart;
/// use kvorum::saga::{Saga, Step};
///
/// let store = kvorum::testing::TestStore::open().await?;
/// let client = store.client();
/// let month = Step::sleep_ms("month", 30 * 24 * 3_600_000);
/// client.sagas().define(&Saga::define("nap", 1).step(month).check()?).await?;
/// client.sagas().start(SagaStart::new("nap", "nap-1")).await?;
/// assert_eq!(client.sagas().wait("nap-1").await?.status, kvorum::saga::SagaStatus::Completed);
/// store.close().await
/// # }
/// ```
pub struct TestStore {
    store: Embedded,
    dir: TempDir,
}

impl TestStore {
    /// Opens a new, empty store. Requires a multi-threaded Tokio runtime:
    /// `#[tokio::test(flavor = "multi_thread")]`.
    ///
    /// # Errors
    ///
    /// `Unavailable` if no temporary directory can be created.
    pub async fn open() -> Result<Self> {
        let dir = TempDir::with_prefix("kvorum-test-").map_err(|error| {
            Error::unavailable(format!(
                "can't create a temporary directory for the store: {error}"
            ))
        })?;
        let mut config = NodeConfig::new(dir.path());
        config.in_memory = true;
        config
            .feature_settings
            .insert(kvorum_process_driver::SkipWaits(true));
        Ok(Self {
            store: Embedded::open_with(config).await?,
            dir,
        })
    }

    /// Returns a client for the store.
    pub fn client(&self) -> Client {
        self.store.client()
    }

    /// Serves Temporal's API on a free local port, and returns its address. Connect workers and clients of any Temporal
    /// SDK to it. Requires the cargo feature `temporal`.
    ///
    /// Workflows skip waiting times: while a client waits for a result or an update, and no task is ready or running,
    /// the clock jumps to the next timer or timeout.
    ///
    /// # Errors
    ///
    /// `Unavailable` if there is no free port.
    #[cfg(feature = "temporal")]
    pub async fn serve_temporal(&self) -> Result<std::net::SocketAddr> {
        self.store.serve_port("temporal").await
    }

    /// Closes the store and deletes its directory. Dropping the store does the same in the background.
    ///
    /// # Errors
    ///
    /// `Unavailable` if the store is still in use.
    pub async fn close(self) -> Result<()> {
        self.store.close().await?;
        self.dir.close().map_err(|error| {
            Error::unavailable(format!("can't delete the store's directory: {error}"))
        })
    }
}
