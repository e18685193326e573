//! The statements in a replicated PostgreSQL with which bulk work is compared.

use std::io::{BufWriter, Write};
use std::time::Duration;

use kvorum_launcher::Postgres;
use tempfile::NamedTempFile;
use tokio::time::Instant;

use super::data::{END, PREFIX, SMALL_BYTES, value};
use crate::Result;
use crate::data::key;
use crate::replicated_postgres::ReplicatedPostgres;

/// The table has the same two indexes as kvorum.
const SCHEMA: &str = "CREATE TABLE kv (key text PRIMARY KEY, value jsonb NOT NULL);
    CREATE INDEX ON kv (((value -> 'number')::bigint));
    CREATE INDEX ON kv (((value -> 'score')::bigint))";

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Statement {
    Copy,
    Delete,
}

/// Returns why PostgreSQL can't be measured.
pub async fn obstacle() -> Option<String> {
    Postgres::start().await.err().map(|error| error.to_string())
}

/// Returns the time of a statement for this number of rows, from the start of `psql` to its exit.
pub async fn time(statement: Statement, rows: u64) -> Result<Duration> {
    let file = NamedTempFile::new()?;
    let mut out = BufWriter::new(file.as_file());
    for number in 0..rows {
        out.write_all(
            &[
                key(number).as_bytes(),
                b"\t",
                &value(number, SMALL_BYTES),
                b"\n",
            ]
            .concat(),
        )?;
    }
    out.flush()?;

    let servers = ReplicatedPostgres::start(&["shared_buffers = '256MB'"]).await?;
    let postgres = &servers.primary;
    postgres.sql(SCHEMA).await?;
    let copy = format!("\\copy kv FROM '{}'", file.path().display());
    let copy_time = timed(postgres, &copy, "kv", rows).await?;
    if statement == Statement::Copy {
        return Ok(copy_time);
    }
    postgres.sql("VACUUM ANALYZE kv").await?;
    let delete = format!("DELETE FROM kv WHERE key >= '{PREFIX}' AND key < '{END}'");
    timed(postgres, &delete, "kv", 0).await
}

/// Returns the time of a command, after which the table must have this number of rows.
pub async fn timed(postgres: &Postgres, command: &str, table: &str, rows: u64) -> Result<Duration> {
    let began = Instant::now();
    postgres.sql(command).await?;
    let time = began.elapsed();
    let found = postgres
        .sql(&format!("SELECT count(*) FROM {table}"))
        .await?;
    if found != rows.to_string() {
        return Err(format!("PostgreSQL has {found} rows instead of {rows}").into());
    }
    Ok(time)
}
