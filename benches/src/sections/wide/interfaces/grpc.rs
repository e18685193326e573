//! Executes actions with generated gRPC stubs, and without the sessions that kvorum's own client uses.

use bytes::Bytes;
use futures::FutureExt;
use kvorum_protocol::v1::changelog_client::ChangelogClient;
use kvorum_protocol::v1::index_client::IndexClient;
use kvorum_protocol::v1::kv_client::KvClient;
use kvorum_protocol::v1::leases_client::LeasesClient;
use kvorum_protocol::v1::saga_client::SagaClient;
use kvorum_protocol::v1::{self, change_event, subscribe_request};
use tonic::Streaming;
use tonic::transport::Channel;

use super::{Action, FirstChange, IN_FLIGHT, LEASE_TTL_S, PAGE_ITEMS, SAGA, unsupported};
use crate::Result;
use crate::data::key;
use crate::sections::wide::data::{Index, PREFIX, SMALL_BYTES, sum, value};
use crate::sections::wide::trial::{DEADLINE_S, Trial};
use crate::servers::wait_for;

const STREAMS_PER_CONNECTION: usize = 100;

/// Returns a message with these fields, and with the defaults for all others.
macro_rules! message {
    ($name:ident { $($fields:tt)* }) => {
        v1::$name { $($fields)*, ..Default::default() }
    };
}

pub async fn connect(trial: &Trial) -> Result<Channel> {
    let address = format!("http://{}", trial.servers.endpoints[0]);
    Ok(Channel::from_shared(address)?.connect().await?)
}

/// Returns the header for a request that can take longer than the default deadline.
fn long_deadline() -> Option<v1::Header> {
    Some(message!(Header {
        deadline_ms: 1000 * DEADLINE_S as u32
    }))
}

pub async fn execute(channel: &Channel, action: Action) -> Result<u64> {
    let kv = || KvClient::new(channel.clone());
    let leases = || LeasesClient::new(channel.clone());
    match action {
        Action::Put {
            count,
            value_bytes,
            in_flight,
        } => {
            sum(count, in_flight, async |number| {
                kv().put(message!(PutRequest {
                    key: key(number).into(),
                    value: value(number, value_bytes)
                }))
                .await?;
                Ok(1)
            })
            .await
        }
        Action::Get { count, keys, at } => {
            sum(count, IN_FLIGHT, async |number| {
                let request = message!(GetRequest {
                    key: key(number % keys).into(),
                    at_ts: at.unwrap_or(0)
                });
                Ok(kv()
                    .get(request)
                    .await?
                    .into_inner()
                    .record
                    .is_some()
                    .into())
            })
            .await
        }
        Action::Scan { passes, keys, at } => {
            sum(passes, 1, async |_| {
                let request = message!(ScanRequest {
                    header: long_deadline(),
                    start: PREFIX.into(),
                    end: Some(key(keys).into()),
                    at_ts: at.unwrap_or(0)
                });
                let mut replies = kv().scan(request).await?.into_inner();
                let mut rows = 0;
                while let Some(reply) = replies.message().await? {
                    rows += reply.rows.len() as u64;
                }
                Ok(rows)
            })
            .await
        }
        Action::Transact { count, keys } => {
            sum(count, IN_FLIGHT, async |nth| {
                rewrite(kv(), nth * keys, keys).await
            })
            .await
        }
        Action::Changes { since, count } => {
            receive(open(channel, &[PREFIX.to_owned()], since).await?, count).await
        }
        Action::Build { index } => build(IndexClient::new(channel.clone()), index)
            .await
            .map(|()| 0),
        Action::Query { index, count } => {
            sum(count, IN_FLIGHT, async |number| {
                Ok(page(channel, index, Some(number), Bytes::new())
                    .await?
                    .items
                    .len() as u64)
            })
            .await
        }
        Action::Pages { index } => {
            let (mut hits, mut token) = (0, Bytes::new());
            loop {
                let page = page(channel, index, None, token).await?;
                (hits, token) = (hits + page.items.len() as u64, page.page_token);
                if token.is_empty() {
                    return Ok(hits);
                }
            }
        }
        Action::Lease { count } => {
            sum(count, IN_FLIGHT, async |number| {
                let granted = leases()
                    .grant(message!(GrantLeaseRequest {
                        ttl_ms: 1000 * LEASE_TTL_S
                    }))
                    .await?;
                let put = message!(LeasedPut {
                    key: key(number).into(),
                    value: "leased".into(),
                    lease: granted.into_inner().id
                });
                leases()
                    .put_with_lease(message!(PutWithLeaseRequest { put: Some(put) }))
                    .await?;
                Ok(1)
            })
            .await
        }
        Action::Revoke { lease } => {
            leases()
                .revoke(v1::LeaseRef {
                    header: long_deadline(),
                    id: lease,
                })
                .await?;
            Ok(0)
        }
        Action::Sagas { count } => {
            sum(count, IN_FLIGHT, async |number| {
                let mut sagas = SagaClient::new(channel.clone());
                let start = message!(SagaStart {
                    id: number.to_string(),
                    name: SAGA.to_owned()
                });
                sagas
                    .start(message!(StartSagaRequest { start: Some(start) }))
                    .await?;
                let wait = v1::WaitSagaRequest {
                    header: long_deadline(),
                    id: number.to_string(),
                };
                Ok((sagas.wait(wait).await?.into_inner().status == "completed").into())
            })
            .await
        }
        _ => unsupported(action),
    }
}

async fn rewrite(mut kv: KvClient<Channel>, first: u64, keys: u64) -> Result<u64> {
    let numbers = first..first + keys;
    let read_keys = Vec::from_iter(numbers.clone().map(|number| Bytes::from(key(number))));
    let read = kv
        .get_many(message!(GetManyRequest {
            keys: read_keys.clone()
        }))
        .await?
        .into_inner();
    let put = |number| {
        let step = message!(PutStep {
            key: key(number).into(),
            value: value(number + 1, SMALL_BYTES)
        });
        v1::Write {
            write: Some(v1::write::Write::Put(step)),
        }
    };
    kv.commit(message!(CommitRequest {
        start_ts: read.at_ts,
        read_keys,
        writes: numbers.map(put).collect()
    }))
    .await?;
    Ok(read
        .records
        .iter()
        .filter(|one| one.record.is_some())
        .count() as u64)
}

async fn build(mut indexes: IndexClient<Channel>, index: Index) -> Result<()> {
    let (name, kind) = (index.name.to_owned(), index.kind.to_owned());
    let spec = message!(IndexSpec {
        name: name.clone(),
        kind,
        prefix: PREFIX.into(),
        on: vec![index.path()]
    });
    indexes
        .create_index(message!(CreateIndexRequest { spec: Some(spec) }))
        .await?;
    wait_for("an index to be built", async || {
        let status = indexes
            .get_index(message!(GetIndexRequest { name: name.clone() }))
            .await?;
        Ok(status
            .into_inner()
            .record
            .and_then(|record| record.active)
            .map(drop))
    })
    .await
}

async fn page(
    channel: &Channel,
    index: Index,
    number: Option<u64>,
    page_token: Bytes,
) -> Result<v1::IndexPage> {
    let (filter, search) = index.query(number);
    let query = message!(IndexQuery {
        filter,
        search,
        limit: PAGE_ITEMS,
        page_token
    });
    let request = message!(QueryRequest {
        name: index.name.to_owned(),
        query: Some(query)
    });
    Ok(IndexClient::new(channel.clone())
        .query(request)
        .await?
        .into_inner())
}

async fn open(
    channel: &Channel,
    prefixes: &[String],
    since: u64,
) -> Result<Streaming<v1::SubscribeReply>> {
    let prefixes = prefixes.iter().cloned().map(Bytes::from).collect();
    let request = message!(SubscribeRequest {
        prefixes,
        from: Some(subscribe_request::From::AfterTs(since))
    });
    Ok(ChangelogClient::new(channel.clone())
        .subscribe(request)
        .await?
        .into_inner())
}

async fn receive(mut stream: Streaming<v1::SubscribeReply>, count: u64) -> Result<u64> {
    let mut received = 0;
    while received < count {
        for event in stream
            .message()
            .await?
            .ok_or("a subscription has ended")?
            .events
        {
            if let Some(change_event::Event::Changes(transaction)) = event.event {
                received += transaction.changes.len() as u64;
            }
        }
    }
    Ok(received)
}

pub async fn subscribe(
    trial: &Trial,
    prefixes: &[Vec<String>],
    since: u64,
) -> Result<Vec<FirstChange>> {
    let mut subscriptions = Vec::new();
    for group in prefixes.chunks(STREAMS_PER_CONNECTION) {
        let channel = connect(trial).await?;
        for prefixes in group {
            let stream = open(&channel, prefixes, since).await?;
            subscriptions.push(async move { receive(stream, 1).await.map(drop) }.boxed());
        }
    }
    Ok(subscriptions)
}
