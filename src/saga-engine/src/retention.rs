//! Deletes closed sagas when their retention time is over.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep};

use crate::engine::{SagaEngine, TRANSITION_TIMEOUT};
use kvorum_saga_core::{SagaState, by_expiry_prefix, closed_key, closed_saga_keys, decode_expiry_key};
use kvorum_types::codec::keyspace;
use kvorum_types::{Direction, ErrorKind, KeyRange, ReadAt, Result, TxnWrite};

const PAGE_SAGAS: usize = 100;
const ROWS_PER_TXN: usize = 1_000;

/// Deletes expired sagas at regular intervals. Reads rows only if a saga may have expired.
pub async fn run(engine: Arc<SagaEngine>, every: Duration) {
    loop {
        sleep(every).await;
        if let Err(error) = delete_expired(&engine).await {
            tracing::debug!(%error, "can't delete expired sagas now; retrying");
        }
    }
}

async fn delete_expired(engine: &SagaEngine) -> Result<()> {
    let now_ms = engine.clock.now_ms();
    if engine.first_expiry_ms() > now_ms {
        return Ok(());
    }
    let shard = engine.range();
    // Reset the first expiry time before the deletion, not afterwards. A saga that ends during the deletion
    // may set a new expiry time, which must not be overwritten.
    engine.set_first_expiry_ms(u64::MAX);
    let deleted = delete_due(engine, &shard, now_ms).await;
    engine.note_expiry(deleted.as_ref().map_or(0, |first_ms| *first_ms));
    deleted.map(drop)
}

/// Deletes all expired sagas. Returns the time at which the next saga expires, or `u64::MAX` if there is
/// none.
async fn delete_due(engine: &SagaEngine, shard: &KeyRange, now_ms: u64) -> Result<u64> {
    let mut first_ms = u64::MAX;
    for partition in 0..=u8::MAX {
        let Some(mut range) = shard.intersect(&KeyRange::prefix(by_expiry_prefix(partition))) else {
            continue;
        };
        loop {
            let deadline = Instant::now() + TRANSITION_TIMEOUT;
            let page = engine
                .rows
                .page(range.clone(), Direction::Forward, ReadAt::Latest, PAGE_SAGAS, deadline)
                .await?;
            let due = page.rows.iter().map_while(|(key, _)| {
                let (at_ms, id) = decode_expiry_key(key)?;
                first_ms = if at_ms > now_ms { first_ms.min(at_ms) } else { first_ms };
                (at_ms <= now_ms).then_some(id)
            });
            let due: Vec<String> = due.collect();
            for id in &due {
                match delete_saga(engine, id).await {
                    // Don't let one damaged saga block the others.
                    Err(error) if error.kind == ErrorKind::Corrupt => {
                        tracing::error!(id, %error, "can't delete an expired saga because it is damaged");
                    }
                    deleted => deleted?,
                }
            }
            match page.next {
                Some(next) if due.len() == page.rows.len() => range.start = next,
                _ => break,
            }
        }
    }
    Ok(first_ms)
}

/// Deletes all rows of a closed saga. The state row, and the row that lists the saga by expiry time, are
/// deleted last. If the deletion is interrupted, a later run therefore still finds the saga. Each transaction
/// checks that the state row hasn't changed, because a new saga may already have the same id.
async fn delete_saga(engine: &SagaEngine, id: &str) -> Result<()> {
    let closed = closed_key(id);
    let deadline = Instant::now() + TRANSITION_TIMEOUT;
    let (as_of, found) = engine.rows.read(std::slice::from_ref(&closed), ReadAt::Latest, deadline).await?;
    let Some(record) = found.into_iter().flatten().next() else { return Ok(()) };
    let state = SagaState::decode(&record.value)?;
    let definition = engine.definition_of(&state).await?;
    let remove = async |keys: Vec<Bytes>| {
        let writes = keys.into_iter().map(|key| TxnWrite::Delete { key }).collect();
        let deadline = Instant::now() + TRANSITION_TIMEOUT;
        engine.rows.commit(as_of, vec![closed.clone()], writes, deadline).await.map(drop)
    };
    for rows in
        [keyspace::SAGA_HISTORY, keyspace::SAGA_PAYLOAD, keyspace::SAGA_LEASE, keyspace::SAGA_COMMITTED_STEP]
    {
        let mut range = keyspace::saga_row_range(id, rows);
        loop {
            let deadline = Instant::now() + TRANSITION_TIMEOUT;
            let page = engine
                .rows
                .page(range.clone(), Direction::Forward, ReadAt::Latest, ROWS_PER_TXN, deadline)
                .await?;
            if !page.rows.is_empty() {
                remove(page.rows.into_iter().map(|(key, _)| key).collect()).await?;
            }
            // A page without rows isn't necessarily the last one: it may have covered only deleted rows.
            match page.next {
                Some(next) => range.start = next,
                None => break,
            }
        }
    }
    remove(closed_saga_keys(id, &definition, &state)).await
}
