//! The calls for activity, indexes, leases and sagas. Each returns the number of keys or objects that it has found.

use std::time::Duration;

use kvorum::client::{
    CancellationToken, Filter, IndexKind, IndexQuery, IndexSpec, LeaseId, SagaStart, field,
};
use kvorum::saga::Definition;
use kvorum::types::KeyRange;
use kvorum::{Client, Result};
use serde_json::json;

use super::{STORED, TABLE, TableRow};

fn numbered(prefix: &str, count: usize) -> Vec<String> {
    (0..count)
        .map(|number| format!("{prefix}{number}"))
        .collect()
}

pub async fn call_for_activity(client: &Client, row: &TableRow<'_>, size: usize) -> Result<usize> {
    let activity = client.activity();
    let all = KeyRange::all();
    Ok(match row.call {
        "client.activity().locks" => {
            let listed = client.transact(async |txn| {
                for number in 0..STORED as u64 {
                    txn.table(TABLE).get_for_update(number).await?;
                }
                activity.locks(all.clone()).await
            });
            listed.await?.value.locks.len()
        }
        "client.activity().cancel" => activity.cancel(&"a".repeat(size)).await?.locks.len(),
        "client.activity().hot_keys" => activity.hot_keys(all, size as u32).await?.writes.len(),
        "client.activity().estimate_size" => activity.estimate_size(all).await?.keys as usize,
        "client.cluster().shards" => client.cluster().shards().all().await?.len(),
        "client.cluster().shard_of" => client
            .cluster()
            .shard_of("k".repeat(size))
            .await
            .map(|_| 1)?,
        _ => panic!("add a test for {row:?}"),
    })
}

fn index(name: &str, kind: IndexKind) -> IndexSpec {
    IndexSpec::new(name, kind).prefix("doc/")
}

/// Stores rows, and indexes of the kinds `value`, `text` and `unique` that are named after their kind. The index `trail`
/// has the rows in commit order.
async fn prepare_indexes(client: &Client) -> Result<()> {
    for key in numbered("doc/", STORED) {
        client.put(&key, json!({"a": key}).to_string()).await?;
    }
    for kind in [IndexKind::Value, IndexKind::Text, IndexKind::Unique] {
        client
            .indexes()
            .ensure(index(kind.name(), kind).on("$.a"))
            .await?;
    }
    let trail = index("trail", IndexKind::Value).on("commit-ts");
    client.indexes().ensure(trail).await.map(drop)
}

pub async fn call_for_indexes(client: &Client, row: &TableRow<'_>, size: usize) -> Result<usize> {
    prepare_indexes(client).await.expect("the indexes");
    let indexes = client.indexes();
    let text = "k".repeat(size);
    let paths = numbered("$.f", size).into_iter();
    let ensure = async |spec| indexes.ensure(spec).await.map(|_| 1);
    let count = async |query: IndexQuery| query.page().await.map(|page| page.items.len());
    match (row.call, row.input) {
        ("client.indexes().ensure", "characters of the name") => {
            ensure(index(&text, IndexKind::Value).on("$.a")).await
        }
        ("client.indexes().ensure", "fields") => {
            ensure(paths.fold(index("fields", IndexKind::Value), IndexSpec::on)).await
        }
        ("client.indexes().ensure", "covering fields") => {
            let spec = index("covering", IndexKind::Value).on("$.a");
            ensure(paths.fold(spec, IndexSpec::covering)).await
        }
        ("client.indexes().list", _) => Ok(indexes.list().all().await?.len()),
        ("client.indexes().status", _) => Ok(indexes.status(&text).await?.iter().count()),
        ("client.indexes().dead_letters", _) => Ok(indexes.dead_letters(&text).all().await?.len()),
        ("client.indexes().cancel_build", _) => indexes.cancel_build(&text).await.map(|_| 1),
        ("client.indexes().delete", _) => indexes.delete(&text).await.map(usize::from),
        ("client.query(name).filter", "conditions") => {
            let filter = Filter::bind(vec!["a != 1"; size].join(" and "), []);
            count(client.query("value").filter(filter)).await
        }
        ("client.query(name).filter", "values in a list") => {
            count(client.query("value").filter(field("a").one_of(0..size))).await
        }
        ("client.query(name).search", _) => {
            count(
                client
                    .query("text")
                    .search(numbered("word", size).join(" ")),
            )
            .await
        }
        ("client.query(name).limit", _) => count(client.query("value").limit(size as u32)).await,
        ("client.query(name).after", _) => count(client.query("trail").after(text)).await,
        ("client.lookup", _) => Ok(client.lookup("unique", &text).await?.iter().count()),
        ("txn.lookup", _) => {
            let found = client.transact(async |txn| txn.lookup("unique", &text).await);
            Ok(found.await?.value.iter().count())
        }
        _ => panic!("add a test for {row:?}"),
    }
}

pub async fn call_for_leases(client: &Client, row: &TableRow<'_>, size: usize) -> Result<usize> {
    let leases = client.leases();
    let id = LeaseId(size as u64);
    match row.call {
        "client.leases().grant" => leases
            .grant(Duration::from_secs(size as u64))
            .await
            .map(|_| 1),
        "client.leases().get" => Ok(leases.get(id).await?.iter().count()),
        "client.leases().keep_alive" => Ok(leases.keep_alive(id).await?.iter().count()),
        "client.leases().hold" => Err(leases.hold(id).await),
        "client.leases().revoke" => Ok(leases.revoke(id).await?.iter().count()),
        "client.put_with_lease" => client.put_with_lease("k", "1", id).await.map(|_| 1),
        "txn.put_with_lease" => {
            let put = client.transact(async |txn| txn.put_with_lease("k", "1", id));
            put.await.map(|_| 1)
        }
        _ => panic!("add a test for {row:?}"),
    }
}

/// Defines a saga whose steps each wait for the signal with their name.
async fn define(client: &Client, name: &str, step_count: usize) -> Result<()> {
    let step = |name: String| json!({"name": name, "signal": name});
    let steps = Vec::from_iter(numbered("step", step_count).into_iter().map(step));
    let json = json!({"name": name, "version": 1, "steps": steps});
    client
        .sagas()
        .define(&Definition::from_json(&json.to_string())?)
        .await
}

pub async fn call_for_sagas(client: &Client, row: &TableRow<'_>, size: usize) -> Result<usize> {
    let sagas = client.sagas();
    let start = |id: &str| SagaStart::new("waiting", id);
    define(client, "waiting", 1).await.expect("a definition");
    sagas.start(start(&"e".repeat(200))).await.expect("a saga");
    sagas
        .cancel(&"e".repeat(200), "")
        .await
        .expect("an ended saga");

    let text = "k".repeat(size);
    let ended = "e".repeat(size);
    let unused = format!("{} {size}", row.input);
    match (row.call, row.input) {
        ("client.sagas().define", "characters of the name") => define(client, &text, 1).await?,
        ("client.sagas().define", "steps") => define(client, &format!("steps{size}"), size).await?,
        ("client.sagas().start", "bytes of the id") => sagas.start(start(&text)).await.map(drop)?,
        ("client.sagas().start", "bytes of the input") => {
            sagas.start(start(&unused).input(text)).await?;
        }
        ("client.sagas().start", "attributes") => {
            let add = |start: SagaStart, name| start.attribute(name, "1");
            sagas
                .start(numbered("a", size).into_iter().fold(start(&unused), add))
                .await?;
        }
        ("txn.start_saga", _) => {
            client
                .transact(async |txn| txn.start_saga(start(&"t".repeat(size))))
                .await?;
        }
        ("client.sagas().get", _) => sagas.get(&ended).await.map(drop)?,
        ("client.sagas().wait", _) => sagas.wait(&ended).await.map(drop)?,
        ("client.sagas().cancel", _) => sagas.cancel(&ended, "").await.map(drop)?,
        ("client.sagas().signal", _) => {
            sagas.start(start(&unused)).await.expect("a saga");
            sagas.signal(&unused, "step0", text).await?;
        }
        ("client.sagas().worker", _) => {
            let stop = CancellationToken::new();
            stop.cancel();
            sagas.worker(text).run(stop).await?;
        }
        _ => panic!("add a test for {row:?}"),
    }
    Ok(1)
}
