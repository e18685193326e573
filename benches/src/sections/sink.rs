//! Compares the first snapshot of a PostgreSQL sink with `psql`'s `\copy` of the same rows into an equal table.

use bytes::Bytes;
use kvorum_launcher::Postgres;
use rand::RngExt;
use rand::distr::{Alphanumeric, SampleString};
use rand::rngs::SmallRng;
use serde_json::json;
use tokio::time::Instant;

use crate::Result;
use crate::loads::import;
use crate::metrics::SINK_RATIO;
use crate::options::{BenchOptions, BenchSection};
use crate::report::Results;
use crate::servers::{ServerSetup, Servers};

pub async fn run(options: &BenchOptions, results: &mut Results) -> Result<()> {
    if !options.selects(BenchSection::Sink, SINK_RATIO) {
        return Ok(());
    }
    let rows = if options.quick { 50_000 } else { 1_000_000 };
    let servers = Servers::kvorum(&options.kvorum, ServerSetup::new(1, options.shards)).await?;
    import::measure(
        &servers,
        import::write_file(rows, order)?.path(),
        "order/",
        rows,
    )
    .await?;
    for round in 1..=options.rounds() {
        eprintln!("round {round} of {}: sink", options.rounds());
        let [sink, copy] = load_seconds(&servers, rows)
            .await?
            .map(|seconds| rows as f64 / seconds);
        results.add_metric("snapshot of a PostgreSQL sink, rows/s", sink);
        results.add_metric("psql's copy, rows/s", copy);
        results.add_metric(SINK_RATIO, sink / copy);
    }
    Ok(())
}

/// Returns an object of about 250 bytes.
fn order(number: u64, random: &mut SmallRng) -> Bytes {
    let customer = random.random_range(0..100_000_u32);
    let cents = random.random_range(1..100_000_u32);
    let note = Alphanumeric.sample_string(random, 180);
    json!({ "number": number, "customer": customer, "cents": cents, "paid": true, "note": note })
        .to_string()
        .into()
}

/// Returns the times of the sink and of `psql`, each from the start of the process to its exit.
async fn load_seconds(servers: &Servers, rows: u64) -> Result<[f64; 2]> {
    let postgres = Postgres::start().await?;
    let file = tempfile::NamedTempFile::new()?;
    let began = Instant::now();
    servers
        .command(&[
            "sink",
            "run",
            "orders",
            "--once",
            "--prefix",
            "order/",
            "--to",
            &postgres.url(),
        ])
        .await?;
    let sink = began.elapsed();
    servers.command(&["consumer", "drop", "orders"]).await?;

    let path = file.path().display();
    postgres
        .sql(&format!(
            "\\copy (SELECT * FROM orders ORDER BY key) TO '{path}'"
        ))
        .await?;
    file.as_file().sync_all()?;
    postgres
        .sql("CREATE TABLE copied (LIKE orders INCLUDING ALL); DROP TABLE orders")
        .await?;
    postgres.sql("CHECKPOINT").await?;
    let began = Instant::now();
    postgres
        .sql(&format!("\\copy copied FROM '{path}'"))
        .await?;
    let copy = began.elapsed();

    let copied: u64 = postgres.sql("SELECT count(*) FROM copied").await?.parse()?;
    if copied != rows {
        return Err(format!("the sink has copied {copied} of {rows} rows").into());
    }
    Ok([sink.as_secs_f64(), copy.as_secs_f64()])
}
