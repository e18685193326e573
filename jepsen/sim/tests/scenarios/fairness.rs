//! Nobody starves (rule R9 in docs/architecture/rules.md). Each kind of operation runs against a steady stream of each
//! kind of conflicting operation, and must end after a bounded number of those.

use std::cell::Cell;
use std::time::Duration;

use futures::StreamExt;
use kvorum_client::{
    Batch, ChangeEvent, Client, IndexSpec, ScanOptions, Since, SubscribeOptions, Txn,
};
use kvorum_definitions::index::IndexKind;
use kvorum_etcd::pb::DeleteRangeRequest;
use kvorum_etcd::pb::kv_client::KvClient;
use kvorum_protocol::v1::change_placement_request::What;
use kvorum_protocol::v1::{ChangePlacementRequest, MergeShard, SplitShard};
use kvorum_tls::Connector;
use kvorum_types::bugs::{self, Bug};
use kvorum_types::codec::keyspace::user_key;
use kvorum_types::{Error, Expiry, Result};
use tokio::time::{sleep, timeout};

use crate::support::{ETCD_PORT, SECOND, Scenario, run};

const CLIENTS: usize = 8;
const PREFIX: &str = "k/";
const HOT_KEY: &str = "k/config";
/// The hot key is in the same shard as the first prefix, and in another shard than the second.
const OWN_PREFIXES: [&str; 2] = ["a/", "z/"];
const TTL: Duration = Duration::from_secs(2);
/// Ends a wait for a background duty that starves.
const DUTY_TIMEOUT: Duration = Duration::from_secs(15);

/// What a transaction does with the hot key, in addition to writing a key of its own.
#[derive(Clone, Copy, Debug)]
enum TxnKind {
    Read,
    LockingRead,
    Scan,
    Write,
    Update,
}

/// A request of a client. Each kind is used both as the stream and as the operation that must get its turn.
#[derive(Clone, Copy, Debug)]
enum Request {
    Put,
    /// Writes another key in the scanned range.
    Insert,
    Batch,
    Txn(TxnKind),
}

const REQUESTS: [Request; 8] = [
    Request::Put,
    Request::Insert,
    Request::Batch,
    Request::Txn(TxnKind::Read),
    Request::Txn(TxnKind::LockingRead),
    Request::Txn(TxnKind::Scan),
    Request::Txn(TxnKind::Write),
    Request::Txn(TxnKind::Update),
];

#[derive(Clone, Copy, Debug)]
enum Operation {
    Request {
        request: Request,
        own_prefix: &'static str,
    },
    PrefixDeletion,
    /// Atomic, through etcd's API.
    RangeDeletion,
    Subscriber,
    Expiry,
    LeaseEnd,
    Split,
    Merge,
    UniqueIndex,
}

impl Operation {
    fn all() -> Vec<Self> {
        let mut all = Vec::new();
        for request in REQUESTS {
            let prefixes = if matches!(request, Request::Txn(_)) {
                &OWN_PREFIXES[..]
            } else {
                &OWN_PREFIXES[..1]
            };
            all.extend(prefixes.iter().map(|own_prefix| Self::Request {
                request,
                own_prefix,
            }));
        }
        all.extend([
            Self::PrefixDeletion,
            Self::RangeDeletion,
            Self::Subscriber,
            Self::Expiry,
            Self::LeaseEnd,
        ]);
        all.extend([Self::Split, Self::Merge, Self::UniqueIndex]);
        all
    }

    /// Returns how many requests each client of the stream may complete meanwhile. Background duties wait for timers,
    /// and take several steps.
    fn max_turns(self) -> usize {
        match self {
            Self::Request { .. }
            | Self::PrefixDeletion
            | Self::RangeDeletion
            | Self::Subscriber => 30,
            Self::Expiry | Self::LeaseEnd | Self::Split | Self::Merge | Self::UniqueIndex => 100,
        }
    }
}

/// Returns a document whose field is unique to the key.
fn document(key: &str) -> String {
    format!(r#"{{"name":"{key}"}}"#)
}

async fn use_hot_key(txn: &Txn, kind: TxnKind) -> Result<()> {
    match kind {
        TxnKind::Read | TxnKind::Update => drop(txn.get(HOT_KEY).await?),
        TxnKind::LockingRead => drop(txn.get_for_update(HOT_KEY).await?),
        TxnKind::Scan => drop(txn.scan(ScanOptions::prefix(PREFIX)).collect_rows().await?),
        TxnKind::Write => {}
    }
    if matches!(kind, TxnKind::Write | TxnKind::Update) {
        txn.put(HOT_KEY, document(HOT_KEY))?;
    }
    Ok(())
}

async fn send(client: &Client, request: Request, own_key: &str) -> Result<()> {
    match request {
        Request::Put => client.put(HOT_KEY, document(HOT_KEY)).await.map(drop),
        Request::Insert => client
            .put(format!("{PREFIX}{own_key}"), document(own_key))
            .await
            .map(drop),
        Request::Batch => client
            .batch(
                Batch::new()
                    .then_get(HOT_KEY)
                    .then_put(HOT_KEY, document(HOT_KEY)),
            )
            .await
            .map(drop),
        Request::Txn(kind) => {
            let committed = client.transact(async |txn| {
                use_hot_key(&txn, kind).await?;
                txn.put(own_key, "")
            });
            committed.await.map(drop)
        }
    }
}

async fn wait_until(is_done: impl AsyncFn() -> Result<bool>) -> Result<()> {
    while !is_done().await? {
        sleep(SECOND / 20).await;
    }
    Ok(())
}

struct Contest {
    cluster: Scenario,
    client: Client,
    /// The requests that the stream has completed since the operation was due.
    completed: Cell<usize>,
}

impl Contest {
    async fn start() -> Self {
        let cluster = Scenario::start(3).await;
        cluster.pause_placement().await;
        Self {
            client: cluster.client().await,
            cluster,
            completed: Cell::new(0),
        }
    }

    async fn change_placement(&self, what: What) -> Result<()> {
        let request = ChangePlacementRequest {
            what: Some(what),
            dry_run: false,
        };
        let reply = self
            .cluster
            .service(0)
            .await
            .change_placement(request)
            .await;
        reply
            .map(drop)
            .map_err(|status| Error::unavailable(status.message()))
    }

    /// Returns the id of the shard that contains a key, if it has a leader.
    fn shard_of(&self, key: &str) -> Option<u64> {
        let key = user_key(key.as_bytes());
        let replicas = self
            .cluster
            .probes()
            .into_iter()
            .flat_map(|probe| probe.status.replicas);
        let shards = replicas
            .filter(|replica| replica.role == "leader")
            .filter_map(|replica| replica.shard);
        shards
            .filter(|shard| shard.start <= key)
            .max_by_key(|shard| shard.start.clone())
            .map(|shard| shard.id)
    }

    async fn delete_range(&self) -> Result<()> {
        let endpoint =
            Connector::endpoint(&self.cluster.machines[0].addr(ETCD_PORT)).expect("an address");
        let mut etcd = KvClient::new(
            Connector::default()
                .connect(&endpoint)
                .await
                .expect("connected"),
        );
        let request = DeleteRangeRequest {
            key: PREFIX.into(),
            range_end: "n".into(),
            ..Default::default()
        };
        etcd.delete_range(request)
            .await
            .map(drop)
            .map_err(|status| Error::unavailable(status.message()))
    }

    async fn receive_a_later_write(&self) -> Result<()> {
        let since = Since::Timestamp(self.client.timestamp().await?);
        let mut deliveries = self
            .client
            .subscribe(SubscribeOptions::all().since(since))?;
        let written = self.client.put("subscribed", "").await?.commit_ts;
        while let Some(delivery) = deliveries.next().await {
            if matches!(delivery?.event, ChangeEvent::Changes(changes) if changes.commit_ts >= written)
            {
                break;
            }
        }
        Ok(())
    }

    /// A stream that writes the hot key removes its expiry or lease, which also ends the wait.
    async fn wait_for_ttl(&self) -> Result<()> {
        sleep(TTL).await;
        self.completed.set(0);
        wait_until(async || {
            Ok(self
                .client
                .get(HOT_KEY)
                .await?
                .is_none_or(|record| record.is_permanent()))
        })
        .await
    }

    async fn end_lease(&self) -> Result<()> {
        let lease = self.client.leases().grant(TTL).await?.id;
        self.client
            .put_with_lease(HOT_KEY, document(HOT_KEY), lease)
            .await?;
        self.wait_for_ttl().await?;
        wait_until(async || Ok(self.client.leases().get(lease).await?.is_none())).await
    }

    async fn execute(&self, operation: Operation) -> Result<()> {
        match operation {
            Operation::Request {
                request,
                own_prefix,
            } => send(&self.client, request, &format!("{own_prefix}single")).await,
            Operation::PrefixDeletion => self.client.delete_prefix(PREFIX).await.map(drop),
            Operation::RangeDeletion => self.delete_range().await,
            Operation::Subscriber => self.receive_a_later_write().await,
            Operation::Expiry => {
                let expiry = Expiry::After {
                    ttl_ms: TTL.as_millis() as u64,
                };
                self.client
                    .put_with_expiry(HOT_KEY, document(HOT_KEY), expiry)
                    .await?;
                self.wait_for_ttl().await
            }
            Operation::LeaseEnd => self.end_lease().await,
            Operation::Split => {
                let shard = self.shard_of(PREFIX).expect("a shard");
                self.change_placement(What::SplitShard(SplitShard {
                    shard,
                    at: Some(HOT_KEY.into()),
                }))
                .await?;
                wait_until(async || Ok(self.shard_of(HOT_KEY) != Some(shard))).await
            }
            Operation::Merge => {
                let shard = self.shard_of(PREFIX).expect("a shard");
                self.change_placement(What::MergeShard(MergeShard { shard }))
                    .await?;
                wait_until(async || Ok(self.shard_of(HOT_KEY) == Some(shard))).await
            }
            Operation::UniqueIndex => {
                let spec = IndexSpec::new("names", IndexKind::Unique)
                    .prefix(PREFIX)
                    .on("$.name");
                self.client.indexes().ensure(spec).await?;
                self.client.put(HOT_KEY, document(HOT_KEY)).await?;
                self.client.indexes().delete("names").await.map(drop)
            }
        }
    }

    /// Runs the operations one after the other during a stream, and describes each request that has starved.
    async fn run(
        &self,
        stream: Request,
        own_prefix: &str,
        operations: &[Operation],
    ) -> Vec<String> {
        let is_over = Cell::new(false);
        let keep_sending = async |number: usize| {
            let client = self.cluster.client().await;
            while !is_over.get() {
                if let Err(error) = send(&client, stream, &format!("{own_prefix}{number}")).await {
                    return Some(format!(
                        "a client of the stream {stream:?} to {own_prefix}: {error}"
                    ));
                }
                self.completed.set(self.completed.get() + 1);
            }
            None
        };
        let take_turns = async {
            let mut starved = Vec::new();
            for operation in operations {
                self.completed.set(0);
                while self.completed.get() < CLIENTS {
                    sleep(SECOND / 50).await;
                }
                self.completed.set(0);
                let result = timeout(DUTY_TIMEOUT, self.execute(*operation)).await;
                let turns = self.completed.get() / CLIENTS;
                let report = format!(
                    "{operation:?} against {stream:?} to {own_prefix}: {result:?} after {turns} turns"
                );
                if !matches!(result, Ok(Ok(()))) || turns > operation.max_turns() {
                    starved.push(report);
                }
            }
            is_over.set(true);
            starved
        };
        let (failed, mut starved) = tokio::join!(
            futures::future::join_all((0..CLIENTS).map(keep_sending)),
            take_turns
        );
        starved.extend(failed.into_iter().flatten());
        starved
    }
}

async fn check_all_operations(stream: Request) {
    let contest = Contest::start().await;
    let prefixes = if matches!(stream, Request::Txn(_)) {
        &OWN_PREFIXES[..]
    } else {
        &OWN_PREFIXES[..1]
    };
    let mut starved = Vec::new();
    for own_prefix in prefixes {
        starved.extend(contest.run(stream, own_prefix, &Operation::all()).await);
    }
    assert!(starved.is_empty(), "{starved:#?}");
}

/// Returns which of a put, an expiry and the end of a lease starve among readers in transactions over two shards.
async fn starved_by_readers() -> Vec<String> {
    let put = Operation::Request {
        request: Request::Put,
        own_prefix: "",
    };
    // A single put can find a gap between the readers by chance.
    let operations = [put, put, put, Operation::Expiry, Operation::LeaseEnd];
    Contest::start()
        .await
        .run(Request::Txn(TxnKind::Read), "z/", &operations)
        .await
}

#[test]
fn readers_starve_neither_a_put_nor_an_expiry_nor_the_end_of_a_lease() {
    run(|| async { assert_eq!(starved_by_readers().await, [""; 0]) });
}

#[test]
fn locks_that_overtake_waiters_starve_a_writer() {
    run(|| async {
        bugs::set(Some(Bug::LocksOvertakeWaiters));
        let starved = starved_by_readers().await;
        assert!(
            starved.iter().any(|report| report.contains("request: Put")),
            "{starved:#?}"
        );
    });
}

macro_rules! streams {
    ($($test:ident: $stream:expr,)+) => {$(
        #[test]
        #[ignore = "slow: run scripts/test --full"]
        fn $test() {
            run(|| check_all_operations($stream));
        }
    )+};
}

streams! {
    nothing_starves_among_puts: Request::Put,
    nothing_starves_among_inserts: Request::Insert,
    nothing_starves_among_batches: Request::Batch,
    nothing_starves_among_reading_transactions: Request::Txn(TxnKind::Read),
    nothing_starves_among_locking_transactions: Request::Txn(TxnKind::LockingRead),
    nothing_starves_among_scanning_transactions: Request::Txn(TxnKind::Scan),
    nothing_starves_among_writing_transactions: Request::Txn(TxnKind::Write),
    nothing_starves_among_updating_transactions: Request::Txn(TxnKind::Update),
}
