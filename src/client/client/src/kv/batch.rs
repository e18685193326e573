//! Conditional batches: several operations, executed atomically.

use bytes::Bytes;

use kvorum_protocol::{convert, v1};
use kvorum_types::{BatchResult, Error, Expect, Expiry, Record, Result, Timestamp};

/// A conditional batch of operations, executed atomically at one commit timestamp by
/// [`Client::batch`](crate::Client::batch).
///
/// If all conditions are met, the `then` steps are executed, otherwise the `otherwise` steps. Each step sees
/// the writes of the steps before it.
///
/// If the stock counter `stock/7` exists, this batch subtracts 1 from it and records an order. Otherwise, it
/// changes nothing:
///
/// ```
/// use kvorum::client::{Batch, Expect};
///
/// let batch = Batch::new()
///     .when("stock/7", Expect::Present)
///     .then_add("stock/7", -1)
///     .then_put("order/7/1", "paid")
///     .otherwise_get("stock/7");
/// ```
#[derive(Clone, PartialEq, Debug, Default)]
#[must_use]
pub struct Batch {
    pub(crate) request: v1::BatchRequest,
    pub(crate) omits_results: bool,
}

impl Batch {
    /// Returns an empty batch. Add at least one step before you send it.
    pub fn new() -> Self {
        Self::default()
    }

    /// Leaves [`BatchOutcome::results`] empty. This makes a batch over several shards faster, because it doesn't have to
    /// read the keys that it overwrites.
    pub fn without_results(mut self) -> Self {
        self.omits_results = true;
        self
    }

    /// Adds a condition on the current value of a key. A batch without conditions executes its `then` steps.
    pub fn when(mut self, key: impl AsRef<[u8]>, expect: Expect) -> Self {
        let expect = Some(convert::expect_to_proto(expect));
        self.request.conditions.push(v1::Condition {
            key: bytes(key),
            expect,
        });
        self
    }

    /// Adds a step that writes a value if all conditions are met.
    pub fn then_put(self, key: impl AsRef<[u8]>, value: impl Into<Bytes>) -> Self {
        self.then_put_with_expiry(key, value, Expiry::Never)
    }

    /// Like [`then_put`](Self::then_put), for a value with a time to live or another [`Expiry`].
    pub fn then_put_with_expiry(
        mut self,
        key: impl AsRef<[u8]>,
        value: impl Into<Bytes>,
        expiry: impl Into<Expiry>,
    ) -> Self {
        self.request.then.push(put(key, value, expiry.into()));
        self
    }

    /// Adds a step that deletes a key if all conditions are met.
    pub fn then_delete(mut self, key: impl AsRef<[u8]>) -> Self {
        self.request
            .then
            .push(step(v1::step::Step::Delete(bytes(key))));
        self
    }

    /// Adds a step that adds `delta` to a counter if all conditions are met.
    pub fn then_add(self, key: impl AsRef<[u8]>, delta: i64) -> Self {
        self.then_add_with_expiry(key, delta, Expiry::Never)
    }

    /// Like [`then_add`](Self::then_add). `expiry` applies unless the counter already has one.
    pub fn then_add_with_expiry(
        mut self,
        key: impl AsRef<[u8]>,
        delta: i64,
        expiry: impl Into<Expiry>,
    ) -> Self {
        self.request.then.push(add(key, delta, expiry.into()));
        self
    }

    /// Adds a step that reads a key if all conditions are met.
    pub fn then_get(mut self, key: impl AsRef<[u8]>) -> Self {
        self.request
            .then
            .push(step(v1::step::Step::Get(bytes(key))));
        self
    }

    /// Adds a step that writes a value if any condition is not met.
    pub fn otherwise_put(self, key: impl AsRef<[u8]>, value: impl Into<Bytes>) -> Self {
        self.otherwise_put_with_expiry(key, value, Expiry::Never)
    }

    /// Like [`otherwise_put`](Self::otherwise_put), for a value with a time to live or another [`Expiry`].
    pub fn otherwise_put_with_expiry(
        mut self,
        key: impl AsRef<[u8]>,
        value: impl Into<Bytes>,
        expiry: impl Into<Expiry>,
    ) -> Self {
        self.request.otherwise.push(put(key, value, expiry.into()));
        self
    }

    /// Adds a step that deletes a key if any condition is not met.
    pub fn otherwise_delete(mut self, key: impl AsRef<[u8]>) -> Self {
        self.request
            .otherwise
            .push(step(v1::step::Step::Delete(bytes(key))));
        self
    }

    /// Adds a step that adds `delta` to a counter if any condition is not met.
    pub fn otherwise_add(self, key: impl AsRef<[u8]>, delta: i64) -> Self {
        self.otherwise_add_with_expiry(key, delta, Expiry::Never)
    }

    /// Like [`otherwise_add`](Self::otherwise_add). `expiry` applies unless the counter already has one.
    pub fn otherwise_add_with_expiry(
        mut self,
        key: impl AsRef<[u8]>,
        delta: i64,
        expiry: impl Into<Expiry>,
    ) -> Self {
        self.request.otherwise.push(add(key, delta, expiry.into()));
        self
    }

    /// Adds a step that reads a key if any condition is not met.
    pub fn otherwise_get(mut self, key: impl AsRef<[u8]>) -> Self {
        self.request
            .otherwise
            .push(step(v1::step::Step::Get(bytes(key))));
        self
    }
}

fn bytes(key: impl AsRef<[u8]>) -> Bytes {
    Bytes::copy_from_slice(key.as_ref())
}

fn step(step: v1::step::Step) -> v1::Step {
    v1::Step { step: Some(step) }
}

fn put(key: impl AsRef<[u8]>, value: impl Into<Bytes>, expiry: Expiry) -> v1::Step {
    let expiry = convert::expiry_to_proto(expiry);
    step(v1::step::Step::Put(v1::PutStep {
        key: bytes(key),
        value: value.into(),
        expiry,
    }))
}

fn add(key: impl AsRef<[u8]>, delta: i64, expiry: Expiry) -> v1::Step {
    step(v1::step::Step::Add(v1::AddStep {
        key: bytes(key),
        delta,
        expiry: convert::expiry_to_proto(expiry),
    }))
}

/// The result of [`Client::batch`](crate::Client::batch).
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct BatchOutcome {
    /// Whether all conditions were met. If so, the `then` steps were executed, otherwise the `otherwise`
    /// steps.
    pub succeeded: bool,
    /// The timestamp at which the batch was committed.
    pub commit_ts: Timestamp,
    /// The results of the executed steps, in order.
    pub results: Vec<BatchResult>,
}

impl BatchOutcome {
    /// Returns the record that a get step has read, or `None` if the key did not exist. `n` is the index of
    /// the step in [`results`](Self::results). Fails with `Invalid` if that step is not a get.
    pub fn record(&self, n: usize) -> Result<Option<&Record>> {
        match self.results.get(n) {
            Some(BatchResult::Get { record }) => Ok(record.as_ref()),
            other => Err(Error::invalid(format!(
                "step {n} is not a get: its result is {other:?}, and {} steps were executed",
                self.results.len()
            ))),
        }
    }
}
