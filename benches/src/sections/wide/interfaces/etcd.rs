//! Executes actions through etcd's API.

use etcd_client::{
    Client, Compare, CompareOp, DeleteOptions, GetOptions, PutOptions, Txn, TxnOp, WatchOptions,
    WatchStream,
};
use futures::FutureExt;

use super::{Action, FirstChange, IN_FLIGHT, LEASE_TTL_S, PAGE_ITEMS, unsupported};
use crate::Result;
use crate::data::key;
use crate::sections::wide::data::{END, PREFIX, SMALL_BYTES, sum, value};
use crate::sections::wide::trial::Trial;

const STREAMS_PER_CONNECTION: usize = 100;

pub async fn connect(trial: &Trial) -> Result<Client> {
    Ok(Client::connect([&trial.servers.etcd_endpoints[0]], None).await?)
}

pub async fn revision(client: &Client) -> Result<u64> {
    let reply = client.kv_client().get(PREFIX, None).await?;
    Ok(reply
        .header()
        .ok_or("a reply has no header")?
        .revision()
        .try_into()?)
}

pub async fn execute(client: &Client, action: Action) -> Result<u64> {
    let kv = || client.kv_client().max_decoding_message_size(usize::MAX);
    let read_at = |at: Option<u64>| GetOptions::new().with_revision(at.unwrap_or(0).cast_signed());
    match action {
        Action::Put {
            count,
            value_bytes,
            in_flight,
        } => {
            sum(count, in_flight, async |number| {
                kv().put(key(number), value(number, value_bytes), None)
                    .await?;
                Ok(1)
            })
            .await
        }
        Action::Get { count, keys, at } => {
            sum(count, IN_FLIGHT, async |number| {
                Ok(kv()
                    .get(key(number % keys), Some(read_at(at)))
                    .await?
                    .kvs()
                    .len() as u64)
            })
            .await
        }
        Action::Scan { passes, keys, at } => {
            sum(passes, 1, async |_| {
                Ok(kv()
                    .get(PREFIX, Some(read_at(at).with_range(key(keys))))
                    .await?
                    .kvs()
                    .len() as u64)
            })
            .await
        }
        Action::ScanInPages => {
            let (mut start, mut rows) = (Vec::from(PREFIX), 0);
            loop {
                let options = GetOptions::new()
                    .with_range(END)
                    .with_limit(PAGE_ITEMS.into());
                let page = kv().get(start, Some(options)).await?;
                let Some(last) = page.kvs().last() else {
                    return Ok(rows);
                };
                start = [last.key(), b"\0"].concat();
                rows += page.kvs().len() as u64;
            }
        }
        Action::Transact { count, keys } => {
            sum(count, IN_FLIGHT, async |nth| {
                rewrite(client, nth * keys, keys).await
            })
            .await
        }
        Action::Changes { since, count } => {
            receive(watch(client, PREFIX, since).await?, count).await
        }
        Action::DeleteRange => {
            kv().delete(PREFIX, Some(DeleteOptions::new().with_prefix()))
                .await?;
            Ok(0)
        }
        Action::Lease { count } => {
            sum(count, IN_FLIGHT, async |number| {
                let lease = client
                    .lease_client()
                    .grant(LEASE_TTL_S.cast_signed(), None)
                    .await?;
                kv().put(
                    key(number),
                    "leased",
                    Some(PutOptions::new().with_lease(lease.id())),
                )
                .await?;
                Ok(1)
            })
            .await
        }
        Action::Revoke { lease } => {
            client.lease_client().revoke(lease.cast_signed()).await?;
            Ok(0)
        }
        _ => unsupported(action),
    }
}

async fn rewrite(client: &Client, first: u64, keys: u64) -> Result<u64> {
    let mut kv = client.kv_client();
    let read = kv
        .get(
            key(first),
            Some(GetOptions::new().with_range(key(first + keys))),
        )
        .await?;
    let unchanged = read
        .kvs()
        .iter()
        .map(|row| Compare::mod_revision(row.key(), CompareOp::Equal, row.mod_revision()));
    let puts = (first..first + keys)
        .map(|number| TxnOp::put(key(number), value(number + 1, SMALL_BYTES), None));
    let reply = kv
        .txn(
            Txn::new()
                .when(Vec::from_iter(unchanged))
                .and_then(Vec::from_iter(puts)),
        )
        .await?;
    Ok(if reply.succeeded() {
        read.kvs().len() as u64
    } else {
        0
    })
}

async fn watch(client: &Client, prefix: &str, since: u64) -> Result<WatchStream> {
    let options = WatchOptions::new()
        .with_prefix()
        .with_start_revision(since.cast_signed() + 1);
    let mut watches = client.watch_client().max_decoding_message_size(usize::MAX);
    Ok(watches.watch(prefix, Some(options)).await?)
}

async fn receive(mut stream: WatchStream, count: u64) -> Result<u64> {
    let mut received = 0;
    while received < count {
        let reply = stream.message().await?.ok_or("a watch has ended")?;
        if reply.canceled() {
            return Err(format!("a watch was cancelled: {}", reply.cancel_reason()).into());
        }
        received += reply.events().len() as u64;
    }
    Ok(received)
}

/// Opens a watch for each prefix, because a watch has only one range.
pub async fn subscribe(
    trial: &Trial,
    prefixes: &[Vec<String>],
    since: u64,
) -> Result<Vec<FirstChange>> {
    let mut subscriptions = Vec::new();
    for group in prefixes.concat().chunks(STREAMS_PER_CONNECTION) {
        let client = connect(trial).await?;
        for prefix in group {
            let stream = watch(&client, prefix, since).await?;
            subscriptions.push(async move { receive(stream, 1).await.map(drop) }.boxed());
        }
    }
    Ok(subscriptions)
}
