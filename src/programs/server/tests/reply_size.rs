//! Tests that replies can be read by gRPC libraries that accept messages of up to 4 MiB, the usual default.

#![allow(clippy::disallowed_methods)] // This test is not simulated.

use std::time::Duration;

use tonic::transport::Channel;

use kvorum_client::IndexSpec;
use kvorum_protocol::v1;
use kvorum_protocol::v1::changelog_client::ChangelogClient;
use kvorum_protocol::v1::index_client::IndexClient;
use kvorum_protocol::v1::kv_client::KvClient;
use kvorum_server::{FEATURES, Node, NodeConfig};
use kvorum_types::limits;

const ROWS: usize = 6;

/// Starts an in-memory node that contains `ROWS` rows of almost 2 MiB each.
async fn node_and_channel() -> (Node, Channel, Vec<bytes::Bytes>) {
    let directory = tempfile::tempdir().expect("a directory");
    let config = NodeConfig {
        in_memory: true,
        listen: "127.0.0.1:0".into(),
        ..NodeConfig::new(directory.path())
    };
    let node = Node::start(config, FEATURES).await.expect("started");
    let client = node.client().await.expect("a client");
    let keys: Vec<bytes::Bytes> = (0..ROWS).map(|nth| format!("row/{nth}").into()).collect();
    for key in &keys {
        let text = "x".repeat(limits::MAX_VALUE_BYTES - 100);
        client
            .put(key, format!("{{\"team\":\"blue\",\"text\":\"{text}\"}}"))
            .await
            .expect("put");
    }
    let channel = Channel::from_shared(format!("http://{}", node.grpc_addr)).expect("an address");
    let channel = channel.connect().await.expect("connected");
    (node, channel, keys)
}

#[tokio::test(flavor = "multi_thread")]
async fn large_replies_can_be_read_in_parts_below_4_mib() {
    let (node, channel, keys) = node_and_channel().await;
    let mut kv = KvClient::new(channel.clone());
    let whole = v1::GetManyRequest {
        keys: keys.clone(),
        ..Default::default()
    };
    kv.get_many(whole)
        .await
        .expect_err("the library rejects a message of 12 MiB");

    let mut left = keys.clone();
    let mut at_ts = 0;
    let mut replies = 0;
    while !left.is_empty() {
        let limit_bytes = Some(limits::PORTABLE_REPLY_BYTES as u64);
        let part = v1::GetManyRequest {
            keys: left.clone(),
            at_ts,
            limit_bytes,
            ..Default::default()
        };
        let reply = kv.get_many(part).await.expect("a part").into_inner();
        assert!(
            at_ts == 0 || reply.at_ts == at_ts,
            "all parts have the same timestamp"
        );
        assert!(reply.records.iter().all(|entry| entry.record.is_some()));
        left.drain(..reply.records.len());
        (at_ts, replies) = (reply.at_ts, replies + 1);
    }
    assert_eq!(replies, ROWS);

    let client = node.client().await.expect("a client");
    let spec = IndexSpec::new("by_team", kvorum_client::IndexKind::Value)
        .prefix("row/")
        .on("$.team");
    client.indexes().create(spec).await.expect("created");
    while client.query("by_team").page().await.is_err() {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let mut index = IndexClient::new(channel);
    let mut found = 0;
    let mut page_token = bytes::Bytes::new();
    loop {
        let query = v1::IndexQuery {
            with_rows: true,
            page_token,
            ..Default::default()
        };
        let request = v1::QueryRequest {
            name: "by_team".into(),
            query: Some(query),
            ..Default::default()
        };
        let page = index
            .query(request)
            .await
            .expect("a page that fits")
            .into_inner();
        assert!(page.items.iter().all(|item| item.value.is_some()));
        found += page.items.len();
        page_token = page.page_token;
        if page_token.is_empty() {
            break;
        }
    }
    assert_eq!(found, ROWS);
    node.shutdown().await.expect("stopped");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_change_of_one_key_fits_into_4_mib() {
    let (node, channel, keys) = node_and_channel().await;
    let client = node.client().await.expect("a client");
    let start = client.timestamp().await.expect("a timestamp");
    for (key, size_bytes) in [
        (&keys[0], limits::MAX_VALUE_BYTES),
        (&keys[1], 1),
        (&keys[2], 1536 * 1024),
    ] {
        client.put(key, vec![0; size_bytes]).await.expect("put");
    }
    let from = Some(v1::subscribe_request::From::AfterTs(start.0));
    let request = v1::SubscribeRequest {
        from,
        before_images: true,
        ..Default::default()
    };
    let mut replies = ChangelogClient::new(channel)
        .subscribe(request)
        .await
        .expect("subscribed")
        .into_inner();
    let mut is_omitted = Vec::new();
    while is_omitted.len() < 3 {
        for event in replies
            .message()
            .await
            .expect("a message that fits")
            .expect("no end")
            .events
        {
            if let Some(v1::change_event::Event::Changes(mut changes)) = event.event {
                let before = changes
                    .changes
                    .remove(0)
                    .before
                    .and_then(|before| before.image);
                is_omitted.push(matches!(before, Some(v1::before_image::Image::TooLarge(_))));
            }
        }
    }
    assert_eq!(is_omitted, [true, false, false]);
    drop(replies);
    node.shutdown().await.expect("stopped");
}
