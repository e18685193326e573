//! New-Order (clause 2.4) and Payment (clause 2.5). All attempts of a transaction have the same input.

use std::collections::BTreeMap;

use bytes::Bytes;
use kvorum::client::{Record, ScanOptions, Txn};
use kvorum::{Error, Result};
use kvorum_types::printable;
use serde::de::DeserializeOwned;

use super::random::{C_RUN, DISTRICTS, Generator};
use super::schema::{
    CUSTOMER, Customer, D_NEXT_O_ID, D_YTD, DISTRICT, HISTORY, History, ITEM, Item, NEW_ORDER,
    ORDER, ORDER_LINE, Order, OrderLine, STOCK, Stock, W_YTD, WAREHOUSE, encode, key, name_prefix,
};

/// A number that no item has.
const UNUSED_ITEM: i64 = 0;

pub enum Abort {
    /// The intended rollback of a New-Order.
    UnusedItem,
    Store(Error),
}

impl From<Error> for Abort {
    fn from(error: Error) -> Self {
        Self::Store(error)
    }
}

/// Reads keys together, and returns the records that exist.
async fn read(txn: &Txn, keys: Vec<Bytes>) -> Result<BTreeMap<Bytes, Record>> {
    let records = txn.get_many(keys.clone()).await?;
    Ok(keys
        .into_iter()
        .zip(records)
        .filter_map(|(key, record)| record.map(|record| (key, record)))
        .collect())
}

fn decode<T: DeserializeOwned>(records: &BTreeMap<Bytes, Record>, key: &Bytes) -> Result<T> {
    records
        .get(key)
        .ok_or_else(|| Error::corrupt(format!("the row {} is missing", printable(key))))?
        .json()
}

struct LineInput {
    supplier: i64,
    item: i64,
    quantity: i64,
}

pub struct NewOrder {
    warehouse: i64,
    district: i64,
    customer: i64,
    lines: Vec<LineInput>,
}

impl NewOrder {
    pub fn new(random: &mut Generator, warehouse: i64) -> Self {
        let count = random.uniform(5..=15);
        let rolls_back = random.percent(1);
        let lines = (1..=count)
            .map(|number| LineInput {
                supplier: random.warehouse(warehouse, 1),
                item: if rolls_back && number == count {
                    UNUSED_ITEM
                } else {
                    random.item()
                },
                quantity: random.uniform(1..=10),
            })
            .collect();
        Self {
            warehouse,
            district: random.uniform(1..=DISTRICTS),
            customer: random.customer(),
            lines,
        }
    }

    pub async fn execute(&self, txn: Txn) -> Result<(), Abort> {
        let Self {
            warehouse,
            district,
            customer,
            ..
        } = *self;
        let next_key = key(D_NEXT_O_ID, &[warehouse, district]);
        let next = txn.get_for_update(next_key.clone()).await?;
        let id = next
            .ok_or_else(|| Error::corrupt("a district has no D_NEXT_O_ID"))?
            .counter()?;
        txn.put(next_key, encode(&(id + 1))?)?;
        // The specification reads these three rows only for the terminal's output.
        let mut keys = vec![
            key(WAREHOUSE, &[warehouse]),
            key(DISTRICT, &[warehouse, district]),
            key(CUSTOMER, &[warehouse, district, customer]),
        ];
        for line in &self.lines {
            keys.extend([
                key(ITEM, &[warehouse, line.item]),
                key(STOCK, &[line.supplier, line.item]),
            ]);
        }
        let records = read(&txn, keys).await?;
        let is_local = self.lines.iter().all(|line| line.supplier == warehouse);
        let order = Order {
            customer,
            lines: self.lines.len() as i64,
            is_local,
        };
        txn.put(key(ORDER, &[warehouse, district, id]), encode(&order)?)?;
        txn.put(key(NEW_ORDER, &[warehouse, district, id]), encode(&true)?)?;
        // Several lines can have the same item.
        let mut stocks: BTreeMap<Bytes, Stock> = BTreeMap::new();
        for (
            number,
            &LineInput {
                supplier,
                item,
                quantity,
            },
        ) in (1_i64..).zip(&self.lines)
        {
            let item_key = key(ITEM, &[warehouse, item]);
            let stock_key = key(STOCK, &[supplier, item]);
            if item == UNUSED_ITEM && !records.contains_key(&item_key) {
                return Err(Abort::UnusedItem);
            }
            let stock = stocks
                .entry(stock_key.clone())
                .or_insert(decode(&records, &stock_key)?);
            stock.quantity -= quantity;
            if stock.quantity < 10 {
                stock.quantity += 91;
            }
            stock.ytd += quantity;
            stock.orders += 1;
            stock.remote_orders += i64::from(supplier != warehouse);
            txn.put(stock_key, encode(&*stock)?)?;
            let line = OrderLine {
                stock: [supplier, item],
                quantity,
                amount: quantity * decode::<Item>(&records, &item_key)?.price,
                district_info: stock.district_info[district as usize - 1].clone(),
            };
            txn.put(
                key(ORDER_LINE, &[warehouse, district, id, number]),
                encode(&line)?,
            )?;
        }
        Ok(())
    }
}

enum CustomerSelector {
    Number(i64),
    LastName(String),
}

pub struct Payment {
    warehouse: i64,
    district: i64,
    /// The customer's warehouse and district.
    home: [i64; 2],
    customer: CustomerSelector,
    amount: i64,
    /// A random ID for the row in the history, which has no primary key in the specification.
    id: i64,
}

impl Payment {
    pub fn new(random: &mut Generator, warehouse: i64) -> Self {
        let district = random.uniform(1..=DISTRICTS);
        let home_warehouse = random.warehouse(warehouse, 15);
        let home_district = if home_warehouse == warehouse {
            district
        } else {
            random.uniform(1..=DISTRICTS)
        };
        let customer = if random.percent(60) {
            CustomerSelector::LastName(random.last_name(C_RUN))
        } else {
            CustomerSelector::Number(random.customer())
        };
        let amount = random.uniform(100..=500_000);
        let id = random.uniform(0..=i64::MAX);
        Self {
            warehouse,
            district,
            home: [home_warehouse, home_district],
            customer,
            amount,
            id,
        }
    }

    pub async fn execute(&self, txn: Txn) -> Result<()> {
        let Self {
            warehouse,
            district,
            home: [home_warehouse, home_district],
            amount,
            id,
            ..
        } = *self;
        let number: i64 = match &self.customer {
            CustomerSelector::Number(number) => *number,
            CustomerSelector::LastName(name) => {
                let options = ScanOptions::prefix(name_prefix(home_warehouse, home_district, name));
                let rows = txn.scan(options).collect_rows().await?;
                let middle = rows.get(rows.len().saturating_sub(1) / 2);
                middle
                    .ok_or_else(|| Error::corrupt(format!("no customer is named {name}")))?
                    .record
                    .json()?
            }
        };
        let payer = [home_warehouse, home_district, number];
        let keys = [
            key(WAREHOUSE, &[warehouse]),
            key(DISTRICT, &[warehouse, district]),
            key(CUSTOMER, &payer),
        ];
        let records = read(&txn, keys.to_vec()).await?;
        let [warehouse_key, district_key, customer_key] = keys;
        let mut customer: Customer = decode(&records, &customer_key)?;
        customer.balance -= amount;
        customer.ytd_payment += amount;
        customer.payments += 1;
        if customer.has_bad_credit {
            let data = format!(
                "{payer:?} {district} {warehouse} {amount} {}",
                customer.data
            );
            customer.data = data.chars().take(500).collect();
        }
        txn.put(customer_key, encode(&customer)?)?;
        txn.add(key(W_YTD, &[warehouse]), amount)?;
        txn.add(key(D_YTD, &[warehouse, district]), amount)?;
        // The first ten letters of these rows serve as their names.
        let names: [String; 2] = [
            decode(&records, &warehouse_key)?,
            decode(&records, &district_key)?,
        ];
        let history = History {
            customer: payer,
            amount,
            data: format!("{:.10}    {:.10}", names[0], names[1]),
        };
        txn.put(key(HISTORY, &[warehouse, district, id]), encode(&history)?)
    }
}
