//! PostgreSQL's two-phase commit over two replicated shards, and a client process that coordinates it.
//!
//! A transaction rewrites the same key in both shards. It needs three round trips, to both shards at once:
//!
//! ```text
//! BEGIN, SELECT FOR UPDATE NOWAIT  ──>  UPDATE, PREPARE TRANSACTION  ──>  COMMIT PREPARED
//! ```
//!
//! The row locks make it serializable over both shards, and `NOWAIT` prevents deadlocks between them. The coordinator
//! doesn't store its decision, which favours PostgreSQL. The invariant is that both shards have the same rows.

use std::time::{Duration, Instant};

use clap::Parser;
use tokio::task::JoinSet;
use tokio_postgres::error::SqlState;
use tokio_postgres::{Client, NoTls, Statement};
use tokio_util::task::AbortOnDropHandle;

use super::processes::print_report;
use super::{KEYS, pgbench};
use crate::Result;
use crate::data::key;
use crate::replicated_postgres::ReplicatedPostgres;

/// The first argument with which the benchmark runs itself as such a client.
pub const COMMAND: &str = "two-phase-client";
const KEYS_PER_SHARD: u64 = KEYS / 2;

pub struct ShardedPostgres([ReplicatedPostgres; 2]);

impl ShardedPostgres {
    /// Starts the servers, and writes all keys.
    pub async fn start(value_bytes: usize) -> Result<Self> {
        let start = || pgbench::start(KEYS_PER_SHARD, value_bytes);
        Ok(Self([start().await?, start().await?]))
    }

    pub fn cpu_times(&self) -> Result<Vec<Duration>> {
        let [first, second] = &self.0;
        Ok([first.cpu_times()?, second.cpu_times()?].concat())
    }

    /// Returns the URLs of both primaries, separated by a comma.
    pub fn address(&self) -> String {
        self.0.each_ref().map(|shard| shard.primary.url()).join(",")
    }

    /// Checks that each transaction has ended, and has changed both shards or neither.
    pub async fn check(&self) -> Result<()> {
        let mut checksums = Vec::new();
        for shard in &self.0 {
            let prepared = shard.primary.sql("SELECT count(*) FROM pg_prepared_xacts");
            if prepared.await? != "0" {
                return Err("a transaction is still prepared".into());
            }
            let checksum = "SELECT md5(string_agg(value, '' ORDER BY key)) FROM kv";
            checksums.push(shard.primary.sql(checksum).await?);
        }
        if checksums[0] != checksums[1] {
            return Err("the two shards have different rows".into());
        }
        Ok(())
    }
}

#[derive(Parser)]
pub struct ClientArgs {
    #[arg(value_parser = ["rmw"])]
    _load: String,
    #[arg(long)]
    endpoints: String,
    #[arg(long)]
    clients: usize,
    /// The number of keys in both shards together.
    #[arg(long)]
    keys: u64,
    #[arg(long)]
    value_bytes: usize,
    #[arg(long)]
    seconds: u64,
}

/// Runs the load, and prints its report. As with pgbench, the time for connecting is not measured.
pub async fn run(args: ClientArgs) -> Result<()> {
    let urls = args.endpoints.split_once(',');
    let (first, second) = urls.ok_or("--endpoints needs two URLs")?;
    let mut sessions = Vec::new();
    for _ in 0..args.clients {
        sessions.push([Session::open(first).await?, Session::open(second).await?]);
    }

    let began = Instant::now();
    let end = began + Duration::from_secs(args.seconds);
    let callers: JoinSet<_> = sessions
        .into_iter()
        .map(|shards| call_until(shards, args.keys / 2, args.value_bytes, end))
        .collect();
    print_report(callers, began).await
}

/// Returns the latency of each transaction, in microseconds.
async fn call_until(
    shards: [Session; 2],
    keys: u64,
    value_bytes: usize,
    end: Instant,
) -> Result<Vec<u64>> {
    let mut latencies_us = Vec::new();
    while Instant::now() < end {
        let began = Instant::now();
        let key = key(rand::random_range(0..keys));
        while !try_rewrite(&shards, &key, value_bytes).await? {}
        latencies_us.push(began.elapsed().as_micros() as u64);
    }
    Ok(latencies_us)
}

/// Returns `false` after a conflict.
async fn try_rewrite(
    [first, second]: &[Session; 2],
    key: &str,
    value_bytes: usize,
) -> Result<bool> {
    let on_both = async |statement: &str| {
        let run = |session| Client::batch_execute(session, statement);
        tokio::try_join!(run(&first.client), run(&second.client))
    };

    match tokio::try_join!(first.begin(key), second.begin(key))? {
        (Some(one), Some(other)) if one == other => {}
        (Some(_), Some(_)) => return Err(format!("the shards differ at the key {key}").into()),
        _ => {
            on_both("ROLLBACK").await?;
            return Ok(false);
        }
    }

    let id: u64 = rand::random();
    let value = format!("{id:x>value_bytes$}");
    tokio::try_join!(
        first.prepare(id, key, &value),
        second.prepare(id, key, &value)
    )?;
    on_both(&format!("COMMIT PREPARED '{id}'")).await?;
    Ok(true)
}

/// A connection to one shard. Statements that are awaited together are pipelined, in their order.
struct Session {
    client: Client,
    lock: Statement,
    update: Statement,
    _connection: AbortOnDropHandle<Result<(), tokio_postgres::Error>>,
}

impl Session {
    async fn open(url: &str) -> Result<Self> {
        let (client, connection) = tokio_postgres::connect(url, NoTls).await?;
        let _connection = AbortOnDropHandle::new(tokio::spawn(connection));
        let lock = "SELECT value FROM kv WHERE key = $1 FOR UPDATE NOWAIT";
        let update = "UPDATE kv SET value = $2 WHERE key = $1";
        Ok(Self {
            lock: client.prepare(lock).await?,
            update: client.prepare(update).await?,
            client,
            _connection,
        })
    }

    /// Begins a transaction, and locks a key. Returns its value, or `None` if another transaction has the lock.
    async fn begin(&self, key: &str) -> Result<Option<String>> {
        let begin = self.client.batch_execute("BEGIN");
        let lock = async { self.client.query_one(&self.lock, &[&key]).await };
        match tokio::try_join!(biased; begin, lock) {
            Ok(((), row)) => Ok(Some(row.try_get(0)?)),
            Err(error) if error.code() == Some(&SqlState::LOCK_NOT_AVAILABLE) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    async fn prepare(&self, id: u64, key: &str, value: &str) -> Result<()> {
        let update = async { self.client.execute(&self.update, &[&key, &value]).await };
        let prepare = format!("PREPARE TRANSACTION '{id}'");
        tokio::try_join!(biased; update, self.client.batch_execute(&prepare))?;
        Ok(())
    }
}
