//! Shows the basic calls of the client on a running cluster:
//!
//! ```text
//! kvorum serve &
//! cargo run --package kvorum-examples --example quickstart -- 127.0.0.1:7400
//! ```
//!
//! The endpoints are the arguments, or the comma-separated value of `KVORUM_ENDPOINTS`.

use kvorum::Client;
use kvorum::client::{Batch, CasResult, Expect, ScanOptions};

#[tokio::main]
async fn main() -> kvorum::Result<()> {
    let endpoints: Vec<String> = std::env::args().skip(1).collect();
    let client = if endpoints.is_empty() {
        Client::from_env().await?
    } else {
        Client::connect(endpoints).await?
    };
    println!("connected to cluster {}", client.cluster().id()?);

    // A put returns its commit timestamp. A get sees every write that was acknowledged before the get began.
    let written = client.put("quickstart/colour", "blue").await?;
    let record = client
        .get("quickstart/colour")
        .await?
        .ok_or_else(|| gone("quickstart/colour"))?;
    println!("put and got {:?}, version {}", record.value, record.version);

    // Compare-and-swap with the version that was read: only one of several concurrent clients succeeds.
    match client
        .compare_and_swap(
            "quickstart/colour",
            Expect::Version(record.version),
            Some("red".into()),
        )
        .await?
    {
        CasResult::Written(now) => println!("swapped to red, version {}", now.version),
        other => println!("another client was faster: {other:?}"),
    }

    // Earlier versions can be read for an hour by default.
    let before = client
        .get_at("quickstart/colour", written.commit_ts)
        .await?;
    println!(
        "at {} it was {:?}",
        written.commit_ts,
        before.map(|record| record.value)
    );

    // A counter. If the connection breaks, the client retries, and the addition still takes effect only once.
    client.delete("quickstart/visits").await?;
    for _ in 0..3 {
        client.add("quickstart/visits", 1).await?;
    }
    println!(
        "visits: {}",
        client.add("quickstart/visits", 0).await?.value
    );

    // A conditional batch. It is atomic, and all of its keys must be in the same shard.
    let batch = Batch::new()
        .when("quickstart/visits", Expect::Value("3".into()))
        .then_put("quickstart/award", "third visit")
        .then_add("quickstart/visits", 1)
        .otherwise_get("quickstart/visits");
    let outcome = client.batch(batch).await?;
    println!(
        "batch: conditions met {}, results {:?}",
        outcome.succeeded, outcome.results
    );

    // A scan returns all rows as of one timestamp. It is a stream, so it needs little memory.
    let mut scan = client.scan(ScanOptions::prefix("quickstart/"));
    while let Some(row) = scan.next().await {
        let row = row?;
        println!("  {:?} = {:?}", row.key, row.record.value);
    }
    Ok(())
}

fn gone(key: &str) -> kvorum::Error {
    kvorum::Error::new(
        kvorum::ErrorKind::Conflict,
        format!("{key} was deleted by another program: run this example again"),
    )
}
