//! Stores values of your own types in a table, and updates them concurrently without losing an update.
//!
//! ```text
//! cargo run --package kvorum-examples --example typed -- 127.0.0.1:7400
//! ```

use futures::future::try_join_all;
use kvorum::Client;
use kvorum::client::Table;
use serde::{Deserialize, Serialize};

const PRODUCTS: Table<String, Product> = Table::new("products");

#[derive(Serialize, Deserialize, Debug)]
struct Product {
    name: String,
    stock: u32,
}

#[tokio::main]
async fn main() -> kvorum::Result<()> {
    let endpoints: Vec<String> = std::env::args().skip(1).collect();
    let client = if endpoints.is_empty() {
        Client::from_env().await?
    } else {
        Client::connect(endpoints).await?
    };
    let products = client.table(PRODUCTS);

    products
        .put(
            "apple",
            &Product {
                name: "Apple".into(),
                stock: 0,
            },
        )
        .await?;
    products
        .put(
            "pear",
            &Product {
                name: "Pear".into(),
                stock: 7,
            },
        )
        .await?;

    // Ten concurrent updates. Each update uses compare-and-swap, and retries if another update was faster.
    let deliveries = (0..10).map(|_| {
        products.update("apple", |held| {
            let mut product = held.unwrap_or(Product {
                name: "Apple".into(),
                stock: 0,
            });
            product.stock += 1;
            product
        })
    });
    try_join_all(deliveries).await?;

    let mut scan = products.scan(PRODUCTS.all());
    while let Some(row) = scan.next().await {
        let (key, product) = row?;
        println!("{key}: {product:?}");
    }
    let apple = products.get("apple").await?.map(|product| product.stock);
    println!("ten deliveries, stock {apple:?}");
    Ok(())
}
