//! The loads of the section, and their invariants. Each row has a table, a number and an integer value.

use std::time::Duration;

use rand::RngExt;
use rand::rngs::SmallRng;
use rand::seq::index::sample;

use super::kvorum_store::KvorumStore;
use super::postgres_store::PostgresStore;
use crate::Result;

/// The number of clients of the loads that also run on PostgreSQL.
pub const SQL_CLIENTS: usize = 16;
/// The number of accounts, of items, and of rows for puts.
pub const ROWS: u64 = 10_000;
const HOT_ACCOUNTS: u64 = 10;
const COUNTERS: u64 = 10;
const LINES_PER_ORDER: u64 = 10;
const SCANNED_ROWS: u64 = 100;
const POPULATED_ROWS_PER_TXN: usize = 125;
const BALANCE: i64 = 1000;
const STOCK: i64 = 1_000_000;
const PRICE: i64 = 7;
/// The rows of an order are numbered with its counter times this.
const ROWS_PER_COUNTER: u64 = 10_000_000_000;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Table {
    Account,
    HotAccount,
    Counter,
    Item,
    Stock,
    Order,
    OrderLine,
    /// Random values of 256 bytes, only in kvorum.
    Blob,
}

impl Table {
    /// Returns the end of the table's row numbers. Each shard has an equal part of them.
    pub fn end(self) -> u64 {
        match self {
            Self::Account | Self::Item | Self::Stock | Self::Blob => ROWS,
            Self::HotAccount => HOT_ACCOUNTS,
            Self::Counter => COUNTERS,
            Self::Order | Self::OrderLine => COUNTERS * ROWS_PER_COUNTER,
        }
    }

    pub fn row(self, number: u64) -> RowId {
        RowId {
            table: self,
            number,
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct RowId {
    pub table: Table,
    pub number: u64,
}

#[derive(Clone, Copy)]
pub struct RowWrite {
    pub row: RowId,
    pub value: i64,
}

/// A transaction that reads rows with one call, and then writes rows with another one.
pub struct ReadThenWrite<'a> {
    pub reads: &'a [RowId],
    pub locks: bool,
    /// Returns the writes for the values of `reads`.
    pub compute: &'a (dyn Fn(&[i64]) -> Vec<RowWrite> + Sync),
}

pub enum Store {
    Kvorum(Box<KvorumStore>),
    Postgres(Box<PostgresStore>),
}

impl Store {
    pub fn cpu_time(&self) -> Result<Duration> {
        match self {
            Self::Kvorum(store) => store.servers.cpu_time(),
            Self::Postgres(store) => store.cpu_time(),
        }
    }

    /// Repeats the transaction until it is committed.
    async fn transact(&self, client: usize, txn: ReadThenWrite<'_>) -> Result<()> {
        match self {
            Self::Kvorum(store) => store.transact(txn).await,
            Self::Postgres(store) => store.transact(client, txn).await,
        }
    }

    async fn read(&self, client: usize, rows: &[RowId]) -> Result<Vec<i64>> {
        match self {
            Self::Kvorum(store) => store.read(rows).await,
            Self::Postgres(store) => store.read(client, rows).await,
        }
    }

    /// Returns the values of the existing rows among `count` consecutive ones.
    async fn scan(&self, client: usize, first: RowId, count: u64) -> Result<Vec<i64>> {
        match self {
            Self::Kvorum(store) => store.scan(first, count).await,
            Self::Postgres(store) => store.scan(client, first, count).await,
        }
    }

    fn kvorum(&self) -> Result<&KvorumStore> {
        match self {
            Self::Kvorum(store) => Ok(store),
            Self::Postgres(_) => Err("this load runs only on kvorum".into()),
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TxnLoad {
    TwoPuts,
    Put,
    Get,
    Transfer,
    HotTransfer,
    LockingTransfer,
    Order,
    ReadTen,
    Scan,
}

impl TxnLoad {
    pub const WITH_POSTGRES: [Self; 6] = [
        Self::Transfer,
        Self::HotTransfer,
        Self::LockingTransfer,
        Self::Order,
        Self::ReadTen,
        Self::Scan,
    ];

    pub fn name(self) -> &'static str {
        match self {
            Self::TwoPuts => "transaction of two puts",
            Self::Put => "put",
            Self::Get => "balanced get",
            Self::Transfer => "transfer",
            Self::HotTransfer => "ten hot accounts",
            Self::LockingTransfer => "ten hot accounts with locking reads",
            Self::Order => "order",
            Self::ReadTen => "read of ten keys",
            Self::Scan => "scan of 100 rows",
        }
    }

    pub fn runs_on_postgres(self) -> bool {
        Self::WITH_POSTGRES.contains(&self)
    }

    pub fn clients(self) -> usize {
        match self {
            Self::TwoPuts | Self::Put => 256,
            Self::Get => 64,
            _ => SQL_CLIENTS,
        }
    }

    pub async fn execute(self, store: &Store, client: usize, random: &mut SmallRng) -> Result<()> {
        match self {
            Self::TwoPuts => {
                // Rows at this distance are in different shards.
                let first = random.random_range(0..ROWS / 2);
                let rows = [first, first + ROWS / 2].map(|number| Table::Blob.row(number));
                store
                    .kvorum()?
                    .put_two(rows, crate::data::value(random))
                    .await
            }
            Self::Put => {
                let row = Table::Blob.row(random.random_range(0..ROWS));
                store.kvorum()?.put(row, crate::data::value(random)).await
            }
            Self::Get => {
                store
                    .kvorum()?
                    .get(Table::Blob.row(random.random_range(0..ROWS)))
                    .await
            }
            Self::Transfer => {
                transfer(store, client, &choose(Table::Account, 2, random), false).await
            }
            Self::HotTransfer => {
                transfer(store, client, &choose(Table::HotAccount, 2, random), false).await
            }
            Self::LockingTransfer => {
                transfer(store, client, &choose(Table::HotAccount, 2, random), true).await
            }
            Self::Order => {
                let counter = random.random_range(0..COUNTERS);
                order(
                    store,
                    client,
                    counter,
                    &choose(Table::Item, LINES_PER_ORDER, random),
                )
                .await
            }
            Self::ReadTen => expect_prices(
                &store.read(client, &choose(Table::Item, 10, random)).await?,
                10,
            ),
            Self::Scan => {
                let first = Table::Item.row(random.random_range(0..=ROWS - SCANNED_ROWS));
                expect_prices(
                    &store.scan(client, first, SCANNED_ROWS).await?,
                    SCANNED_ROWS,
                )
            }
        }
    }
}

/// Returns different rows in a random order.
fn choose(table: Table, count: u64, random: &mut SmallRng) -> Vec<RowId> {
    sample(random, table.end() as usize, count as usize)
        .iter()
        .map(|number| table.row(number as u64))
        .collect()
}

fn expect_prices(values: &[i64], count: u64) -> Result<()> {
    if values.len() as u64 != count || values.iter().any(|value| *value != PRICE) {
        return Err(
            format!("expected {count} items with the price {PRICE}, but read {values:?}").into(),
        );
    }
    Ok(())
}

async fn transfer(store: &Store, client: usize, accounts: &[RowId], locks: bool) -> Result<()> {
    let compute = |balances: &[i64]| {
        vec![
            RowWrite {
                row: accounts[0],
                value: balances[0] - 1,
            },
            RowWrite {
                row: accounts[1],
                value: balances[1] + 1,
            },
        ]
    };
    store
        .transact(
            client,
            ReadThenWrite {
                reads: accounts,
                locks,
                compute: &compute,
            },
        )
        .await
}

/// Reads a counter, and the price and stock of ten items. Updates the counter and the stock, and inserts the order
/// with its lines.
async fn order(store: &Store, client: usize, counter: u64, items: &[RowId]) -> Result<()> {
    let mut reads = vec![Table::Counter.row(counter)];
    reads.extend(
        items
            .iter()
            .flat_map(|item| [*item, Table::Stock.row(item.number)]),
    );
    let compute = |values: &[i64]| {
        let first_row = counter * ROWS_PER_COUNTER + values[0].unsigned_abs() * LINES_PER_ORDER;
        let mut writes = vec![RowWrite {
            row: reads[0],
            value: values[0] + 1,
        }];
        let mut total = 0;
        for ((item, read), line) in items.iter().zip(values[1..].chunks(2)).zip(first_row..) {
            writes.push(RowWrite {
                row: Table::Stock.row(item.number),
                value: read[1] - 1,
            });
            writes.push(RowWrite {
                row: Table::OrderLine.row(line),
                value: read[0],
            });
            total += read[0];
        }
        writes.push(RowWrite {
            row: Table::Order.row(first_row),
            value: total,
        });
        writes
    };
    store
        .transact(
            client,
            ReadThenWrite {
                reads: &reads,
                locks: false,
                compute: &compute,
            },
        )
        .await
}

pub async fn populate(store: &Store) -> Result<()> {
    let tables = [
        (Table::Account, BALANCE),
        (Table::HotAccount, BALANCE),
        (Table::Counter, 0),
        (Table::Item, PRICE),
        (Table::Stock, STOCK),
    ];
    for (table, value) in tables {
        let writes: Vec<RowWrite> = (0..table.end())
            .map(|number| RowWrite {
                row: table.row(number),
                value,
            })
            .collect();
        for chunk in writes.chunks(POPULATED_ROWS_PER_TXN) {
            store
                .transact(
                    0,
                    ReadThenWrite {
                        reads: &[],
                        locks: false,
                        compute: &|_| chunk.to_vec(),
                    },
                )
                .await?;
        }
    }
    match store {
        Store::Kvorum(store) => store.write_blobs().await,
        Store::Postgres(store) => store.analyze().await,
    }
}

/// Checks that no money was lost, and that each of the `orders` has taken effect exactly once.
pub async fn check_invariants(store: &Store, orders: u64) -> Result<()> {
    let lines = (orders * LINES_PER_ORDER).cast_signed();
    let sums = [
        (Table::Account, ROWS.cast_signed() * BALANCE),
        (Table::HotAccount, HOT_ACCOUNTS.cast_signed() * BALANCE),
        (Table::Counter, orders.cast_signed()),
        (Table::Stock, ROWS.cast_signed() * STOCK - lines),
        (Table::Order, lines * PRICE),
        (Table::OrderLine, lines * PRICE),
    ];
    for (table, expected) in sums {
        let sum: i64 = store.scan(0, table.row(0), table.end()).await?.iter().sum();
        if sum != expected {
            return Err(format!(
                "after {orders} orders, the sum of the table {table:?} is {sum}, not {expected}"
            )
            .into());
        }
    }
    Ok(())
}
