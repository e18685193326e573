//! The rows of the section in three nodes of kvorum. A key begins with the third of its table in which it lies, so each
//! table is spread over three shards.

use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use kvorum::Client;
use kvorum::client::{Record, ScanOptions, Txn};
use rand::SeedableRng;
use rand::rngs::SmallRng;
use tokio::time::sleep;

use super::loads::{ROWS, ReadThenWrite, RowId, Table};
use crate::Result;
use crate::servers::{ServerSetup, Servers};

const PARTS: u64 = 3;
/// The time in which the placement driver spreads the leaders.
const SETTLE_TIME: Duration = Duration::from_secs(2);
/// Contended transactions must not fail.
const DEADLINE: Duration = Duration::from_secs(60);

pub struct KvorumStore {
    pub servers: Servers,
    client: Client,
}

fn part_of(row: RowId) -> u64 {
    row.number * PARTS / row.table.end()
}

fn prefix(part: u64, table: Table) -> String {
    format!("{part}/{}/", table as u8)
}

fn key(row: RowId) -> String {
    format!("{}{:014}", prefix(part_of(row), row.table), row.number)
}

fn values(records: Vec<Option<Record>>) -> kvorum::Result<Vec<i64>> {
    let value = |record: Option<Record>| {
        record
            .ok_or_else(|| kvorum::Error::invalid("a row is missing"))?
            .counter()
    };
    records.into_iter().map(value).collect()
}

impl KvorumStore {
    /// `shards` is 1 or 3.
    pub async fn start(program: &Path, shards: u32) -> Result<Self> {
        let split_keys = (1..shards).map(|part| format!("{part}/")).collect();
        let setup = ServerSetup {
            split_keys,
            serves_etcd: false,
            ..ServerSetup::new(3, shards)
        };
        let servers = Servers::kvorum(program, setup).await?;
        sleep(SETTLE_TIME).await;
        servers.pause_placement().await?;
        let client = Client::builder()
            .endpoints(servers.endpoints.clone())
            .deadline(DEADLINE)
            .connect()
            .await?;
        Ok(Self { servers, client })
    }

    pub async fn transact(&self, body: ReadThenWrite<'_>) -> Result<()> {
        let keys: &Vec<String> = &body.reads.iter().copied().map(key).collect();
        let ReadThenWrite { locks, compute, .. } = body;
        let attempt = |txn: Txn| async move {
            let records = if keys.is_empty() {
                Vec::new()
            } else if locks {
                txn.get_many_for_update(keys).await?
            } else {
                txn.get_many(keys).await?
            };
            compute(&values(records)?)
                .iter()
                .try_for_each(|write| txn.put(key(write.row), write.value.to_string()))
        };
        self.client.transact(attempt).await?;
        Ok(())
    }

    pub async fn read(&self, rows: &[RowId]) -> Result<Vec<i64>> {
        let keys: &Vec<String> = &rows.iter().copied().map(key).collect();
        let read = self
            .client
            .read_only(|txn| async move { txn.get_many(keys).await })
            .await?;
        Ok(values(read.value)?)
    }

    pub async fn scan(&self, first: RowId, count: u64) -> Result<Vec<i64>> {
        let last = first.table.row(first.number + count - 1);
        let mut values = Vec::new();
        for part in part_of(first)..=part_of(last) {
            let mut options = ScanOptions::from(key(first).max(prefix(part, first.table)));
            options.prefix = prefix(part, first.table).into();
            let mut rows = self
                .client
                .scan(options.limit_rows(count - values.len() as u64));
            while let Some(row) = rows.next().await {
                values.push(row?.record.counter()?);
            }
        }
        Ok(values)
    }

    pub async fn write_blobs(&self) -> Result<()> {
        let value = &crate::data::value(&mut SmallRng::seed_from_u64(0));
        for first in (0..ROWS).step_by(1000) {
            let write = |txn: Txn| async move {
                (first..first + 1000)
                    .try_for_each(|number| txn.put(key(Table::Blob.row(number)), value.clone()))
            };
            self.client.transact(write).await?;
        }
        Ok(())
    }

    pub async fn put(&self, row: RowId, value: Bytes) -> Result<()> {
        self.client.put(key(row), value).await?;
        Ok(())
    }

    pub async fn put_two(&self, rows: [RowId; 2], value: Bytes) -> Result<()> {
        let value = &value;
        let write = |txn: Txn| async move {
            rows.iter()
                .try_for_each(|row| txn.put(key(*row), value.clone()))
        };
        self.client.transact(write).await?;
        Ok(())
    }

    pub async fn get(&self, row: RowId) -> Result<()> {
        self.client.get(key(row)).await?.ok_or("a row is missing")?;
        Ok(())
    }
}
