//! The unrelated client whose latency shows how much a job disturbs other users.

use std::time::Duration;

use kvorum::Client;
use kvorum::client::{Freshness, IndexKind, IndexSpec};
use tokio::runtime;
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::trial::connect;
use crate::{Result, load};

/// The only key of the client. It is outside the jobs' prefix `bench/`.
const KEY: &str = "bench-small";
const INDEX: &str = "small";

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum SmallLoad {
    Puts,
    /// A put and a query that must reflect it, in an index that has only the client's key.
    OwnIndex,
    /// The same, in an index that also has the keys of the job.
    SharedIndex,
}

impl SmallLoad {
    /// Returns the load whose latency beside saturating puts is the reference for this one.
    pub fn with_own_index(self) -> Self {
        if self == Self::Puts {
            self
        } else {
            Self::OwnIndex
        }
    }

    /// Creates the index that the load needs.
    pub async fn prepare(self, client: &Client) -> Result<()> {
        let prefix = match self {
            Self::Puts => return Ok(()),
            Self::OwnIndex => KEY,
            Self::SharedIndex => "bench",
        };
        let spec = IndexSpec::new(INDEX, IndexKind::Value).prefix(prefix);
        client.indexes().ensure(spec.on("$.team")).await?;
        Ok(())
    }

    /// Returns the time between two operations. It keeps the load at a few percent of a core.
    fn interval(self) -> Duration {
        Duration::from_millis(if self == Self::Puts { 10 } else { 25 })
    }

    async fn execute(self, client: &Client) -> Result<()> {
        client.put(KEY, r#"{"team":-1}"#).await?;
        if self != Self::Puts {
            let query = client.query(INDEX).filter("team = -1");
            if query
                .freshness(Freshness::OwnWrites)
                .page()
                .await?
                .items
                .is_empty()
            {
                return Err("a query has missed the client's own write".into());
            }
        }
        Ok(())
    }

    /// Returns the 99th percentile of the latencies in microseconds.
    async fn repeat(self, client: &Client, stop: &CancellationToken) -> Result<u64> {
        let mut latencies = load::histogram()?;
        let interval = self.interval();
        loop {
            let began = Instant::now();
            self.execute(client).await?;
            // A stall also counts for each operation that was due during it.
            let latency_us = (began.elapsed().as_micros() as u64).min(latencies.high());
            latencies.record_correct(latency_us, interval.as_micros() as u64)?;
            if stop
                .run_until_cancelled(sleep_until(began + interval))
                .await
                .is_none()
            {
                return Ok(latencies.value_at_quantile(0.99));
            }
        }
    }
}

/// A running client. It has its own thread and connections, so that it doesn't wait for the clients of the job.
pub struct SmallClient {
    stop: DropGuard,
    thread: JoinHandle<Result<u64>>,
}

impl SmallClient {
    /// Returns when the client has connected, and has executed one operation that doesn't count.
    pub async fn start(endpoints: Vec<String>, load: SmallLoad) -> Self {
        let stop = CancellationToken::new();
        let ready = CancellationToken::new();
        let (stopped, connecting) = (stop.clone(), ready.clone().drop_guard());
        let thread = spawn_blocking(move || {
            let running = async {
                let client = connect(&endpoints).await?;
                load.execute(&client).await?;
                drop(connecting);
                load.repeat(&client, &stopped).await
            };
            // The operation in progress may be the slowest one, so it is awaited, but not for its whole deadline.
            let abandoned = async {
                stopped.cancelled().await;
                tokio::time::sleep(Duration::from_secs(20)).await;
            };
            runtime::Builder::new_current_thread()
                .enable_all()
                .build()?
                .block_on(async {
                    tokio::select! {
                        result = running => result,
                        () = abandoned => Err("no reply within 20 s after the job".into()),
                    }
                })
        });
        let stop = stop.drop_guard();
        ready.cancelled().await;
        Self { stop, thread }
    }

    /// Returns the 99th percentile of the latencies in microseconds.
    pub async fn stop(self) -> Result<u64> {
        drop(self.stop);
        let p99_us = self.thread.await?;
        Ok(p99_us.map_err(|error| format!("the small client has failed: {error}"))?)
    }
}
