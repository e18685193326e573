//! The rows of the section in three members of etcd. All requests go to the leader, where they are cheapest.
//!
//! A transaction reads its rows with one call. A second call writes, on the condition that these rows are unchanged.

use std::path::Path;

use etcd_client::{
    Client, Compare, CompareOp, GetOptions, KeyValue, KvClient, Txn, TxnOp, TxnOpResponse,
};

use super::loads::{ReadThenWrite, RowId, RowWrite};
use crate::Result;
use crate::servers::Servers;
use crate::system::{LEADER_CONNECTIONS, etcd_leader};

pub struct EtcdStore {
    pub servers: Servers,
    connections: Vec<Client>,
}

fn key(row: RowId) -> String {
    format!("{}/{:014}", row.table as u8, row.number)
}

fn value_of(record: &KeyValue) -> Result<i64> {
    Ok(record.value_str()?.parse()?)
}

impl EtcdStore {
    pub async fn start(program: &Path) -> Result<Self> {
        let servers = Servers::etcd(program, None).await?;
        let leader = &servers.etcd_endpoints[etcd_leader(&servers.etcd_endpoints).await?];
        let mut connections = Vec::new();
        for _ in 0..LEADER_CONNECTIONS {
            connections.push(Client::connect([leader], None).await?);
        }
        Ok(Self {
            servers,
            connections,
        })
    }

    fn connection(&self, client: usize) -> KvClient {
        self.connections[client % self.connections.len()].kv_client()
    }

    /// Reads rows at one revision.
    async fn records(&self, client: usize, rows: &[RowId]) -> Result<Vec<KeyValue>> {
        let gets: Vec<TxnOp> = rows.iter().map(|row| TxnOp::get(key(*row), None)).collect();
        let read = Txn::new().and_then(gets);
        let reply = self.connection(client).txn(read).await?;

        let mut records = Vec::new();
        for response in reply.op_responses() {
            let TxnOpResponse::Get(mut found) = response else {
                return Err("etcd has answered a get with another operation".into());
            };
            records.push(found.take_kvs().pop().ok_or("a row is missing")?);
        }
        Ok(records)
    }

    pub async fn transact(&self, client: usize, txn: ReadThenWrite<'_>) -> Result<()> {
        if txn.locks {
            return Err("etcd has no locking reads".into());
        }
        loop {
            let records = self.records(client, txn.reads).await?;
            let values: Vec<i64> = records.iter().map(value_of).collect::<Result<_>>()?;

            let is_unchanged = |record: &KeyValue| {
                Compare::mod_revision(record.key(), CompareOp::Equal, record.mod_revision())
            };
            let conditions: Vec<Compare> = records.iter().map(is_unchanged).collect();
            let puts: Vec<TxnOp> = (txn.compute)(&values)
                .iter()
                .map(|write| TxnOp::put(key(write.row), write.value.to_string(), None))
                .collect();
            let commit = Txn::new().when(conditions).and_then(puts);
            if self.connection(client).txn(commit).await?.succeeded() {
                return Ok(());
            }
        }
    }

    pub async fn read(&self, client: usize, rows: &[RowId]) -> Result<Vec<i64>> {
        let records = self.records(client, rows).await?;
        records.iter().map(value_of).collect()
    }

    pub async fn read_one(&self, client: usize, row: RowId) -> Result<i64> {
        let reply = self.connection(client).get(key(row), None).await?;
        value_of(reply.kvs().first().ok_or("a row is missing")?)
    }

    pub async fn write_one(&self, client: usize, write: RowWrite) -> Result<()> {
        let value = write.value.to_string();
        let mut connection = self.connection(client);
        connection.put(key(write.row), value, None).await?;
        Ok(())
    }

    pub async fn scan(&self, client: usize, first: RowId, count: u64) -> Result<Vec<i64>> {
        let end = first.table.row(first.number + count);
        let range = GetOptions::new().with_range(key(end));
        let reply = self.connection(client).get(key(first), Some(range)).await?;
        reply.kvs().iter().map(value_of).collect()
    }
}
