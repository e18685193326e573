//! A read model inside the store: the number and the total amount of each customer's orders. Each change of
//! an order is applied exactly once.
//!
//! ```text
//! cargo run --package kvorum-examples --example projection -- 127.0.0.1:7400
//! ```
//!
//! An order is stored in the table `orders`, with a customer and an amount. The program subscribes to this
//! table, and stores the read model under `view/`. You can kill the program at any point; the next
//! run resumes after the last applied change.

use std::time::Duration;

use kvorum::client::{
    BeforeImage, ChangeEvent, Projection, ScanOptions, Since, SubscribeOptions, Table, Txn,
    clear_prefix,
};
use kvorum::types::value;
use kvorum::{Client, Result};
use serde::{Deserialize, Serialize};

/// The maximum time to wait until the read model contains our own writes.
const TIMEOUT: Duration = Duration::from_secs(30);

const ORDERS: Table<u64, CustomerOrder> = Table::new("orders");

#[derive(Serialize, Deserialize)]
struct CustomerOrder {
    customer: String,
    amount: i64,
}

struct OrdersOfCustomers;

impl Projection for OrdersOfCustomers {
    fn subscription(&self) -> SubscribeOptions {
        // Before-images are needed to subtract the previous version of a changed order.
        SubscribeOptions::prefix(ORDERS.key_prefix())
            .since(Since::Scan)
            .before_images()
    }

    async fn apply(&self, event: &ChangeEvent, txn: &Txn) -> Result<()> {
        match event {
            ChangeEvent::Row(row) => count(txn, &row.record.json()?, 1),
            ChangeEvent::Changes(changes) => changes.changes.iter().try_for_each(|change| {
                if let BeforeImage::Value(before) = &change.before {
                    count(txn, &value::json(before)?, -1)?;
                }
                change.json()?.map_or(Ok(()), |order| count(txn, &order, 1))
            }),
            ChangeEvent::Progress(_) => Ok(()),
        }
    }

    async fn clear(&self, txn: &Txn) -> Result<bool> {
        clear_prefix(txn, "view/").await
    }
}

/// Adds an order to its customer's totals, or subtracts it if `times` is -1.
fn count(txn: &Txn, order: &CustomerOrder, times: i64) -> Result<()> {
    txn.add(format!("view/{}/orders", order.customer), times)?;
    txn.add(
        format!("view/{}/amount", order.customer),
        times * order.amount,
    )
}

#[tokio::main]
async fn main() -> Result<()> {
    let endpoints: Vec<String> = std::env::args().skip(1).collect();
    let client = if endpoints.is_empty() {
        Client::from_env().await?
    } else {
        Client::connect(endpoints).await?
    };
    let view = client
        .projection("orders-of-customers", OrdersOfCustomers)
        .start()
        .await?;

    // Writers don't have to know about the read model.
    let orders = client.table(ORDERS);
    for (number, customer, amount) in [(1, "ann", 30), (2, "bob", 5), (3, "ann", 12), (2, "ann", 8)]
    {
        orders
            .put(
                number,
                &CustomerOrder {
                    customer: customer.into(),
                    amount,
                },
            )
            .await?;
    }
    let last = orders.delete(3).await?.commit_ts;

    // To read our own writes, wait until the read model contains them.
    view.wait_for(last, TIMEOUT).await?;
    let mut rows = client.scan(ScanOptions::prefix("view/"));
    while let Some(row) = rows.next().await {
        let row = row?;
        println!("{:?} = {:?}", row.key, row.record.value);
    }
    view.stop().await;
    Ok(())
}
