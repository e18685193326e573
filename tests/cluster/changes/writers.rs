//! Tasks that write to all shards and record their transactions. Tests compare this record with the changes
//! that a consumer receives.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use kvorum::client::{Changes, Timestamp};
use kvorum::{Client, ErrorKind};
use kvorum_test_support::seeded;
use parking_lot::Mutex;
use tokio::task::JoinSet;

use super::key;

/// The number of keys that the writers share.
const KEYS: u64 = 60;

/// The writes of a transaction: a value for each key, or `None` to delete it.
pub type Writes = BTreeMap<Bytes, Option<Bytes>>;

#[derive(Default)]
pub struct TxnLog {
    /// Acknowledged transactions, by commit timestamp.
    pub committed: Mutex<BTreeMap<Timestamp, Writes>>,
    /// Transactions with an unknown outcome, by number. Each value of a transaction contains its number.
    pub undetermined: Mutex<BTreeMap<u64, Writes>>,
    next: AtomicU64,
}

pub struct Writers {
    pub log: Arc<TxnLog>,
    stop: Arc<AtomicBool>,
    tasks: JoinSet<()>,
}

impl Writers {
    pub fn start(client: &Client, count: usize) -> Self {
        let log = Arc::new(TxnLog::default());
        let stop = Arc::new(AtomicBool::new(false));
        let mut tasks = JoinSet::new();
        for _ in 0..count {
            tasks.spawn(write(client.clone(), log.clone(), stop.clone()));
        }
        Self { log, stop, tasks }
    }

    /// Stops the writers, and waits until all of them have received their last reply.
    pub async fn stop(mut self) -> Arc<TxnLog> {
        self.stop.store(true, Ordering::Relaxed);
        while let Some(ended) = self.tasks.join_next().await {
            ended.expect("no panic");
        }
        self.log
    }
}

async fn write(client: Client, log: Arc<TxnLog>, stop: Arc<AtomicBool>) {
    while !stop.load(Ordering::Relaxed) {
        let number = log.next.fetch_add(1, Ordering::Relaxed);
        let writes = random_writes(number);
        match commit(&client, &writes).await {
            Ok(commit_ts) => {
                let previous = log.committed.lock().insert(commit_ts, writes);
                assert_eq!(previous, None, "two transactions committed at {commit_ts}");
            }
            Err(error) => match error.kind {
                ErrorKind::Undetermined => {
                    log.undetermined.lock().insert(number, writes);
                }
                ErrorKind::Conflict | ErrorKind::Unavailable => {}
                _ => panic!("transaction {number} failed: {error}"),
            },
        }
    }
}

/// Returns writes to one to five keys. The first key receives a value, and each of the others receives a
/// value or is deleted.
fn random_writes(number: u64) -> Writes {
    let count = seeded::random_range(1..=5);
    let mut writes = Writes::new();
    while writes.len() < count {
        let is_delete = !writes.is_empty() && seeded::random_range(0..3) == 0;
        let value = (!is_delete).then(|| Bytes::from(format!("{number} {}", writes.len())));
        writes
            .entry(key(seeded::random_range(0..KEYS)))
            .or_insert(value);
    }
    writes
}

/// Commits the writes, with a single-key command if possible, and otherwise with a transaction.
async fn commit(client: &Client, writes: &Writes) -> kvorum::Result<Timestamp> {
    if writes.len() == 1
        && let Some((key, Some(value))) = writes.first_key_value()
    {
        return Ok(client.put(key, value.clone()).await?.commit_ts);
    }
    let writes = writes.clone();
    let committed = client.transact(move |txn| {
        let writes = writes.clone();
        async move {
            for (key, value) in &writes {
                match value {
                    Some(value) => txn.put(key, value.clone())?,
                    None => txn.delete(key)?,
                }
            }
            Ok(())
        }
    });
    Ok(committed.await?.commit_ts)
}

impl TxnLog {
    /// Checks that a consumer received all acknowledged transactions, each once, completely and in order. The
    /// consumer may also have received transactions with an unknown outcome. It must have started before the first write.
    pub fn check(&self, received: &[Changes]) {
        let mut committed = self.committed.lock().clone();
        let mut undetermined = self.undetermined.lock().clone();
        let mut existing_keys = BTreeSet::new();
        let mut last = Timestamp::ZERO;
        for changes in received {
            let commit_ts = changes.commit_ts;
            assert!(commit_ts > last, "{commit_ts} was received after {last}");
            last = commit_ts;
            let writes: Writes = changes
                .changes
                .iter()
                .map(|change| (change.key.clone(), change.value.clone()))
                .collect();

            // If the transaction was not acknowledged, it must be one of those with an unknown outcome.
            let written = committed
                .remove(&commit_ts)
                .or_else(|| undetermined.remove(&number(&writes)))
                .unwrap_or_else(|| panic!("no writer has committed {writes:?} at {commit_ts}"));
            let expected = apply(written, &mut existing_keys);
            assert_eq!(
                writes, expected,
                "the writes of the transaction at {commit_ts}"
            );
        }
        assert!(
            committed.is_empty(),
            "never received: {:?}",
            committed.first_key_value()
        );
    }
}

/// Applies the writes to the set of keys, and returns those that are changes. Deleting a missing key is not a change.
fn apply(mut writes: Writes, existing_keys: &mut BTreeSet<Bytes>) -> Writes {
    writes.retain(|key, value| {
        if value.is_none() {
            return existing_keys.remove(key);
        }
        existing_keys.insert(key.clone());
        true
    });
    writes
}

/// Returns the number of a transaction, which is in all of its values.
fn number(writes: &Writes) -> u64 {
    let value = writes
        .values()
        .flatten()
        .next()
        .expect("at least one value");
    let text = std::str::from_utf8(value).expect("text");
    text.split(' ')
        .next()
        .and_then(|number| number.parse().ok())
        .expect("a number")
}

/// Applies changes to `rows` and returns the result. Checks that each before-image equals the value that the
/// change replaces.
pub fn replay(mut rows: BTreeMap<Bytes, Bytes>, received: &[Changes]) -> BTreeMap<Bytes, Bytes> {
    use kvorum::client::BeforeImage;
    for changes in received {
        for change in &changes.changes {
            let current = match &change.value {
                Some(value) => rows.insert(change.key.clone(), value.clone()),
                None => rows.remove(&change.key),
            };
            let before = match &change.before {
                BeforeImage::Value(value) => Some(value.clone()),
                BeforeImage::Absent => None,
                other => {
                    panic!(
                        "unexpected before-image {other:?} of {:?} at {}",
                        change.key, changes.commit_ts
                    )
                }
            };
            assert_eq!(
                before, current,
                "the before-image of {:?} at {}",
                change.key, changes.commit_ts
            );
        }
    }
    rows
}
