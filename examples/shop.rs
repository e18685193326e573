//! A shop that rejects an order if there are not enough pieces in stock. Its tests need no cluster.
//!
//! ```text
//! cargo test --package kvorum-examples --features testing --test shop
//! ```

use std::fmt;

use kvorum::Client;
use kvorum::client::Table;
use kvorum::testing::TestStore;
use serde::{Deserialize, Serialize};

const ORDERS: Table<u32, Order> = Table::new("orders");

/// The error that `place` returns.
#[derive(Debug)]
enum OrderError {
    SoldOut { left: i64 },
    Store(kvorum::Error),
}

impl fmt::Display for OrderError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::SoldOut { left } => write!(f, "sold out: {left} left"),
            Self::Store(error) => error.fmt(f),
        }
    }
}

impl std::error::Error for OrderError {}

impl From<kvorum::Error> for OrderError {
    fn from(error: kvorum::Error) -> Self {
        Self::Store(error)
    }
}

#[derive(Serialize, Deserialize, PartialEq, Debug)]
struct Order {
    product: String,
    pieces: i64,
}

/// Places an order. One transaction updates the stock and writes the order.
async fn place(client: &Client, number: u32, order: &Order) -> Result<(), OrderError> {
    let stock = format!("stock/{}", order.product);
    client
        .try_transact(async |txn| {
            let left = txn.get(&stock).await?.map_or(Ok(0), |record| record.counter())?;
            if left < order.pieces {
                return Err(OrderError::SoldOut { left });
            }
            txn.add(&stock, -order.pieces)?;
            txn.table(ORDERS).put(number, order)?;
            Ok(())
        })
        .await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rejected_order_has_no_effect() -> Result<(), OrderError> {
    let store = TestStore::open().await?;
    let client = store.client();
    client.put("stock/lamp", "3").await?;
    let two_lamps = Order { product: "lamp".into(), pieces: 2 };

    place(&client, 1, &two_lamps).await?;
    let refused = place(&client, 2, &two_lamps).await;
    assert!(matches!(refused, Err(OrderError::SoldOut { left: 1 })), "{refused:?}");

    let orders = client.table(ORDERS).get_many([1, 2]).await?;
    assert_eq!(orders, [Some(two_lamps), None]);
    store.close().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn only_one_customer_gets_the_last_lamp() -> Result<(), OrderError> {
    let store = TestStore::open().await?;
    let client = store.client();
    client.put("stock/lamp", "1").await?;
    let lamp = Order { product: "lamp".into(), pieces: 1 };
    let (ann, bob) = tokio::join!(place(&client, 1, &lamp), place(&client, 2, &lamp));
    assert!(ann.is_ok() != bob.is_ok(), "{ann:?}, {bob:?}");
    assert_eq!(client.get("stock/lamp").await?.map(|record| record.counter()), Some(Ok(0)));
    store.close().await?;
    Ok(())
}
