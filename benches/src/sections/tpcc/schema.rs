//! The tables and their initial rows.
//!
//! A key is a tuple such as `("tpcc", warehouse, "order", district, order)`. The warehouse precedes the table, so that
//! one shard holds all its rows. Values are JSON, and amounts are cents. A field `filler` has about the size of the
//! columns that don't affect any write.

use std::collections::BTreeMap;

use bytes::Bytes;
use kvorum::tuple::{self, Element};
use kvorum::{Error, Result};
use serde::{Deserialize, Serialize};

use super::random::{C_LOAD, DISTRICTS, Generator, Scale, last_name};

pub const PREFIX: &str = "tpcc";

pub const WAREHOUSE: &str = "warehouse";
pub const DISTRICT: &str = "district";
pub const CUSTOMER: &str = "customer";
pub const HISTORY: &str = "history";
pub const ORDER: &str = "order";
pub const NEW_ORDER: &str = "new_order";
pub const ORDER_LINE: &str = "order_line";
pub const ITEM: &str = "item";
pub const STOCK: &str = "stock";
// These three columns are counters with their own keys. YTD means year to date.
pub const W_YTD: &str = "w_ytd";
pub const D_YTD: &str = "d_ytd";
pub const D_NEXT_O_ID: &str = "d_next_o_id";

pub type Rows = BTreeMap<Bytes, Bytes>;

#[derive(Default, Serialize, Deserialize)]
pub struct Customer {
    pub balance: i64,
    pub ytd_payment: i64,
    pub payments: i64,
    pub has_bad_credit: bool,
    pub data: String,
    pub filler: String,
}

#[derive(Default, Serialize, Deserialize)]
pub struct History {
    /// The customer's warehouse, district and number.
    pub customer: [i64; 3],
    pub amount: i64,
    pub data: String,
}

#[derive(Default, Serialize, Deserialize)]
pub struct Order {
    pub customer: i64,
    pub lines: i64,
    pub is_local: bool,
}

#[derive(Default, Serialize, Deserialize)]
pub struct OrderLine {
    /// The supplying warehouse and the item.
    pub stock: [i64; 2],
    pub quantity: i64,
    pub amount: i64,
    pub district_info: String,
}

#[derive(Serialize, Deserialize)]
pub struct Item {
    pub price: i64,
    pub filler: String,
}

#[derive(Default, Serialize, Deserialize)]
pub struct Stock {
    pub quantity: i64,
    pub ytd: i64,
    pub orders: i64,
    pub remote_orders: i64,
    pub district_info: [String; DISTRICTS as usize],
    pub filler: String,
}

/// Returns the key of a row. `id` begins with the warehouse.
pub fn key(table: &str, id: &[i64]) -> Bytes {
    let mut elements = vec![Element::String(PREFIX.to_owned())];
    elements.extend(id.iter().map(|number| Element::Int(i128::from(*number))));
    elements.insert(2, Element::String(table.to_owned()));
    tuple::encode(&elements)
}

/// Returns the prefix of a last name in the index of customers. The first name and the customer's number follow it.
pub fn name_prefix(warehouse: i64, district: i64, name: &str) -> Bytes {
    [
        key("customer_name", &[warehouse, district]),
        tuple::pack::<String>(name),
    ]
    .concat()
    .into()
}

pub fn encode(row: &impl Serialize) -> Result<Bytes> {
    serde_json::to_vec(row)
        .map(Bytes::from)
        .map_err(|error| Error::invalid(error.to_string()))
}

/// Returns the rows of a warehouse (clause 4.3.3.1), without orders and payments.
pub fn initial_rows(scale: Scale, warehouse: i64) -> Result<Rows> {
    // Each warehouse has a copy of the same items.
    let mut catalogue = Generator::new(scale, 0);
    let mut random = Generator::new(scale, warehouse.unsigned_abs());
    let mut rows = Rows::new();
    rows.insert(key(WAREHOUSE, &[warehouse]), encode(&random.text(50..=85))?);
    for number in 1..=scale.items {
        let item = Item {
            price: catalogue.uniform(100..=10_000),
            filler: catalogue.text(40..=74),
        };
        let stock = Stock {
            quantity: random.uniform(10..=100),
            district_info: std::array::from_fn(|_| random.text(24..=24)),
            filler: random.text(26..=50),
            ..Stock::default()
        };
        rows.insert(key(ITEM, &[warehouse, number]), encode(&item)?);
        rows.insert(key(STOCK, &[warehouse, number]), encode(&stock)?);
    }
    for district in 1..=DISTRICTS {
        rows.insert(
            key(DISTRICT, &[warehouse, district]),
            encode(&random.text(50..=85))?,
        );
        rows.insert(key(D_NEXT_O_ID, &[warehouse, district]), encode(&1)?);
        for number in 1..=scale.customers {
            let customer = Customer {
                has_bad_credit: random.percent(10),
                data: random.text(300..=500),
                filler: random.text(100..=140),
                ..Customer::default()
            };
            rows.insert(
                key(CUSTOMER, &[warehouse, district, number]),
                encode(&customer)?,
            );
            let name = if number <= scale.last_names {
                last_name(number - 1)
            } else {
                random.last_name(C_LOAD)
            };
            let suffix = tuple::pack::<(String, i64)>((random.text(8..=16), number));
            rows.insert(
                [name_prefix(warehouse, district, &name), suffix]
                    .concat()
                    .into(),
                encode(&number)?,
            );
        }
    }
    Ok(rows)
}
