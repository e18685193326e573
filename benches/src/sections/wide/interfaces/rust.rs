//! Executes actions with the Rust client.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::FutureExt;
use kvorum::Client;
use kvorum::client::{
    ChangeEvent, ChangeStream, Filter, IndexKind, IndexQuery, IndexSpec, LeaseId, SagaStart,
    SagaStatus, ScanOptions, Since, SubscribeOptions, Timestamp, Txn,
};
use kvorum::types::key_after;

use super::{Action, FirstChange, IN_FLIGHT, LEASE_TTL_S, PAGE_ITEMS, SAGA, unsupported};
use crate::Result;
use crate::data::key;
use crate::sections::wide::data::{END, Index, PREFIX, SMALL_BYTES, TEXT, sum, value};

pub async fn execute(client: &Client, action: Action) -> Result<u64> {
    match action {
        Action::Put {
            count,
            value_bytes,
            in_flight,
        } => {
            sum(count, in_flight, async |number| {
                client.put(key(number), value(number, value_bytes)).await?;
                Ok(1)
            })
            .await
        }
        Action::Get { count, keys, at } => {
            sum(count, IN_FLIGHT, async |number| {
                let record = match at {
                    Some(at) => client.get_at(key(number % keys), Timestamp(at)).await?,
                    None => client.get(key(number % keys)).await?,
                };
                Ok(record.is_some().into())
            })
            .await
        }
        Action::Scan { passes, keys, at } => {
            sum(passes, 1, async |_| scan(client, keys, at).await).await
        }
        Action::ScanInPages => scan_in_pages(client).await,
        Action::Transact { count, keys } => {
            sum(count, IN_FLIGHT, async |nth| {
                rewrite(client, nth * keys, keys).await
            })
            .await
        }
        Action::Increment { count } => {
            let increment = |txn: Txn| async move {
                let old = txn.get_for_update(key(0)).await?;
                txn.put(
                    key(0),
                    (old.map_or(Ok(0), |old| old.counter())? + 1).to_string(),
                )
            };
            sum(count, IN_FLIGHT, async |_| {
                Ok(client.transact(increment).await.map(|_| 1)?)
            })
            .await
        }
        Action::Changes { since, count } => {
            let options =
                SubscribeOptions::prefix(PREFIX).since(Since::Timestamp(Timestamp(since)));
            receive(client.subscribe(options)?, count).await
        }
        Action::Build { index } => {
            let kind = if index == TEXT {
                IndexKind::Text
            } else {
                IndexKind::Value
            };
            let spec = IndexSpec::new(index.name, kind)
                .prefix(PREFIX)
                .on(index.path());
            Ok(client.indexes().ensure(spec).await.map(|_| 0)?)
        }
        Action::Query { index, count } => {
            sum(count, IN_FLIGHT, async |number| {
                Ok(query(client, index, Some(number)).page().await?.items.len() as u64)
            })
            .await
        }
        Action::Pages { index } => {
            let mut page = query(client, index, None).page().await?;
            let mut hits = page.items.len();
            while let Some(token) = page.next {
                page = query(client, index, None).page_token(token).page().await?;
                hits += page.items.len();
            }
            Ok(hits as u64)
        }
        Action::DeleteRange => Ok(client.delete_prefix(PREFIX).await.map(|_| 0)?),
        Action::Lease { count } => {
            sum(count, IN_FLIGHT, async |number| {
                let lease = client
                    .leases()
                    .grant(Duration::from_secs(LEASE_TTL_S))
                    .await?;
                client
                    .put_with_lease(key(number), "leased", lease.id)
                    .await?;
                Ok(1)
            })
            .await
        }
        Action::Revoke { lease } => Ok(client.leases().revoke(LeaseId(lease)).await.map(|_| 0)?),
        Action::Take { workers, job_ms } => {
            sum(workers as u64, workers, async |_| {
                take(client, job_ms).await
            })
            .await
        }
        Action::Sagas { count } => {
            sum(count, IN_FLIGHT, async |number| {
                let id = number.to_string();
                client.sagas().start(SagaStart::new(SAGA, &id)).await?;
                Ok((client.sagas().wait(&id).await?.status == SagaStatus::Completed).into())
            })
            .await
        }
        Action::Workflows { .. } | Action::WorkflowTimers { .. } | Action::Activities { .. } => {
            unsupported(action)
        }
    }
}

async fn scan(client: &Client, keys: u64, at: Option<u64>) -> Result<u64> {
    let mut options = ScanOptions::range(PREFIX, key(keys));
    options.at = at.map(Timestamp);
    let mut scan = client.scan(options);
    let mut rows = 0;
    while scan.next().await.transpose()?.is_some() {
        rows += 1;
    }
    Ok(rows)
}

async fn scan_in_pages(client: &Client) -> Result<u64> {
    let (mut start, mut rows) = (bytes::Bytes::from(PREFIX), 0);
    loop {
        let options = ScanOptions::range(&start, END).limit_rows(PAGE_ITEMS.into());
        let page = client.scan(options).collect_rows().await?;
        let Some(last) = page.last() else {
            return Ok(rows);
        };
        start = key_after(&last.key);
        rows += page.len() as u64;
    }
}

async fn rewrite(client: &Client, first: u64, keys: u64) -> Result<u64> {
    let body = |txn: Txn| async move {
        let records = txn.get_many((first..first + keys).map(key)).await?;
        for number in first..first + keys {
            txn.put(key(number), value(number + 1, SMALL_BYTES))?;
        }
        Ok(records.iter().flatten().count() as u64)
    };
    Ok(client.transact(body).await?.value)
}

async fn receive(mut stream: ChangeStream, count: u64) -> Result<u64> {
    let mut received = 0;
    while received < count {
        if let ChangeEvent::Changes(transaction) = stream.recv().await?.event {
            received += transaction.changes.len() as u64;
        }
    }
    Ok(received)
}

pub fn subscribe(
    client: &Client,
    prefixes: &[Vec<String>],
    since: u64,
) -> Result<Vec<FirstChange>> {
    let open = |prefixes: &Vec<String>| {
        let ranges = prefixes
            .iter()
            .map(|prefix| kvorum::types::KeyRange::prefix(prefix.clone()));
        let options =
            SubscribeOptions::ranges(ranges.collect()).since(Since::Timestamp(Timestamp(since)));
        let stream = client.subscribe(options)?;
        Ok(async move { receive(stream, 1).await.map(drop) }.boxed())
    };
    prefixes.iter().map(open).collect()
}

fn query(client: &Client, index: Index, number: Option<u64>) -> IndexQuery {
    let query = client.query(index.name).limit(PAGE_ITEMS);
    let (filter, search) = index.query(number);
    if index == TEXT {
        query.search(search)
    } else {
        query.filter(Filter::bind(filter, []))
    }
}

/// Takes jobs until none is free. Returns how many it has started, including those of failed attempts.
async fn take(client: &Client, job_ms: u64) -> Result<u64> {
    let started = &AtomicU64::new(0);
    let take_one = |txn: Txn| async move {
        let options = ScanOptions::prefix(PREFIX).limit_rows(1);
        let Some(job) = txn.scan_skip_locked(options).await?.pop() else {
            return Ok(false);
        };
        started.fetch_add(1, Ordering::Relaxed);
        if job_ms > 0 {
            tokio::time::sleep(Duration::from_millis(job_ms)).await;
        }
        txn.delete(job.key).map(|()| true)
    };
    while client.transact(take_one).await?.value {}
    Ok(started.load(Ordering::Relaxed))
}
