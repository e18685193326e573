//! A shop with unique e-mail addresses, a search, a contended stock, and orders that start Temporal workflows.
//!
//! ```text
//! cargo run --package kvorum-examples --example shop -- 127.0.0.1:7400
//! ```
//!
//! Each run is a sale: visitors compete for addresses, and then for too few lamps. You can kill a node at any time.
//! Each order starts a workflow `ShipOrder`, which waits for a Temporal worker on the task queue `shipping`.

mod shop;

use std::time::Duration;

use futures::future::try_join_all;
use kvorum::{Client, ErrorKind, Result};

use shop::{ORDERS, Order, OrderError, STOCK};

/// Two visitors try each address.
const VISITORS: u64 = 24;
const ORDERS_PER_CUSTOMER: u32 = 4;
const LAMPS: u32 = 30;
const MAX_ATTEMPTS: u32 = 10;

#[tokio::main]
async fn main() -> Result<()> {
    let endpoints: Vec<String> = std::env::args().skip(1).collect();
    let client = if endpoints.is_empty() {
        Client::from_env().await?
    } else {
        Client::connect(endpoints).await?
    };
    repeat(|| shop::open(&client)).await?;
    let sale = repeat(|| client.add("shop-sales", 1))
        .await?
        .value
        .unsigned_abs();
    let name = format!("Red desk lamp, model {sale}");
    let offered_ts = repeat(|| shop::offer(&client, sale, &name, LAMPS)).await?;
    println!("offered: {name}");

    let visitors = sale * VISITORS..(sale + 1) * VISITORS;
    let visits = visitors
        .clone()
        .map(|visitor| visit(&client, visitor, sale, offered_ts));
    let confirmed: u64 = try_join_all(visits).await?.into_iter().sum();

    let audit = || {
        client.transact(async |txn| {
            let orders = txn
                .table(ORDERS)
                .count(ORDERS.range((visitors.start, 0)..(visitors.end, 0)))
                .await?;
            Ok((orders, txn.table(STOCK).get(sale).await?))
        })
    };
    assert_eq!(
        repeat(audit).await?.value,
        (confirmed, Some(0)),
        "the stored orders and the stock"
    );
    println!("sold {confirmed} of {LAMPS} lamps");
    Ok(())
}

/// Registers, searches and buys. Returns the number of confirmed orders.
async fn visit(
    client: &Client,
    visitor: u64,
    sale: u64,
    offered_ts: kvorum::client::Timestamp,
) -> Result<u64> {
    let mail = format!("customer{}@example.com", visitor / 2);
    if !repeat(|| shop::register(client, visitor, &mail)).await? {
        println!("already taken: {mail}");
        return Ok(0);
    }
    println!("registered: {mail}");
    let text = format!("lam* \"model {sale}\"");
    let found = repeat(|| shop::search(client, &text, offered_ts)).await?;
    assert_eq!(found, [sale], "the results of the search");
    let order = Order {
        product: sale,
        pieces: 1,
    };
    let mut confirmed = 0;
    for number in 0..ORDERS_PER_CUSTOMER {
        confirmed += u64::from(repeat(|| buy(client, visitor, number, &order)).await?);
    }
    Ok(confirmed)
}

async fn buy(client: &Client, customer: u64, number: u32, order: &Order) -> Result<bool> {
    match shop::place(client, customer, number, order).await {
        Ok(()) => println!("placed: order-{customer}-{number}"),
        Err(OrderError::SoldOut { .. }) => return Ok(false),
        Err(OrderError::Store(error)) => return Err(error),
    }
    Ok(true)
}

/// The client retries each call until its deadline. This function also outlasts longer outages.
async fn repeat<T, F: Future<Output = Result<T>>>(operation: impl Fn() -> F) -> Result<T> {
    use ErrorKind::{Conflict, Unavailable, Undetermined};
    for _ in 1..MAX_ATTEMPTS {
        match operation().await {
            Err(error) if matches!(error.kind, Conflict | Unavailable | Undetermined) => {
                eprintln!("retrying: {error}");
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
            result => return result,
        }
    }
    operation().await
}
