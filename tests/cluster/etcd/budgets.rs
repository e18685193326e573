//! Requests whose results exceed the budget for a response. On these nodes, it is about 25 MiB.

use kvorum_etcd::pb::kv_client::KvClient;
use kvorum_etcd::pb::request_op::Request;
use kvorum_etcd::pb::watch_client::WatchClient;
use kvorum_etcd::pb::watch_request::RequestUnion;
use kvorum_etcd::pb::{self, range_request::SortOrder, range_request::SortTarget};
use tonic::transport::Channel;
use tonic::{Code, Status, Streaming};

use crate::support::{Cluster, TIMEOUT};

const VALUES: i64 = 30;
const MIB: usize = 1024 * 1024;

/// Starts a node with `VALUES` keys between `a` and `b`, of 1 MiB each.
async fn start() -> (Cluster, Channel) {
    let cluster = super::start(1, &[("KVORUM_MEMORY_MIB", "512")]).await;
    let client = cluster.client().await;
    for number in 0..VALUES {
        client
            .put(format!("a{number:02}"), vec![number as u8; MIB])
            .await
            .expect("written");
    }
    let endpoint =
        Channel::from_shared(format!("http://{}", cluster.nodes[0].etcd)).expect("an address");
    (cluster, endpoint.connect().await.expect("connected"))
}

fn read_all() -> pb::RangeRequest {
    pb::RangeRequest {
        key: "a".into(),
        range_end: "b".into(),
        ..Default::default()
    }
}

fn delete_all(prev_kv: bool) -> pb::DeleteRangeRequest {
    pb::DeleteRangeRequest {
        key: "a".into(),
        range_end: "b".into(),
        prev_kv,
    }
}

fn txn(operations: impl IntoIterator<Item = Request>) -> pb::TxnRequest {
    pb::TxnRequest {
        success: operations.into_iter().map(Into::into).collect(),
        ..Default::default()
    }
}

#[track_caller]
fn assert_over_budget(error: Option<Status>) {
    let error = error.expect("refused");
    let is_explained =
        error.message().contains("budget") && error.message().contains("Nothing was done");
    assert!(
        error.code() == Code::InvalidArgument && is_explained,
        "{error}"
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn large_responses_are_refused_before_anything_is_written() {
    let (cluster, channel) = start().await;
    let mut kv = KvClient::new(channel);
    let key = |number: i64| format!("a{number:02}").into();
    let put = |key, prev_kv| {
        Request::RequestPut(pb::PutRequest {
            key,
            prev_kv,
            ..Default::default()
        })
    };
    let get = Request::RequestRange(pb::RangeRequest {
        key: key(0),
        ..Default::default()
    });
    for request in [
        txn([put("x".into(), false), Request::RequestRange(read_all())]),
        txn(vec![get; 100].into_iter().chain([put("x".into(), false)])),
        txn((0..VALUES).map(|number| put(key(number), true))),
        txn([Request::RequestDeleteRange(delete_all(true))]),
    ] {
        assert_over_budget(kv.txn(request).await.err());
    }
    let descending = pb::RangeRequest {
        sort_order: SortOrder::Descend.into(),
        ..read_all()
    };
    assert_over_budget(kv.range(descending).await.err());
    assert_eq!(cluster.client().await.get("x").await.expect("read"), None);

    let sort_order = SortOrder::Descend.into();
    let sort_target = SortTarget::Value.into();
    let largest = pb::RangeRequest {
        limit: 1,
        sort_order,
        sort_target,
        ..read_all()
    };
    let largest = kv.range(largest).await.expect("read").into_inner();
    assert_eq!(
        (largest.count, &largest.kvs[0].key),
        (VALUES, &key(VALUES - 1))
    );
    let mut parts = kv
        .range_stream(read_all())
        .await
        .expect("a stream")
        .into_inner();
    let mut size_bytes = 0;
    while let Some(part) = parts.message().await.expect("no error") {
        size_bytes += part
            .range_response
            .expect("keys")
            .kvs
            .iter()
            .map(|kv| kv.value.len())
            .sum::<usize>();
    }
    assert_eq!(size_bytes, VALUES as usize * MIB);

    let delete = |number| {
        Request::RequestDeleteRange(pb::DeleteRangeRequest {
            key: key(number),
            ..Default::default()
        })
    };
    kv.txn(txn((0..VALUES).map(delete)))
        .await
        .expect("deleted without reading the values");
    assert_eq!(
        kv.range(read_all()).await.expect("read").into_inner().count,
        0
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn ranges_in_key_order_may_exceed_the_budget() {
    let (_cluster, channel) = start().await;
    let kv = KvClient::new(channel).max_decoding_message_size(usize::MAX);
    let read = async |limit: i64, keys: i64| {
        let page = kv
            .clone()
            .range(pb::RangeRequest {
                limit,
                ..read_all()
            })
            .await
            .expect("read")
            .into_inner();
        assert_eq!(
            (page.kvs.len() as i64, page.count, page.more),
            (keys, VALUES, keys < VALUES)
        );
        assert!(
            page.kvs
                .iter()
                .enumerate()
                .all(|(number, kv)| kv.value == vec![number as u8; MIB])
        );
        assert!(page.header.expect("a header").revision > page.kvs[0].mod_revision);
    };
    tokio::join!(
        read(0, VALUES),
        read(10_000, VALUES),
        read(VALUES, VALUES),
        read(VALUES - 2, VALUES - 2)
    );
}

async fn next(stream: &mut Streaming<pb::WatchResponse>) -> pb::WatchResponse {
    let response = tokio::time::timeout(TIMEOUT, stream.message())
        .await
        .expect("a response in time");
    response.expect("no error").expect("the stream is open")
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn large_previous_values_are_sent_in_fragments_or_in_one_response() {
    let (_cluster, channel) = start().await;
    let deleted = KvClient::new(channel.clone())
        .delete_range(delete_all(false))
        .await
        .expect("deleted");
    let start_revision = deleted.into_inner().header.expect("a header").revision;
    for fragment in [false, true] {
        let key = "a".into();
        let range_end = "b".into();
        let create = pb::WatchCreateRequest {
            key,
            range_end,
            start_revision,
            fragment,
            prev_kv: true,
            ..Default::default()
        };
        let request = pb::WatchRequest {
            request_union: Some(RequestUnion::CreateRequest(create)),
        };
        let watch = WatchClient::new(channel.clone())
            .max_decoding_message_size(usize::MAX)
            .watch(futures::stream::iter([request]))
            .await;
        let mut watch = watch.expect("watching").into_inner();
        assert!(next(&mut watch).await.created);
        if !fragment {
            let response = next(&mut watch).await;
            let sizes = response
                .events
                .iter()
                .flat_map(|event| &event.prev_kv)
                .map(|kv| kv.value.len());
            assert_eq!(
                (sizes.sum::<usize>(), response.fragment),
                (VALUES as usize * MIB, false)
            );
            continue;
        }
        for number in 0..VALUES {
            let response = next(&mut watch).await;
            let previous = response.events[0]
                .prev_kv
                .as_ref()
                .expect("a previous value");
            assert!(previous.value == vec![number as u8; MIB], "{number}");
            assert_eq!(
                (response.events.len(), response.fragment),
                (1, number < VALUES - 1)
            );
        }
    }
}
