//! The native half of the Python client. Each method converts its arguments, and starts a call or a stream of the Rust
//! client. Results are plain tuples, from which the Python half builds its classes.

use std::time::Duration;

use bytes::Bytes;
use futures::TryStreamExt;
use kvorum::client::{Expect, KeyWait, Lease, LeaseId, Timestamp};
use kvorum::types::KeyRange;
use pyo3::prelude::*;

use crate::activity::{HotKeysKeywords, LockListKeywords, ShardKeywords};
use crate::call::NativeCall;
use crate::changes::{self, NativeConsumer};
use crate::connection::{ClientHandle, closed_error};
use crate::convert::{self, RangeTuple, SagaStartTuple};
use crate::index_status;
use crate::indexes::{IndexKeywords, NativeQuery, QueryKeywords};
use crate::runtime::InRuntime;
use crate::sagas::{self, NativeWorker};
use crate::stream::{NativeStream, PythonCallback};
use crate::txn;

/// Returns the fields of Python's `Lease`.
fn lease_fields(lease: Lease) -> (u64, f64, f64) {
    (
        lease.id.0,
        lease.ttl.as_secs_f64(),
        lease.remaining.as_secs_f64(),
    )
}

#[pyclass(frozen, name = "Client", module = "kvorum._native")]
pub struct NativeClient(pub ClientHandle);

#[pymethods]
impl NativeClient {
    fn with_deadline(&self, deadline_ms: u64) -> Self {
        Self(self.0.with_deadline(Duration::from_millis(deadline_ms)))
    }

    /// Returns another client of an in-memory store, which is closed separately.
    fn duplicate(&self) -> PyResult<Self> {
        self.0
            .with(|client| Ok(Self(ClientHandle::new(client.clone(), None))))
    }

    fn close(&self) {
        self.0.close();
    }

    fn timestamp(&self) -> PyResult<NativeCall> {
        self.0
            .call(|client| async move { Ok(client.timestamp().await?.0) })
    }

    fn get(&self, key: Vec<u8>, at: Option<u64>) -> PyResult<NativeCall> {
        self.0.call(|client| async move {
            let record = match at {
                Some(at) => client.snapshot(Timestamp(at)).get(&key).await?,
                None => client.get(&key).await?,
            };
            Ok(record.map(|record| convert::record(key, record)))
        })
    }

    fn get_many(&self, keys: Vec<Vec<u8>>, at: Option<u64>) -> PyResult<NativeCall> {
        self.0.call(|client| async move {
            let records = match at {
                Some(at) => {
                    client
                        .snapshot(Timestamp(at))
                        .get_many(keys.clone())
                        .await?
                }
                None => client.get_many(keys.clone()).await?.records,
            };
            Ok(convert::records(keys, records))
        })
    }

    fn lookup(&self, index: String, values: &str) -> PyResult<NativeCall> {
        let values = convert::lookup_value(values)?;
        self.0.call(|client| async move {
            let row = client.lookup(&index, values).await?;
            Ok(row.map(convert::row))
        })
    }

    fn counter(&self, key: Vec<u8>) -> PyResult<NativeCall> {
        self.0
            .call(|client| async move { client.counter(key).await })
    }

    fn scan(
        &self,
        range: RangeTuple,
        reverse: bool,
        limit: Option<u64>,
        at: Option<u64>,
    ) -> PyResult<NativeStream> {
        let mut options = convert::scan_options(range, reverse, limit);
        options.at = at.map(Timestamp);
        self.0
            .with(|client| Ok(NativeStream::new(client.scan(options).map_ok(convert::row))))
    }

    fn count(&self, range: RangeTuple) -> PyResult<NativeCall> {
        self.0.call(|client| async move {
            client
                .count(convert::scan_options(range, false, None))
                .await
        })
    }

    fn put(
        &self,
        key: Vec<u8>,
        value: Vec<u8>,
        lease: Option<u64>,
        expiry: convert::ExpiryTuple,
    ) -> PyResult<NativeCall> {
        self.0.call(|client| async move {
            let commit_ts = match lease {
                Some(lease) => client.put_with_lease(key, value, LeaseId(lease)).await?,
                None => {
                    let expiry = convert::expiry(expiry);
                    client.put_with_expiry(key, value, expiry).await?.commit_ts
                }
            };
            Ok(commit_ts.0)
        })
    }

    fn delete(&self, key: Vec<u8>) -> PyResult<NativeCall> {
        self.0.call(|client| async move {
            let done = client.delete(key).await?;
            Ok((done.existed, done.commit_ts.0))
        })
    }

    fn delete_prefix(&self, prefix: Vec<u8>) -> PyResult<NativeCall> {
        self.0.spawn(|client| async move {
            let done = client.delete_prefix(prefix).await?;
            Ok((done.value, done.commit_ts.0))
        })
    }

    fn delete_range(&self, start: Vec<u8>, end: Option<Vec<u8>>) -> PyResult<NativeCall> {
        let range = KeyRange::new(start, end.map(Bytes::from));
        self.0.spawn(|client| async move {
            let ignore_progress = drop;
            let done = client.delete_range(range, ignore_progress).await?;
            Ok((done.value, done.commit_ts.0))
        })
    }

    fn add(
        &self,
        key: Vec<u8>,
        delta: i64,
        min: Option<i64>,
        max: Option<i64>,
        expiry: convert::ExpiryTuple,
    ) -> PyResult<NativeCall> {
        self.0.call(|client| async move {
            let expiry = convert::expiry(expiry);
            let done = match convert::counter_bounds(min, max) {
                Some(bounds) => {
                    client
                        .add_within_with_expiry(key, delta, bounds, expiry)
                        .await?
                }
                None => client.add_with_expiry(key, delta, expiry).await?,
            };
            Ok((done.value, done.commit_ts.0))
        })
    }

    fn compare_and_swap(
        &self,
        key: Vec<u8>,
        expected: Option<Vec<u8>>,
        value: Option<Vec<u8>>,
        expiry: convert::ExpiryTuple,
    ) -> PyResult<NativeCall> {
        let expected = expected.map_or(Expect::Absent, |value| Expect::Value(value.into()));
        self.0.call(|client| async move {
            let done = match value {
                Some(value) => {
                    client
                        .compare_and_swap_with_expiry(key, expected, value, convert::expiry(expiry))
                        .await?
                }
                None => client.compare_and_swap(key, expected, None).await?,
            };
            Ok((done.swapped(), done.commit_ts().0))
        })
    }

    /// Starts a transaction whose body is a Python function. Returns a stream and a call. The stream yields an item for
    /// each attempt, for which Python runs the body. The call ends when the transaction has been committed or has failed.
    fn transact(
        &self,
        read_only: bool,
        max_attempts: Option<u32>,
        label: Option<String>,
    ) -> PyResult<(NativeStream, NativeCall)> {
        let (body, attempts) = self.0.with(|_| Ok(PythonCallback::channel()))?;
        let commit = self.0.spawn(|client| {
            let mut transaction = client
                .transaction()
                .max_attempts(max_attempts.unwrap_or(u32::MAX));
            if read_only {
                transaction = transaction.read_only();
            }
            if let Some(label) = label {
                transaction = transaction.label(label);
            }
            txn::run(transaction, body)
        })?;
        Ok((attempts, commit))
    }

    fn subscribe(
        &self,
        ranges: Vec<RangeTuple>,
        since: &Bound<'_, PyAny>,
    ) -> PyResult<NativeStream> {
        let options = changes::options(ranges, since)?;
        self.0
            .with(|client| Ok(changes::events(client.subscribe(options)?, self.0.closed())))
    }

    /// The call returns whether the key has changed in time, and if so, its record.
    fn wait_for_change(
        &self,
        key: Vec<u8>,
        seen: Option<u64>,
        timeout_ms: u64,
    ) -> PyResult<NativeCall> {
        let closed = self.0.closed().clone();
        let timeout = Duration::from_millis(timeout_ms);
        self.0.spawn(|client| async move {
            let waiting = client.wait_for_change(key.clone(), seen.map(Timestamp), timeout);
            let ended = closed.run_until_cancelled(waiting).await;
            Ok(match ended.ok_or_else(closed_error)?? {
                KeyWait::Changed(record) => {
                    (true, record.map(|record| convert::record(key, record)))
                }
                KeyWait::TimedOut => (false, None),
            })
        })
    }

    fn consumer(
        &self,
        name: String,
        ranges: Vec<RangeTuple>,
        since: &Bound<'_, PyAny>,
        reset: bool,
    ) -> PyResult<NativeCall> {
        let options = changes::options(ranges, since)?;
        let closed = self.0.closed().clone();
        self.0.spawn(|client| async move {
            let consumer = if reset {
                client.consumers().reset(&name, options).await?
            } else {
                client.consumers().open(&name, options).await?
            };
            Ok(NativeConsumer {
                consumer: InRuntime::new(consumer),
                closed,
            })
        })
    }

    fn ensure_index(&self, spec: IndexKeywords) -> PyResult<(NativeStream, NativeCall)> {
        index_status::ensure(&self.0, spec.into_spec()?)
    }

    fn index_names(&self) -> PyResult<NativeCall> {
        self.0.spawn(|client| {
            client
                .indexes()
                .list()
                .map_ok(|index| index.name)
                .try_collect::<Vec<_>>()
        })
    }

    fn index_status(&self, name: String) -> PyResult<NativeCall> {
        self.0.spawn(|client| async move {
            let status = client.indexes().status(&name).await?;
            Ok(status.map(index_status::status))
        })
    }

    fn cancel_index_build(&self, name: String) -> PyResult<NativeCall> {
        self.0
            .spawn(|client| async move { client.indexes().cancel_build(&name).await.map(drop) })
    }

    fn dead_letters(&self, name: &str) -> PyResult<NativeStream> {
        self.0.with(|client| {
            let letters = client.indexes().dead_letters(name);
            Ok(NativeStream::new(letters.map_ok(index_status::dead_letter)))
        })
    }

    fn delete_index(&self, name: String) -> PyResult<NativeCall> {
        self.0
            .spawn(|client| async move { client.indexes().delete(&name).await })
    }

    fn query(&self, index: String, options: QueryKeywords) -> PyResult<NativeQuery> {
        // `InRuntime` must be created inside `with`. The inner result has the errors of the options.
        let query = self.0.with(|client| {
            let query = options.apply(client.query(index));
            Ok(query.map(InRuntime::new))
        })?;
        Ok(NativeQuery(query?))
    }

    fn locks(&self, range: RangeTuple) -> PyResult<NativeCall> {
        self.0.spawn(|client| async move {
            let locks = client.activity().locks(convert::key_range(range)).await?;
            Ok(LockListKeywords::from(locks))
        })
    }

    fn cancel_transaction(&self, id: String) -> PyResult<NativeCall> {
        self.0.spawn(|client| async move {
            Ok(LockListKeywords::from(client.activity().cancel(&id).await?))
        })
    }

    fn hot_keys(&self, range: RangeTuple, limit: u32) -> PyResult<NativeCall> {
        let range = convert::key_range(range);
        self.0.spawn(|client| async move {
            let hot = client.activity().hot_keys(range, limit).await?;
            Ok(HotKeysKeywords::from(hot))
        })
    }

    fn estimate_size(&self, range: RangeTuple) -> PyResult<NativeCall> {
        let range = convert::key_range(range);
        self.0.spawn(|client| async move {
            let size = client.activity().estimate_size(range).await?;
            Ok((size.keys, size.size_bytes))
        })
    }

    fn shards(&self) -> PyResult<NativeCall> {
        self.0.spawn(|client| {
            let shards = client.cluster().shards();
            shards.map_ok(ShardKeywords::from).try_collect::<Vec<_>>()
        })
    }

    fn shard_of(&self, key: Vec<u8>) -> PyResult<NativeCall> {
        self.0.spawn(|client| async move {
            Ok(ShardKeywords::from(client.cluster().shard_of(key).await?))
        })
    }

    fn grant_lease(&self, ttl_ms: u64) -> PyResult<NativeCall> {
        self.0.spawn(|client| async move {
            let lease = client.leases().grant(Duration::from_millis(ttl_ms)).await?;
            Ok(lease_fields(lease))
        })
    }

    fn get_lease(&self, id: u64) -> PyResult<NativeCall> {
        self.0.spawn(|client| async move {
            let lease = client.leases().get(LeaseId(id)).await?;
            Ok(lease.map(lease_fields))
        })
    }

    fn keep_lease_alive(&self, id: u64) -> PyResult<NativeCall> {
        self.0.spawn(|client| async move {
            Ok(client.leases().keep_alive(LeaseId(id)).await?.is_some())
        })
    }

    /// Renews a lease. The call always ends with an error: when the lease is lost, or when the client is closed.
    fn hold_lease(&self, id: u64) -> PyResult<NativeCall> {
        let closed = self.0.closed().clone();
        self.0.spawn(|client| async move {
            let lost = closed
                .run_until_cancelled(client.leases().hold(LeaseId(id)))
                .await;
            Err::<(), _>(lost.unwrap_or_else(closed_error))
        })
    }

    fn revoke_lease(&self, id: u64) -> PyResult<NativeCall> {
        self.0.spawn(|client| async move {
            let commit_ts = client.leases().revoke(LeaseId(id)).await?;
            Ok(commit_ts.map(|ts| ts.0))
        })
    }

    fn define_saga(&self, json: String) -> PyResult<NativeCall> {
        self.0
            .spawn(|client| async move { client.sagas().define_json(&json).await })
    }

    fn start_saga(&self, start: SagaStartTuple) -> PyResult<NativeCall> {
        self.0.spawn(|client| async move {
            client.sagas().start(convert::saga_start(start)).await?;
            Ok(())
        })
    }

    fn get_saga(&self, id: String) -> PyResult<NativeCall> {
        self.0
            .spawn(|client| async move { client.sagas().get(&id).await.map(sagas::view) })
    }

    fn wait_for_saga(&self, id: String) -> PyResult<NativeCall> {
        self.0
            .spawn(|client| async move { client.sagas().wait(&id).await.map(sagas::view) })
    }

    fn signal_saga(&self, id: String, name: String, payload: Vec<u8>) -> PyResult<NativeCall> {
        self.0
            .spawn(|client| async move { client.sagas().signal(&id, &name, payload).await })
    }

    fn cancel_saga(&self, id: String, reason: String) -> PyResult<NativeCall> {
        self.0
            .spawn(|client| async move { client.sagas().cancel(&id, &reason).await })
    }

    fn saga_worker(&self, queue: String, concurrency: usize, grace_ms: u64) -> NativeWorker {
        NativeWorker {
            client: self.0.clone(),
            queue,
            concurrency,
            grace: Duration::from_millis(grace_ms),
            stop: self.0.closed().child_token(),
        }
    }
}
