//! Creates the data for measurements: 1,000 shards, a million keys and 10,000 sagas.

use futures::{StreamExt, stream};
use kvorum::Client;
use kvorum::client::{Batch, SagaStart};
use kvorum_protocol::v1::change_placement_request::What;
use kvorum_protocol::v1::{ChangePlacementRequest, SplitShard};
use tonic::Code;

use crate::support::{Cluster, eventually};

/// Keys begin with two of these characters.
pub const CHARACTERS: &str = "0123456789abcdefghijklmnopqrstuvwxyz";

/// Splits a cluster with one shard for each first character. If a cluster started with 1,000 shards instead, their
/// simultaneous elections could overload a slow machine.
pub async fn split_shards(cluster: &Cluster, client: &Client) {
    let service = cluster.nodes[0].service().await.expect("connected");
    let split = async |first: char| {
        let shard = client
            .connection()
            .cached_shard(format!("{first}m").as_bytes())
            .expect("a shard")
            .0;
        // The left part keeps the ID, so begin on the right.
        for second in CHARACTERS.chars().rev().take(27) {
            let what = Some(What::SplitShard(SplitShard {
                shard,
                at: Some(format!("{first}{second}").into()),
            }));
            let request = ChangePlacementRequest {
                what,
                dry_run: false,
            };
            eventually("the split is accepted", async || {
                match service.clone().change_placement(request.clone()).await {
                    // An attempt without a reply may already have split the shard at this key.
                    Err(status) if status.code() != Code::InvalidArgument => {
                        Err(status.to_string())
                    }
                    _ => Ok(()),
                }
            })
            .await;
        }
    };
    stream::iter(CHARACTERS.chars())
        .for_each_concurrent(3, split)
        .await;
    eventually("there are 1,000 shards", async || {
        match client.connection().map().await.map(|map| map.shards.len()) {
            Ok(1_000..) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
}

pub async fn write_keys(client: &Client) {
    let folders = CHARACTERS.chars().flat_map(|first| {
        CHARACTERS
            .chars()
            .map(move |second| format!("{first}{second}"))
    });
    let keys_per_folder = 1_000_000_usize.div_ceil(CHARACTERS.len().pow(2));
    let fill = async |folder: String| {
        let put = |batch: Batch, number| {
            batch.then_put(
                format!("{folder}/{number:06}"),
                format!(r#"{{"number":{number}}}"#),
            )
        };
        client
            .batch((0..keys_per_folder).fold(Batch::new(), put))
            .await
            .expect("written");
    };
    stream::iter(folders).for_each_concurrent(2, fill).await;
}

pub async fn start_sagas(client: &Client) {
    let start = async |number| {
        client
            .sagas()
            .start(SagaStart::new("return", format!("return-{number}")))
            .await
            .expect("started");
    };
    stream::iter(2..=10_000)
        .for_each_concurrent(32, start)
        .await;
}
