//! Work waits for a node's memory, and continues when there is enough.

use std::pin::pin;

use bytes::Bytes;
use futures::future::join_all;
use kvorum_client::{Client, IndexKind, IndexSpec};
use kvorum_memory::{MemoryAccount, Purpose, Reservation};
use kvorum_protocol::v1::kv_client::KvClient;
use kvorum_protocol::v1::{GetManyRequest, Header};
use kvorum_tls::Connector;
use kvorum_types::codec::keyspace::user_key;
use kvorum_types::{Result, limits};
use tokio::time::timeout;

use crate::support::{NodeProbe, SECOND, Scenario, run};

/// Uses up the share of one account on each node, until the result is dropped.
fn use_up(cluster: &Scenario, account: fn(NodeProbe) -> Option<MemoryAccount>) -> Vec<Reservation> {
    let reserve = |probe| {
        let account = account(probe).expect("the node runs");
        let mut memory = account.reservation(Purpose::Requests);
        // Small reservations may exceed the share.
        memory.force_size(account.max_bytes() / 8 * 9);
        memory
    };
    cluster.probes().into_iter().map(reserve).collect()
}

async fn write_both_shards(client: &Client, name: &str, value_bytes: usize) -> Result<()> {
    let commit = client.transact(|txn| async move {
        txn.put(format!("a/{name}"), vec![1; value_bytes])?;
        txn.put(format!("z/{name}"), vec![1; value_bytes])
    });
    commit.await.map(drop)
}

#[test]
fn a_participant_without_memory_delays_large_parts_but_no_cleanup() {
    run(|| async {
        let cluster = Scenario::start(3).await;
        cluster.pause_placement().await;
        let leaders = [&[][..], &user_key(b"m")].map(|key| cluster.nodes_with_role(key, "leader"));
        assert_ne!(leaders[0], leaders[1]);
        let client = cluster.client().await;
        let used = use_up(&cluster, |probe| probe.participant_account);

        // A refused transaction is rolled back, and leaves no locks.
        let refused = write_both_shards(&client, "refused", 200_000).await;
        refused.expect_err("the participant has no memory");
        assert_eq!(client.get("a/refused").await, Ok(None));
        let small = write_both_shards(&client, "refused", 10).await;
        small.expect("a small transaction passes");

        let mut delayed = pin!(write_both_shards(&client, "delayed", 200_000));
        assert!(timeout(SECOND, &mut delayed).await.is_err());
        drop(used);
        delayed.await.expect("the coordinator has sent it again");
    });
}

#[test]
fn the_commits_of_background_work_wait_for_the_memory_of_calls() {
    run(|| async {
        let cluster = Scenario::start(1).await;
        let client = cluster.client().await.with_deadline(120 * SECOND);
        let row = r#"{"mail": "ada@example.com"}"#;
        client.put("user/1", row).await.expect("written");
        let used = use_up(&cluster, |probe| probe.commit_account);

        let spec = IndexSpec::new("by_mail", IndexKind::Unique)
            .prefix("user/")
            .on("$.mail");
        let mut build = pin!(client.indexes().ensure(spec));
        assert!(timeout(30 * SECOND, &mut build).await.is_err());
        client.put("other", "1").await.expect("users can write");

        drop(used);
        build.await.expect("built");
        let found = client.lookup("by_mail", "ada@example.com").await;
        assert_eq!(found.expect("read").expect("a row").key, "user/1");
    });
}

#[test]
#[ignore = "slow: run scripts/test --all"]
fn dozens_of_large_reads_on_one_connection_all_succeed() {
    run(|| async {
        let cluster = Scenario::start_with_config(1, |config| {
            config.memory_mib = 512;
            config.max_requests = 100;
        })
        .await;
        let value = Bytes::from(vec![1; limits::MAX_VALUE_BYTES]);
        let client = cluster.client().await;
        client.put("large", value.clone()).await.expect("written");

        // Each value fills a page, so each call reads in four steps.
        let endpoint = Connector::endpoint(&cluster.addresses()[0]).expect("an address");
        let service = KvClient::new(Connector::default().connect_lazy(&endpoint))
            .max_decoding_message_size(limits::MAX_MESSAGE_BYTES);
        let request = GetManyRequest {
            header: Some(Header {
                deadline_ms: 60_000,
                ..Header::default()
            }),
            keys: vec!["large".into(); 4],
            ..GetManyRequest::default()
        };
        let read = async |_| {
            let reply = service.clone().get_many(request.clone()).await;
            let records = reply.expect("read").into_inner().records;
            let values = records.into_iter().filter_map(|entry| entry.record);
            values.filter(|record| record.value == value).count()
        };
        assert_eq!(join_all((0..48).map(read)).await, [4; 48]);
    });
}
