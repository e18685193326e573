//! Tests of the shop, which need no cluster.
//!
//! ```text
//! cargo test --package kvorum-examples --features testing --test shop
//! ```

mod shop;

use kvorum::testing::TestStore;

use shop::{ORDERS, Order, OrderError, STOCK, offer, place, register};

const LAMP: u64 = 7;
const ANN: u64 = 1;
const BOB: u64 = 2;

#[tokio::test(flavor = "multi_thread")]
async fn repeated_and_rejected_orders_have_no_effect() -> kvorum::Result<()> {
    let store = TestStore::open().await?;
    let client = store.client();
    offer(&client, LAMP, "Lamp", 3).await?;
    let two_lamps = Order {
        product: LAMP,
        pieces: 2,
    };
    assert_eq!(place(&client, ANN, 1, &two_lamps).await, Ok(()));
    assert_eq!(place(&client, ANN, 1, &two_lamps).await, Ok(()));
    assert_eq!(
        place(&client, ANN, 2, &two_lamps).await,
        Err(OrderError::SoldOut { left: 1 })
    );
    assert_eq!(
        client.table(ORDERS).get_many([(ANN, 1), (ANN, 2)]).await?,
        [Some(two_lamps), None]
    );
    store.close().await
}

#[tokio::test(flavor = "multi_thread")]
async fn only_one_customer_gets_the_last_lamp() -> kvorum::Result<()> {
    let store = TestStore::open().await?;
    let client = store.client();
    offer(&client, LAMP, "Lamp", 1).await?;
    let lamp = Order {
        product: LAMP,
        pieces: 1,
    };
    let (ann, bob) = tokio::join!(place(&client, ANN, 1, &lamp), place(&client, BOB, 1, &lamp));
    assert!(ann.is_ok() != bob.is_ok(), "{ann:?}, {bob:?}");
    assert_eq!(client.table(STOCK).get(LAMP).await?, Some(0));
    store.close().await
}

#[tokio::test(flavor = "multi_thread")]
async fn addresses_are_unique_and_products_are_found() -> kvorum::Result<()> {
    let store = TestStore::open().await?;
    let client = store
        .client()
        .with_deadline(std::time::Duration::from_secs(120));
    shop::open(&client).await?;
    assert!(register(&client, ANN, "ann@example.com").await?);
    assert!(!register(&client, BOB, "Ann@example.com").await?);
    offer(&client, 8, "Desk", 1).await?;
    let offered_ts = offer(&client, LAMP, "Desk lamp", 1).await?;
    assert_eq!(shop::search(&client, "desk la*", offered_ts).await?, [LAMP]);
    store.close().await
}
