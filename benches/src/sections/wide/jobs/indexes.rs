//! Building, updating and querying indexes.

use kvorum::Client;
use kvorum::client::{Batch, IndexKind, IndexSpec, field};
use serde_json::json;
use tokio::time::{Duration, sleep};

use super::keys;
use crate::data::key;
use crate::sections::wide::data::{Index, PREFIX, SMALL_BYTES, TEXT, fill, sum, value};
use crate::sections::wide::interfaces::{Action, IN_FLIGHT};
use crate::sections::wide::trial::{Sample, Trial};
use crate::{KEYS, Result};

const LIST_INDEXES: u64 = 150;
const LIST_ROWS: u64 = 5;
/// The pause between the puts of [`put_slowly`].
const PAUSE: Duration = Duration::from_millis(1);

fn spec(name: &str, kind: IndexKind, path: &str) -> IndexSpec {
    IndexSpec::new(name, kind)
        .prefix(PREFIX)
        .on(format!("$.{path}"))
}

/// Returns up to five indexes. The first two are those of the table in PostgreSQL.
fn specs(count: usize) -> impl Iterator<Item = IndexSpec> {
    let specs = [
        spec("number", IndexKind::Value, "number"),
        spec("score", IndexKind::Value, "score"),
        spec("count", IndexKind::Count, "team"),
        spec("sum", IndexKind::Sum, "team").measure("$.score"),
        spec("min", IndexKind::Min, "team").measure("$.score"),
    ];
    specs.into_iter().take(count)
}

pub async fn create(client: &Client, count: usize) -> Result<()> {
    for spec in specs(count) {
        client.indexes().ensure(spec).await?;
    }
    Ok(())
}

/// Waits until the indexes of [`create`] reflect all writes, and checks whether they have rows.
pub async fn wait(client: &Client, count: usize, has_rows: bool) -> Result<()> {
    let now = client.timestamp().await?;
    for IndexSpec { name, .. } in specs(count) {
        if client
            .query(&name)
            .limit(1)
            .at_least(now)
            .page()
            .await?
            .items
            .is_empty()
            == has_rows
        {
            return Err(format!("the index {name} doesn't match the rows").into());
        }
    }
    Ok(())
}

pub async fn build(trial: &Trial, index: Index) -> Result<Sample> {
    fill(&trial.client, trial.items, SMALL_BYTES).await?;
    let sample = trial.run(Action::Build { index }).await?;
    let status = trial.client.indexes().status(index.name).await?;
    let progress = status.ok_or("the index is missing")?.progress;
    Ok(sample.counted(progress.iter().map(|progress| progress.scanned_rows).sum()))
}

async fn fill_and_index(trial: &Trial, index: Index) -> Result<()> {
    fill(&trial.client, trial.items, SMALL_BYTES).await?;
    let kind = if index == TEXT {
        IndexKind::Text
    } else {
        IndexKind::Value
    };
    trial
        .client
        .indexes()
        .ensure(spec(index.name, kind, index.name))
        .await?;
    Ok(())
}

pub async fn query(trial: &Trial, index: Index) -> Result<Sample> {
    fill_and_index(trial, index).await?;
    trial
        .run(Action::Query {
            index,
            count: trial.items,
        })
        .await
}

pub async fn pages(trial: &Trial, index: Index) -> Result<Sample> {
    fill_and_index(trial, index).await?;
    trial.run(Action::Pages { index }).await
}

/// Measures puts until the last one is acknowledged. The indexes may still be behind.
pub async fn put(trial: &Trial, indexes: usize) -> Result<Sample> {
    create(&trial.client, indexes).await?;
    let sample = keys::put(trial, SMALL_BYTES, 2 * IN_FLIGHT).await?;
    wait(&trial.client, indexes, true).await.map(|()| sample)
}

/// Measures single puts to all shards. Each reaches the index alone.
pub async fn put_slowly(trial: &mut Trial) -> Result<Sample> {
    let client = &trial.client;
    create(client, 1).await?;
    let put = async |number: u64| {
        sleep(PAUSE).await;
        client
            .put(key(number * 61 % KEYS), value(number, SMALL_BYTES))
            .await?;
        Ok(1)
    };
    let work = async {
        let puts = sum(trial.items, 1, put).await?;
        wait(client, 1, true).await.map(|()| puts)
    };
    trial.measure(work).await
}

/// Measures one small transaction that many indexes expand at the same time. The items are the elements of its lists.
pub async fn lists(trial: &mut Trial) -> Result<Sample> {
    let client = &trial.client;
    let name = |number: u64| format!("list{number}");
    let create = async |number| {
        Ok(client
            .indexes()
            .ensure(spec(&name(number), IndexKind::Value, "tags[*]"))
            .await
            .map(|_| 0)?)
    };
    sum(LIST_INDEXES, IN_FLIGHT, create).await?;
    let length = trial.items / LIST_ROWS;
    let row = json!({ "tags": Vec::from_iter(0..length) }).to_string();
    let batch = (0..LIST_ROWS).fold(Batch::new(), |batch, number| {
        batch.then_put(key(number), row.clone())
    });
    let work = async {
        let written = client.batch(batch).await?.commit_ts;
        let find_last = async |number| {
            let query = client
                .query(name(number))
                .filter(field("tags").eq(length - 1));
            Ok(query.at_least(written).page().await?.items.len() as u64)
        };
        Ok(sum(LIST_INDEXES, IN_FLIGHT, find_last).await? * length / LIST_INDEXES)
    };
    trial.measure(work).await
}
