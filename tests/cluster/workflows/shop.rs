//! Runs the Rust shop while nodes are killed, and compares what it has told its customers with the store.

use std::process::Stdio;

use kvorum::client::Table;
use kvorum_temporal_server::api::service as rpc;
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, BufReader};

use super::TemporalConnection;
use crate::examples::rust_example;
use crate::support::{Cluster, WITH_TEMPORAL, eventually};

const CUSTOMERS: Table<u64, Value> = Table::new("shop-customers");
const STOCK: Table<u64, u32> = Table::new("shop-stock");
const ORDERS: Table<(u64, u32), Value> = Table::new("shop-orders");

/// Runs one sale, and kills the leader of `key` at the first line that begins with `trigger`. Returns all lines.
async fn sale(cluster: &mut Cluster, key: &[u8], trigger: &str) -> Vec<String> {
    let leader = cluster.leader_of(key).await;
    let mut command = tokio::process::Command::from(rust_example("shop"));
    let mut shop = command
        .args(cluster.endpoints())
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .expect("started");
    let mut output = BufReader::new(shop.stdout.take().expect("a pipe")).lines();
    let mut lines = Vec::new();
    let mut is_killed = false;
    while let Some(line) = output.next_line().await.expect("text") {
        if line.starts_with(trigger) && !is_killed {
            cluster.kill(leader);
            is_killed = true;
        }
        lines.push(line);
    }
    assert!(
        shop.wait().await.expect("ended").success() && is_killed,
        "{lines:#?}"
    );
    assert_eq!(lines.last().expect("a line"), "sold 30 of 30 lamps");
    cluster.restart(leader);
    cluster.wait_serving().await;
    lines
}

fn sorted(items: impl Iterator<Item: Into<String>>) -> Vec<String> {
    let mut items: Vec<String> = items.map(Into::into).collect();
    items.sort_unstable();
    items
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn the_rust_shop_stays_correct_while_nodes_are_killed() {
    let mut cluster = Cluster::start_with(3, 1, &[WITH_TEMPORAL]).await;
    let mut lines = sale(&mut cluster, &CUSTOMERS.key_prefix(), "registered").await;
    lines.extend(sale(&mut cluster, &STOCK.key_prefix(), "placed").await);
    let reported = |label: &str| sorted(lines.iter().filter_map(|line| line.strip_prefix(label)));
    let client = cluster.client().await;
    let placed = reported("placed: ");

    let customers = client
        .table(CUSTOMERS)
        .scan(CUSTOMERS.all())
        .collect_rows()
        .await
        .expect("scanned");
    let mails = sorted(
        customers
            .iter()
            .filter_map(|(_, customer)| customer["mail"].as_str()),
    );
    assert_eq!((mails.len(), placed.len()), (24, 60));
    assert_eq!(
        (&mails, &mails),
        (&reported("registered: "), &reported("already taken: "))
    );
    let orders = client
        .table(ORDERS)
        .scan(ORDERS.all())
        .collect_rows()
        .await
        .expect("scanned");
    assert_eq!(
        sorted(
            orders
                .iter()
                .map(|((customer, number), _)| format!("order-{customer}-{number}"))
        ),
        placed
    );

    let temporal = TemporalConnection::new(&cluster.nodes[0].temporal);
    let request = rpc::ListWorkflowExecutionsRequest {
        namespace: "default".to_owned(),
        page_size: 1000,
        ..Default::default()
    };
    eventually("each order has exactly one workflow", async || {
        let list: rpc::ListWorkflowExecutionsResponse = temporal
            .call("ListWorkflowExecutions", request.clone())
            .await
            .map_err(|error| format!("{error:?}"))?;
        let ids = sorted(
            list.executions
                .into_iter()
                .filter_map(|run| Some(run.execution?.workflow_id)),
        );
        if ids == placed {
            Ok(())
        } else {
            Err(format!("{ids:?}"))
        }
    })
    .await;
}
