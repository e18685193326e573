//! The rows of the section in PostgreSQL.
//!
//! All statements are prepared. A transaction has one statement for its reads and one for its writes. `BEGIN` and
//! `COMMIT` are pipelined with them, so it needs two round trips from its client, as in kvorum. A single statement
//! needs no `BEGIN`: it reads one snapshot at any isolation level.

use std::collections::HashMap;
use std::time::Duration;

use tokio_postgres::error::SqlState;
use tokio_postgres::{Client, NoTls, Row, Statement};
use tokio_util::task::AbortOnDropHandle;

use super::loads::{ReadThenWrite, RowId};
use crate::Result;
use crate::replicated_postgres::ReplicatedPostgres;

/// The id of a row is its table times this, plus its number.
const IDS_PER_TABLE: u64 = 1_000_000_000_000;

const READ: &str = "SELECT id, value FROM bench WHERE id = ANY($1)";
const LOCK: &str = "SELECT id, value FROM bench WHERE id = ANY($1) ORDER BY id FOR UPDATE";
const WRITE: &str = "INSERT INTO bench SELECT * FROM unnest($1::bigint[], $2::bigint[]) \
                     ON CONFLICT (id) DO UPDATE SET value = excluded.value";
const SCAN: &str = "SELECT id, value FROM bench WHERE id >= $1 AND id < $2 ORDER BY id";

pub struct PostgresStore {
    /// One for each client.
    sessions: Vec<Session>,
    servers: ReplicatedPostgres,
}

struct Session {
    client: Client,
    read: Statement,
    lock: Statement,
    write: Statement,
    scan: Statement,
    _connection: AbortOnDropHandle<Result<(), tokio_postgres::Error>>,
}

fn id_of(row: RowId) -> i64 {
    (row.table as u64 * IDS_PER_TABLE + row.number).cast_signed()
}

/// Returns the values of `ids`, in their order.
fn values_of(ids: &[i64], rows: &[Row]) -> Result<Vec<i64>> {
    let found: HashMap<i64, i64> = rows.iter().map(|row| (row.get(0), row.get(1))).collect();
    ids.iter()
        .map(|id| Ok(*found.get(id).ok_or("a row is missing")?))
        .collect()
}

fn is_conflict(error: &tokio_postgres::Error) -> bool {
    matches!(
        error.code(),
        Some(&SqlState::T_R_SERIALIZATION_FAILURE | &SqlState::T_R_DEADLOCK_DETECTED)
    )
}

impl Session {
    async fn open(url: &str) -> Result<Self> {
        let (client, connection) = tokio_postgres::connect(url, NoTls).await?;
        let _connection = AbortOnDropHandle::new(tokio::spawn(connection));
        // Otherwise, PostgreSQL plans statements with arrays again for each execution.
        client
            .batch_execute("SET plan_cache_mode = force_generic_plan; SET enable_seqscan = off")
            .await?;
        Ok(Self {
            read: client.prepare(READ).await?,
            lock: client.prepare(LOCK).await?,
            write: client.prepare(WRITE).await?,
            scan: client.prepare(SCAN).await?,
            client,
            _connection,
        })
    }

    /// Returns whether the attempt was committed.
    async fn attempt(&self, txn: &ReadThenWrite<'_>) -> Result<bool> {
        let ids: Vec<i64> = txn.reads.iter().copied().map(id_of).collect();
        let begin = if txn.locks {
            "BEGIN ISOLATION LEVEL READ COMMITTED"
        } else {
            "BEGIN ISOLATION LEVEL SERIALIZABLE"
        };
        let read = if txn.locks { &self.lock } else { &self.read };
        let (begun, rows) = tokio::join!(biased; self.client.batch_execute(begin), async { self.client.query(read, &[&ids]).await });
        begun?;
        let rows = match rows {
            Err(error) if is_conflict(&error) => {
                self.client.batch_execute("ROLLBACK").await?;
                return Ok(false);
            }
            rows => rows?,
        };

        // Transactions that write in the same order don't deadlock.
        let mut writes = (txn.compute)(&values_of(&ids, &rows)?);
        writes.sort_unstable_by_key(|write| write.row);
        let ids: Vec<i64> = writes.iter().map(|write| id_of(write.row)).collect();
        let values: Vec<i64> = writes.iter().map(|write| write.value).collect();
        let write = async { self.client.execute(&self.write, &[&ids, &values]).await };
        // After an error, `COMMIT` rolls the transaction back.
        let (written, committed) = tokio::join!(biased; write, self.client.batch_execute("COMMIT"));
        match written.and(committed) {
            Ok(()) => Ok(true),
            Err(error) if is_conflict(&error) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }
}

impl PostgresStore {
    pub async fn start(clients: usize) -> Result<Self> {
        let servers = ReplicatedPostgres::start(&[]).await?;
        let create = "CREATE TABLE bench (id bigint PRIMARY KEY, value bigint NOT NULL)";
        servers.primary.sql(create).await?;
        let mut sessions = Vec::new();
        for _ in 0..clients {
            sessions.push(Session::open(&servers.primary.url()).await?);
        }
        Ok(Self { sessions, servers })
    }

    pub fn cpu_time(&self) -> Result<Duration> {
        Ok(self.servers.cpu_times()?.iter().sum())
    }

    pub async fn analyze(&self) -> Result<()> {
        Ok(self.sessions[0]
            .client
            .batch_execute("VACUUM ANALYZE")
            .await?)
    }

    pub async fn transact(&self, client: usize, txn: ReadThenWrite<'_>) -> Result<()> {
        while !self.sessions[client].attempt(&txn).await? {}
        Ok(())
    }

    pub async fn read(&self, client: usize, rows: &[RowId]) -> Result<Vec<i64>> {
        let session = &self.sessions[client];
        let ids: Vec<i64> = rows.iter().copied().map(id_of).collect();
        values_of(&ids, &session.client.query(&session.read, &[&ids]).await?)
    }

    pub async fn scan(&self, client: usize, first: RowId, count: u64) -> Result<Vec<i64>> {
        let session = &self.sessions[client];
        let end = first.table.row(first.number + count);
        let rows = session
            .client
            .query(&session.scan, &[&id_of(first), &id_of(end)])
            .await?;
        Ok(rows.iter().map(|row| row.get(1)).collect())
    }
}
