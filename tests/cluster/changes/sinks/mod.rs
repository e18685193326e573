//! Tests of the driver of sinks. Most scenarios run for both targets that promise exactly-once delivery.

mod bank;
mod driver;
mod foreign_rows;
mod large;
mod leases;
mod races;
mod recovery;
mod unique;

use std::collections::BTreeMap;
use std::time::Duration;

use kvorum::Client;
use kvorum::client::ScanOptions;
use kvorum::client::sink::{SinkReport, SinkState};
use kvorum_launcher::Postgres;
use kvorum_test_support::seeded;
use tokio::sync::Semaphore;

use crate::incidents::{command, require};
use crate::support::{Cluster, Process, TIMEOUT, eventually, eventually_within, kvorum};

/// The name of the sink, and of its table.
const NAME: &str = "bank";

type Rows = BTreeMap<String, i64>;

/// A target whose values are integers.
enum Replica {
    Cluster(Box<Cluster>, Client),
    Postgres(Box<Postgres>),
}

impl Replica {
    async fn cluster() -> Self {
        let cluster = second_cluster().await;
        let client = cluster.client().await;
        Self::Cluster(Box::new(cluster), client)
    }

    async fn postgres() -> Self {
        Self::Postgres(Box::new(
            Postgres::start().await.expect("PostgreSQL starts"),
        ))
    }

    /// Returns the client of a target that is a cluster.
    fn client(&self) -> &Client {
        match self {
            Self::Cluster(_, client) => client,
            Self::Postgres(_) => panic!("the target is PostgreSQL"),
        }
    }

    fn url(&self) -> String {
        match self {
            Self::Cluster(cluster, _) => format!("kvorum://{}", cluster.nodes[0].grpc),
            Self::Postgres(server) => server.url(),
        }
    }

    async fn crash_and_restart(&mut self) {
        match self {
            Self::Cluster(cluster, _) => {
                cluster.kill(0);
                cluster.restart(0);
                cluster.wait_serving().await;
            }
            Self::Postgres(server) => server.restart().await.expect("PostgreSQL restarts"),
        }
    }

    async fn rows(&self) -> Rows {
        let text = match self {
            Self::Cluster(_, client) => return rows(client).await,
            Self::Postgres(server) => server
                .sql("SELECT key, value FROM bank")
                .await
                .expect("rows"),
        };
        let columns = text
            .lines()
            .map(|line| line.split_once('|').expect("two columns"));
        columns
            .map(|(key, value)| (key.to_owned(), value.parse().expect("a number")))
            .collect()
    }

    /// Returns the sum of all values in one snapshot.
    async fn sum(&self) -> i64 {
        let Self::Postgres(server) = self else {
            return self.rows().await.values().sum();
        };
        server
            .sql("SELECT sum(value::bigint) FROM bank")
            .await
            .expect("a sum")
            .parse()
            .expect("a number")
    }

    /// Runs `kvorum sink` with a subcommand and options, checks the exit code, and returns the output.
    async fn sink(&self, source: &Cluster, words: &str, expected_code: i32) -> String {
        let line = format!("sink {words} {NAME} --to {}", self.url());
        let (code, output) = command(&source.nodes[0], &line.split(' ').collect::<Vec<_>>()).await;
        assert_eq!(code, expected_code, "{line}: {output}");
        output
    }

    fn spawn_sink(&self, source: &Cluster, takeover_after: &str) -> kvorum_launcher::Process {
        let mut command = kvorum();
        command.env("KVORUM_ENDPOINTS", source.endpoints().join(","));
        command.args([
            "sink",
            "run",
            NAME,
            "--takeover-after",
            takeover_after,
            "--to",
            &self.url(),
        ]);
        let log = source
            .dir
            .path()
            .join(format!("sink-{}.log", seeded::random::<u32>()));
        kvorum_launcher::Process::spawn(&mut command, &log).expect("the sink starts")
    }

    async fn assert_equal(&self, source: &Cluster) {
        assert_eq!(self.rows().await, rows(&source.client().await).await);
        self.sink(source, "verify", 0).await;
    }
}

/// Starts a node with three shards. It doesn't count towards the limit of clusters, or tests could wait for each other.
pub async fn second_cluster() -> Cluster {
    static UNLIMITED: Semaphore = Semaphore::const_new(Semaphore::MAX_PERMITS);
    let dir = tempfile::tempdir().expect("a directory");
    let mut node = Process::new(dir.path(), "node-1");
    node.join = vec![node.grpc.clone()];
    node.start();
    Cluster::bootstrap(
        vec![node],
        dir,
        UNLIMITED.acquire().await.expect("a permit"),
        3,
    )
    .await
}

async fn rows(client: &Client) -> Rows {
    let rows = client
        .scan(ScanOptions::all())
        .collect_rows()
        .await
        .expect("rows");
    let rows = rows
        .iter()
        .filter(|row| !row.key.starts_with(b"kvorum-sink/"));
    rows.map(|row| {
        (
            String::from_utf8_lossy(&row.key).into_owned(),
            row.record.counter().expect("a number"),
        )
    })
    .collect()
}

/// Gives all keys the same value, in one transaction.
async fn put_all(
    client: &Client,
    keys: impl Iterator<Item: AsRef<[u8]>> + Clone,
    value: &'static str,
) {
    let client = client.with_deadline(TIMEOUT);
    let written = client
        .transact(|txn| std::future::ready(keys.clone().try_for_each(|key| txn.put(key, value))));
    written.await.expect("written");
}

/// Waits until the sink reports that it has copied everything that is committed now.
async fn caught_up(client: &Client) {
    caught_up_within(TIMEOUT, client).await;
}

async fn caught_up_within(timeout: Duration, client: &Client) {
    let now = eventually("there is a timestamp", async || {
        client.timestamp().await.map_err(|error| error.message)
    })
    .await;
    eventually_within(timeout, "the sink has caught up", async || {
        let record = client
            .connection()
            .find_consumer(NAME)
            .await
            .map_err(|error| error.message)?;
        require(
            record
                .as_ref()
                .is_some_and(|record| record.done_ts >= now.0),
            format!("{record:?}"),
        )
    })
    .await;
}

async fn reported(client: &Client, state: SinkState) -> SinkReport {
    eventually(state.name(), async || {
        let record = client
            .connection()
            .find_consumer(NAME)
            .await
            .map_err(|error| error.message)?;
        let report =
            SinkReport::from_proto(&record.and_then(|record| record.sink).ok_or("no sink")?);
        require(report.state == state, format!("{report:?}")).map(|()| report)
    })
    .await
}
