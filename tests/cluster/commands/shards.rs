//! Tests the shards that `--shards` creates, and how `kvorum cluster shards` shows them.

use kvorum::{ErrorKind, Result};
use serde_json::json;

use super::{json_of, outcome, rows};
use crate::security::SecureCluster;
use crate::support::eventually;

const SHARDS: [&str; 11] = [
    "SHARD FROM TO KEYSPACE ",
    "0 start end system ",
    r#"1 start ("gn") user-keys "#,
    r#"2 ("gn") ("na") user-keys "#,
    r#"3 ("na") ("tn") user-keys "#,
    r#"4 ("tn") 90 user-keys "#,
    "5 90 i0 user-keys ",
    "6 i0 r0 user-keys ",
    "7 r0 end user-keys ",
    "8 start end indexes ",
    "9 start end sagas ",
];

#[tokio::test(flavor = "multi_thread")]
async fn tuples_and_text_keys_are_spread_and_their_shards_are_found() -> Result<()> {
    let cluster = SecureCluster::start(1, 4).await;
    for line in ["cluster shards", "status"] {
        eventually("all shards are listed", async || {
            let table = outcome(&cluster, line).stdout;
            let rows = rows(&table);
            let is_listed = |shard: &&str| rows.iter().any(|row| row.starts_with(shard));
            if SHARDS.iter().all(is_listed) {
                Ok(())
            } else {
                Err(table)
            }
        })
        .await;
    }

    for (key, id) in [
        (r#"("files",1)"#, 1),
        (r#"("na")"#, 3),
        (r#"("users",1)"#, 4),
        ("0", 4),
        ("user/1", 7),
        ("ff --hex", 7),
    ] {
        let shard = json_of(&cluster, &format!("cluster shards --key {key}"));
        assert_eq!(shard["id"], id, "{key}");
        assert_eq!(shard["keyspace"], "user-keys");
    }
    let shard = json_of(&cluster, "cluster shards --key 0");
    assert_eq!(shard["start_hex"], "0102746e00");
    assert_eq!(
        shard["keys"],
        json!({ "start": "\u{2}tn\0", "start_tuple": r#"("tn")"#, "end": "90" })
    );

    let client = cluster.client("root").await;
    let shard = client.cluster().shard_of(b"\x02orders\0").await?;
    assert_eq!((shard.id.0, &*shard.keyspace), (3, "user-keys"));
    let error = client
        .cluster()
        .shard_of("")
        .await
        .expect_err("an empty key");
    assert_eq!(error.kind, ErrorKind::Invalid);
    let shards = client.cluster().shards().all().await?;
    assert_eq!((&*shards[8].keyspace, &shards[8].keys), ("indexes", &None));
    Ok(())
}
