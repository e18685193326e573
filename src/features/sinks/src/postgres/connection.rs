//! A connection to PostgreSQL: its statements, its transactions, and the sink's lock.
//!
//! A pooler such as PgBouncer may give each transaction to another server process. So nothing here outlives a transaction:
//! statements have no names, and settings and locks are local.

use std::pin::Pin;

use futures::TryStreamExt;
use kvorum_client::sink::SinkInfo;
use kvorum_types::{Error, Result, error_chain};
use tokio_postgres::error::SqlState;
use tokio_postgres::types::{FromSqlOwned, ToSql, Type};
use tokio_postgres::{Client, Row, RowStream};
use tokio_util::task::AbortOnDropHandle;
use xxhash_rust::xxh3::xxh3_64;

use super::failure::{RowRefusal, convert, refusal, report, within};
use crate::tuning::{POSTGRES_REQUEST_TIMEOUT, POSTGRES_TABLE_TIMEOUT};

/// Makes a transaction independent of the defaults of the server and the role. The sink has its own timeouts.
/// `transaction_timeout` exists from PostgreSQL 17 on.
const SETTINGS: &str = "
    SET LOCAL statement_timeout = 0;
    SET LOCAL TimeZone = 'UTC';
    SET LOCAL DateStyle = 'ISO, YMD';
    SELECT set_config('transaction_timeout', '0', true) WHERE current_setting('transaction_timeout', true) IS NOT NULL";
/// The key of an advisory lock consists of two numbers. This is the first one, and the second one identifies the sink.
pub const LOCK_CLASS: i32 = i32::from_be_bytes(*b"kvrm");

/// A parameter of a statement. Its type is sent with it, so that the statement needn't be prepared first.
pub trait Parameter: ToSql + Sync {
    fn sql_type(&self) -> Type;
}

macro_rules! parameter_types {
    ($($sql:ident: $($rust:ty),+;)+) => {
        $($(impl Parameter for $rust {
            fn sql_type(&self) -> Type {
                Type::$sql
            }
        })+)+
    };
}

parameter_types! {
    TEXT: &str, String, Option<String>;
    TEXT_ARRAY: &[String], Vec<&str>, Vec<String>;
    BYTEA: Vec<u8>;
    BYTEA_ARRAY: Vec<&[u8]>, Vec<Option<&[u8]>>, Vec<Option<Vec<u8>>>;
    INT8: Option<i64>;
    INT8_ARRAY: Vec<i64>;
}

fn with_types<'p>(parameters: &[&'p dyn Parameter]) -> Vec<(&'p (dyn ToSql + Sync), Type)> {
    parameters
        .iter()
        .map(|&parameter| (parameter as &(dyn ToSql + Sync), parameter.sql_type()))
        .collect()
}

/// A connection of one sink. Dropping it closes the socket, even during a request.
pub struct Connection {
    client: Client,
    /// The second half of the key of the sink's advisory lock: 31 bits, and not 0.
    lock: u64,
    /// The encoding of the database, such as `UTF8`.
    pub encoding: String,
    pub is_read_only: bool,
    pub is_standby: bool,
    _task: AbortOnDropHandle<()>,
}

impl Connection {
    /// Runs the socket of a client in the background, and asks the server about itself.
    pub async fn start(
        client: Client,
        socket: impl Future<Output = Result<(), tokio_postgres::Error>> + Send + 'static,
        sink: &SinkInfo,
    ) -> Result<Self> {
        let task = AbortOnDropHandle::new(tokio::spawn(async move {
            if let Err(error) = socket.await {
                tracing::warn!(
                    error = error
                        .as_db_error()
                        .map_or_else(|| error_chain::describe(&error), report),
                    "the connection to PostgreSQL has ended"
                );
            }
        }));
        let query = "SELECT concat(current_schema()), current_setting('server_encoding'),
                            current_setting('transaction_read_only')::boolean, pg_is_in_recovery()";
        let row = within(POSTGRES_REQUEST_TIMEOUT, client.query_typed_one(query, &[])).await?;
        // Advisory locks belong to the database, and each of its schemas can have a sink with this name.
        let name = format!("{}.{}", get::<String>(&row, 0)?, sink.name);
        Ok(Self {
            client,
            lock: (xxh3_64(name.as_bytes()) >> 33).max(1),
            encoding: get(&row, 1)?,
            is_read_only: get(&row, 2)?,
            is_standby: get(&row, 3)?,
            _task: task,
        })
    }

    pub async fn run(&self, statements: &str) -> Result<()> {
        within(
            POSTGRES_REQUEST_TIMEOUT,
            self.client.batch_execute(statements),
        )
        .await
    }

    pub async fn query(&self, statement: &str, parameters: &[&dyn Parameter]) -> Result<Vec<Row>> {
        let parameters = with_types(parameters);
        within(
            POSTGRES_REQUEST_TIMEOUT,
            self.client.query_typed(statement, &parameters),
        )
        .await
    }

    /// Runs a statement, and returns the number of rows that it has changed.
    pub async fn execute(&self, statement: &str, parameters: &[&dyn Parameter]) -> Result<u64> {
        let parameters = with_types(parameters);
        within(
            POSTGRES_REQUEST_TIMEOUT,
            self.client.execute_typed(statement, &parameters),
        )
        .await
    }

    /// Runs a statement in a savepoint, so that the transaction survives if PostgreSQL refuses the data.
    pub async fn attempt(
        &self,
        statement: &str,
        parameters: &[&dyn Parameter],
    ) -> Result<Result<Vec<Row>, RowRefusal>> {
        self.run("SAVEPOINT attempt").await?;
        let parameters = with_types(parameters);
        let attempt = async {
            match self.client.query_typed(statement, &parameters).await {
                Ok(rows) => Ok(Ok(rows)),
                Err(error) => refusal(&error).map(Err).ok_or(error),
            }
        };
        let outcome = within(POSTGRES_REQUEST_TIMEOUT, attempt).await?;
        let end = match outcome {
            Ok(_) => "RELEASE attempt",
            Err(_) => "ROLLBACK TO attempt; RELEASE attempt",
        };
        self.run(end).await?;
        Ok(outcome)
    }

    /// Runs statements that change a whole table. It is a permanent error if they take too long or are cancelled, because
    /// each retry would lock the table again, and fail in the same way.
    pub async fn change_table(&self, statements: &str) -> Result<()> {
        let request = self.client.batch_execute(statements);
        let problem = match tokio::time::timeout(POSTGRES_TABLE_TIMEOUT, request).await {
            Ok(Err(error)) if error.code() == Some(&SqlState::QUERY_CANCELED) => {
                convert(&error).message
            }
            Ok(result) => return result.map_err(|error| convert(&error)),
            Err(_) => format!("PostgreSQL has not finished within {POSTGRES_TABLE_TIMEOUT:?}"),
        };
        Err(Error::invalid(format!(
            "{problem}. The table is unchanged. To try again, start the sink again"
        )))
    }

    /// Starts a query that reads whole tables.
    pub async fn scan(&self, query: &str) -> Result<Scan> {
        let no_parameters: [(i32, Type); 0] = [];
        let rows = within(
            POSTGRES_TABLE_TIMEOUT,
            self.client.query_typed_raw(query, no_parameters),
        )
        .await?;
        Ok(Scan(Box::pin(rows)))
    }

    /// Runs a query that may read a whole table, and returns one row with one column.
    pub async fn aggregate<T: FromSqlOwned>(&self, query: &str) -> Result<T> {
        let row = within(
            POSTGRES_TABLE_TIMEOUT,
            self.client.query_typed_one(query, &[]),
        )
        .await?;
        get(&row, 0)
    }

    /// Runs a query that returns one row with one column.
    pub async fn value<T: FromSqlOwned>(
        &self,
        query: &str,
        parameters: &[&dyn Parameter],
    ) -> Result<T> {
        let rows = self.query(query, parameters).await?;
        let Some(row) = rows.first() else {
            return Err(Error::corrupt(format!(
                "PostgreSQL returned no row for: {query}"
            )));
        };
        get(row, 0)
    }

    /// Returns whether a table with this quoted name exists.
    pub async fn has_table(&self, table: &str) -> Result<bool> {
        self.value("SELECT to_regclass($1) IS NOT NULL", &[&table])
            .await
    }

    /// Begins a transaction that holds the sink's lock.
    pub async fn begin(&self) -> Result<()> {
        let statements = format!(
            "BEGIN ISOLATION LEVEL READ COMMITTED;
             {SETTINGS};
             SET LOCAL lock_timeout = '10s';
             SET LOCAL idle_in_transaction_session_timeout = '120s';
             SET LOCAL client_min_messages = warning;
             SET LOCAL jit = off;
             SET CONSTRAINTS ALL DEFERRED;
             SELECT pg_advisory_xact_lock({LOCK_CLASS}, {})",
            self.lock
        );
        self.run(&statements).await
    }

    /// Begins a transaction that reads one snapshot. It may be idle for long, while the source is being read.
    pub async fn begin_reading(&self) -> Result<()> {
        let statements = format!(
            "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY;
             {SETTINGS};
             SET LOCAL idle_in_transaction_session_timeout = '{}s'",
            POSTGRES_TABLE_TIMEOUT.as_secs()
        );
        self.run(&statements).await
    }

    /// Ends the sessions that hold or await the sink's lock. Their process may have been paused in a transaction.
    pub async fn terminate_other_writers(&self) -> Result<()> {
        let statement = format!(
            "SELECT pg_terminate_backend(pid) FROM pg_locks JOIN pg_stat_activity USING (pid)
             WHERE locktype = 'advisory' AND classid = {LOCK_CLASS} AND objid = {} AND objsubid = 2
               AND datname = current_database() AND usename = session_user",
            self.lock
        );
        self.run(&statement).await
    }
}

/// The rows of a query, as they arrive.
pub struct Scan(Pin<Box<RowStream>>);

impl Scan {
    pub async fn next_row(&mut self) -> Result<Option<Row>> {
        within(POSTGRES_TABLE_TIMEOUT, self.0.try_next()).await
    }
}

pub fn get<T: FromSqlOwned>(row: &Row, column: usize) -> Result<T> {
    row.try_get(column).map_err(|error| {
        Error::invalid(format!(
            "a table of the sink has an unexpected column: {}",
            error_chain::describe(&error)
        ))
    })
}
