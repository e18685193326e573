//! The tables and the operations of the shop. Each operation can be repeated safely if its outcome is unknown.

use kvorum::client::{IndexKind, IndexSpec, Table, Timestamp, WorkflowAction};
use kvorum::{Client, Result};
use serde::{Deserialize, Serialize};

pub const CUSTOMERS: Table<u64, Customer> = Table::new("shop-customers");
pub const PRODUCTS: Table<u64, CatalogueItem> = Table::new("shop-products");
/// The pieces that are left, by product.
pub const STOCK: Table<u64, u32> = Table::new("shop-stock");
/// By customer, and by a number that the customer chooses.
pub const ORDERS: Table<(u64, u32), Order> = Table::new("shop-orders");

#[derive(Serialize, Deserialize)]
pub struct Customer {
    pub mail: String,
}

#[derive(Serialize, Deserialize)]
pub struct CatalogueItem {
    pub name: String,
}

#[derive(Serialize, Deserialize, PartialEq, Debug)]
pub struct Order {
    pub product: u64,
    pub pieces: u32,
}

#[derive(PartialEq, Debug)]
pub enum OrderError {
    SoldOut { left: u32 },
    Store(kvorum::Error),
}

impl From<kvorum::Error> for OrderError {
    fn from(error: kvorum::Error) -> Self {
        Self::Store(error)
    }
}

/// Creates the indexes, unless they exist.
pub async fn open(client: &Client) -> Result<()> {
    let mails = IndexSpec::new("shop-mails", IndexKind::Unique)
        .tuple_prefix(CUSTOMERS.key_prefix())
        .on("$.mail");
    let names = IndexSpec::new("shop-names", IndexKind::Text)
        .tuple_prefix(PRODUCTS.key_prefix())
        .on("$.name");
    tokio::try_join!(
        client.indexes().ensure(mails),
        client.indexes().ensure(names)
    )
    .map(drop)
}

/// Returns false if another customer has this address.
pub async fn register(client: &Client, customer: u64, mail: &str) -> Result<bool> {
    match client
        .table(CUSTOMERS)
        .put(
            customer,
            &Customer {
                mail: mail.to_lowercase(),
            },
        )
        .await
    {
        Err(error) if error.is_duplicate() => Ok(false),
        written => written.map(|_| true),
    }
}

/// Adds a product with its initial stock. Returns a timestamp at which the product exists.
pub async fn offer(client: &Client, product: u64, name: &str, pieces: u32) -> Result<Timestamp> {
    let committed = client.transact(async |txn| {
        txn.table(PRODUCTS)
            .put(product, &CatalogueItem { name: name.into() })?;
        txn.table(STOCK).insert(product, &pieces).await
    });
    Ok(committed.await?.commit_ts)
}

/// Returns the first page of the products that match a search, including those offered up to `at_least`.
pub async fn search(client: &Client, text: &str, at_least: Timestamp) -> Result<Vec<u64>> {
    let page = client
        .query("shop-names")
        .search(text)
        .at_least(at_least)
        .page()
        .await?;
    page.items
        .into_iter()
        .filter_map(|item| item.key)
        .map(|key| PRODUCTS.decode_key(&key))
        .collect()
}

/// Takes the pieces from the stock, stores the order and starts its workflow, all in one transaction.
pub async fn place(
    client: &Client,
    customer: u64,
    number: u32,
    order: &Order,
) -> Result<(), OrderError> {
    let committed = client.try_transact(async |txn| {
        // Buyers of the same product take turns, instead of conflicting.
        let left = txn
            .table(STOCK)
            .get_for_update(order.product)
            .await?
            .unwrap_or(0);
        if !txn.table(ORDERS).insert((customer, number), order).await? {
            // An earlier call has placed this order.
            return Ok(());
        }
        let rest = left
            .checked_sub(order.pieces)
            .ok_or(OrderError::SoldOut { left })?;
        txn.table(STOCK).put(order.product, &rest)?;
        let id = format!("order-{customer}-{number}");
        txn.workflow(WorkflowAction::start(id, "ShipOrder", "shipping").arg(order))
            .map_err(OrderError::from)
    });
    committed.await.map(drop)
}
