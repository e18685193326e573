//! A common interface to the systems that the benchmarks compare: kvorum and etcd.

use std::fmt;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use etcd_client::{Compare, CompareOp, GetOptions, Txn, TxnOp};
use kvorum::client::{ReadAt, ReadPolicy, ScanOptions};
use kvorum::types::NodeId;

use crate::Result;

/// The number of connections to etcd's leader. With fewer, etcd's client would be the bottleneck.
const LEADER_CONNECTIONS: usize = 4;
/// The number of connections to each etcd member if reads use all members. Each member then serves only a
/// third of the reads, so it needs fewer connections than a leader that serves all reads. More connections
/// would be less efficient, because fewer requests could share a packet.
const MEMBER_CONNECTIONS: usize = 2;

const BOUND: Duration = Duration::from_secs(5);

/// A client of one of the compared systems. Cheap to clone.
#[derive(Clone)]
pub enum System {
    /// The kvorum clients. With `RoundRobin`, there is one client for each node.
    Kvorum(Arc<Vec<kvorum::Client>>, ReadTarget),
    /// The etcd clients. With `RoundRobin`, they are connected to all members, otherwise only to the leader,
    /// where requests are cheapest.
    Etcd(Arc<Vec<etcd_client::Client>>, ReadTarget),
    /// Empty calls over kvorum's transport, which show its maximum rate.
    EmptyCalls(kvorum::Client),
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum ReadTarget {
    Leader,
    /// All replicas, selected by the load balancer of kvorum's client.
    Balanced,
    /// All replicas in turn, even if one of them is slow.
    RoundRobin,
}

impl fmt::Display for ReadTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Leader => "leader",
            Self::Balanced => "balanced",
            Self::RoundRobin => "in turn",
        })
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Consistency {
    /// The read sees every write that was acknowledged before it began.
    Linearizable,
    /// The read may return slightly old data, up to a maximum age. For etcd, this is a serializable read,
    /// which has no maximum age.
    Bounded,
}

/// When a transaction locks the key that it reads.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Locking {
    Never,
    Automatic,
    Explicit,
}

impl System {
    pub async fn kvorum(endpoints: &[String], policy: ReadPolicy) -> Result<Self> {
        let reads = match policy {
            ReadPolicy::Leader => ReadTarget::Leader,
            ReadPolicy::Balanced | ReadPolicy::Nearest => ReadTarget::Balanced,
        };
        let client = kvorum::Client::builder()
            .endpoints(endpoints.iter().cloned())
            .read_policy(policy)
            .connect()
            .await?;
        Ok(Self::Kvorum(Arc::new(vec![client]), reads))
    }

    /// Connects to kvorum with one client for each node. Reads use the clients in turn, so a slow node
    /// receives as many reads as the others.
    pub async fn kvorum_round_robin(endpoints: &[String], nodes: &[u64]) -> Result<Self> {
        let mut clients = Vec::new();
        for node in nodes {
            let builder = kvorum::Client::builder().endpoints(endpoints.iter().cloned());
            clients.push(builder.prefer_node(NodeId(*node)).connect().await?);
        }
        Ok(Self::Kvorum(Arc::new(clients), ReadTarget::RoundRobin))
    }

    /// Connects several clients of kvorum, which share no connections.
    pub async fn kvorum_with_connections(endpoints: &[String], connections: usize) -> Result<Self> {
        let mut clients = Vec::new();
        for _ in 0..connections {
            let builder = kvorum::Client::builder().endpoints(endpoints.iter().cloned());
            clients.push(builder.read_policy(ReadPolicy::Leader).connect().await?);
        }
        Ok(Self::Kvorum(Arc::new(clients), ReadTarget::Leader))
    }

    pub async fn etcd(endpoints: &[String]) -> Result<Self> {
        Self::etcd_with_connections(endpoints, LEADER_CONNECTIONS).await
    }

    pub async fn etcd_with_connections(endpoints: &[String], connections: usize) -> Result<Self> {
        let leader = &endpoints[etcd_leader(endpoints).await?];
        let mut clients = Vec::new();
        for _ in 0..connections {
            clients.push(etcd_client::Client::connect([leader], None).await?);
        }
        Ok(Self::Etcd(Arc::new(clients), ReadTarget::Leader))
    }

    /// Connects to all members of etcd. Reads use the members in turn.
    pub async fn etcd_round_robin(endpoints: &[String]) -> Result<Self> {
        let mut clients = Vec::new();
        for _ in 0..MEMBER_CONNECTIONS {
            for endpoint in endpoints {
                clients.push(etcd_client::Client::connect([endpoint], None).await?);
            }
        }
        Ok(Self::Etcd(Arc::new(clients), ReadTarget::RoundRobin))
    }

    /// For kvorum, returns a system that makes empty calls over the same transport. For other systems,
    /// returns the system itself.
    pub fn empty_calls(&self) -> Self {
        match self {
            Self::Kvorum(clients, _) => Self::EmptyCalls(clients[0].clone()),
            Self::Etcd(..) | Self::EmptyCalls(_) => self.clone(),
        }
    }

    pub fn name(&self) -> &'static str {
        match self {
            Self::Kvorum(..) => "kvorum",
            Self::Etcd(..) => "etcd",
            Self::EmptyCalls(_) => "empty calls",
        }
    }

    pub fn reads(&self) -> Option<ReadTarget> {
        match self {
            Self::Kvorum(_, reads) | Self::Etcd(_, reads) => Some(*reads),
            Self::EmptyCalls(_) => None,
        }
    }

    /// Writes a value. The write is acknowledged when a majority has synced it. `client` selects the connection.
    pub async fn put(&self, client: usize, key: String, value: Bytes) -> Result<()> {
        match self {
            Self::Kvorum(clients, _) => {
                clients[client % clients.len()].put(key, value).await?;
            }
            Self::Etcd(clients, _) => {
                clients[client % clients.len()]
                    .kv_client()
                    .put(key, value, None)
                    .await?;
            }
            Self::EmptyCalls(kvorum) => kvorum.connection().empty(value).await?,
        }
        Ok(())
    }

    /// Reads a value, and returns the id of the kvorum node that served it. `iteration` selects the connection.
    ///
    /// # Errors
    ///
    /// A missing key is an error, because all keys were written before.
    pub async fn get(
        &self,
        iteration: usize,
        key: String,
        level: Consistency,
    ) -> Result<Option<u64>> {
        let (found, node) = match self {
            Self::Kvorum(clients, _) => {
                let at = match level {
                    Consistency::Linearizable => ReadAt::Latest,
                    Consistency::Bounded => ReadAt::Bounded {
                        max_staleness_ms: BOUND.as_millis() as u64,
                    },
                };
                let reply = clients[iteration % clients.len()].read(key, at).await?;
                (
                    reply.record.is_some(),
                    reply.read_info.map(|info| info.node.0),
                )
            }
            Self::Etcd(clients, _) => {
                let options = match level {
                    Consistency::Linearizable => None,
                    Consistency::Bounded => Some(GetOptions::new().with_serializable()),
                };
                let reply = clients[iteration % clients.len()]
                    .kv_client()
                    .get(key, options)
                    .await?;
                (!reply.kvs().is_empty(), None)
            }
            Self::EmptyCalls(kvorum) => {
                kvorum.connection().empty(key).await?;
                (true, None)
            }
        };
        if found {
            Ok(node)
        } else {
            Err("a key is missing, although it was written".into())
        }
    }

    /// Reads up to `rows` rows of a range whose first key exists.
    pub async fn scan(&self, client: usize, keys: Range<String>, rows: u64) -> Result<()> {
        let found = match self {
            Self::Kvorum(clients, _) => {
                let options = ScanOptions::range(keys.start, keys.end).limit_rows(rows);
                clients[0].scan(options).collect_rows().await?.len()
            }
            Self::Etcd(clients, _) => {
                let options = GetOptions::new()
                    .with_range(keys.end)
                    .with_limit(rows as i64);
                clients[client % clients.len()]
                    .kv_client()
                    .get(keys.start, Some(options))
                    .await?
                    .kvs()
                    .len()
            }
            Self::EmptyCalls(_) => return Err("scans can't be measured with empty calls".into()),
        };
        if found > 0 {
            Ok(())
        } else {
            Err("a range is empty, although its keys were written".into())
        }
    }

    pub async fn defragment(&self, client: usize) -> Result<()> {
        let Self::Etcd(clients, _) = self else {
            return Err("only etcd's API can defragment".into());
        };
        let mut client = clients[client % clients.len()].maintenance_client();
        client.defragment().await?;
        Ok(())
    }

    /// Writes a value to two keys in one transaction. Returns the number of attempts.
    pub async fn put_two(&self, client: usize, keys: [String; 2], value: Bytes) -> Result<u32> {
        match self {
            Self::Kvorum(clients, _) => {
                let put = |txn: kvorum::client::Txn| {
                    let puts = keys.iter().try_for_each(|key| txn.put(key, value.clone()));
                    std::future::ready(puts)
                };
                Ok(clients[client % clients.len()]
                    .transact(put)
                    .await?
                    .attempts)
            }
            Self::Etcd(clients, _) => {
                let puts: Vec<TxnOp> = keys
                    .into_iter()
                    .map(|key| TxnOp::put(key, value.clone(), None))
                    .collect();
                clients[client % clients.len()]
                    .kv_client()
                    .txn(Txn::new().and_then(puts))
                    .await?;
                Ok(1)
            }
            Self::EmptyCalls(_) => Err("transactions can't be measured with empty calls".into()),
        }
    }

    /// Writes a key and adds 1 to a counter in one transaction. Returns the number of attempts.
    pub async fn put_and_add(&self, key: String, counter: String, value: Bytes) -> Result<u32> {
        let Self::Kvorum(clients, _) = self else {
            return Err("only kvorum's transactions can add to a counter".into());
        };
        let write = |txn: kvorum::client::Txn| {
            let written = txn
                .put(&key, value.clone())
                .and_then(|()| txn.add(&counter, 1));
            std::future::ready(written)
        };
        Ok(clients[0].transact(write).await?.attempts)
    }

    /// Reads a counter, and writes its next value. Returns the number of attempts.
    pub async fn increment(&self, key: &str, locking: Locking) -> Result<u32> {
        let Self::Kvorum(clients, _) = self else {
            return Err("only kvorum has locking reads".into());
        };
        let options = clients[0].transaction();
        let options = if locking == Locking::Never {
            options.optimistic()
        } else {
            options
        };
        let change = |txn: kvorum::client::Txn| async move {
            let record = if locking == Locking::Explicit {
                txn.get_for_update(key).await?
            } else {
                txn.get(key).await?
            };
            txn.put(
                key,
                (record.map_or(Ok(0), |record| record.counter())? + 1).to_string(),
            )
        };
        Ok(options.run(change).await?.attempts)
    }

    /// Reads a key and writes it in a transaction, which is retried after conflicts. Returns the number of
    /// attempts.
    ///
    /// For etcd, the transaction compares the revision of the key, and is retried immediately.
    pub async fn read_modify_write(&self, client: usize, key: String, value: Bytes) -> Result<u32> {
        match self {
            Self::Kvorum(clients, _) => {
                let key = &key;
                let value = &value;
                let change = |txn: kvorum::client::Txn| async move {
                    txn.get(key).await?;
                    txn.put(key, value.clone())
                };
                Ok(clients[0].transact(change).await?.attempts)
            }
            Self::Etcd(clients, _) => {
                let mut etcd = clients[client % clients.len()].kv_client();
                let mut attempts = 0;
                loop {
                    attempts += 1;
                    let reply = etcd.get(key.as_str(), None).await?;
                    let revision = reply.kvs().first().map_or(0, |kv| kv.mod_revision());
                    let unchanged = Compare::mod_revision(key.as_str(), CompareOp::Equal, revision);
                    let put = TxnOp::put(key.as_str(), value.clone(), None);
                    if etcd
                        .txn(Txn::new().when([unchanged]).and_then([put]))
                        .await?
                        .succeeded()
                    {
                        return Ok(attempts);
                    }
                }
            }
            Self::EmptyCalls(_) => Err("transactions can't be measured with empty calls".into()),
        }
    }
}

/// Returns the position of etcd's leader among the endpoints.
pub async fn etcd_leader(endpoints: &[String]) -> Result<usize> {
    for (position, endpoint) in endpoints.iter().enumerate() {
        let mut client = etcd_client::Client::connect([endpoint], None).await?;
        let status = client.status().await?;
        if status.header().map(|header| header.member_id()) == Some(status.leader()) {
            return Ok(position);
        }
    }
    Err("etcd has no leader".into())
}
