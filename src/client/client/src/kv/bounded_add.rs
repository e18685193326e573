//! Additions that fail instead of passing a minimum or a maximum.

use std::ops::RangeBounds;

use crate::{AddResult, Batch, Client, Txn};
use kvorum_protocol::convert;
use kvorum_routing::request::unexpected_reply;
use kvorum_types::codec::keyspace::user_key;
use kvorum_types::counter::CounterBounds;
use kvorum_types::{BatchResult, Expiry, Result};

impl Client {
    /// Like [`add`](Self::add), but writes nothing unless the sum is within `bounds`.
    ///
    /// ```no_run
    /// # async fn example(client: kvorum::Client) -> kvorum::Result<()> {
    /// match client.add_within("stock/7", -3, 0..).await {
    ///     Ok(added) => println!("{} left", added.value),
    ///     Err(error) if error.is_out_of_bounds() => println!("sold out"),
    ///     Err(error) => return Err(error),
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As for [`add`](Self::add). `Invalid` if `bounds` is empty, or if the sum is
    /// [out of bounds](crate::Error::is_out_of_bounds).
    pub async fn add_within(
        &self,
        key: impl AsRef<[u8]>,
        delta: i64,
        bounds: impl RangeBounds<i64>,
    ) -> Result<AddResult> {
        self.add_within_with_expiry(key, delta, bounds, Expiry::Never)
            .await
    }

    /// Like [`add_within`](Self::add_within). `expiry` applies unless the counter already has one.
    ///
    /// # Errors
    /// As for [`add_within`](Self::add_within) and [`put_with_expiry`](Self::put_with_expiry).
    pub async fn add_within_with_expiry(
        &self,
        key: impl AsRef<[u8]>,
        delta: i64,
        bounds: impl RangeBounds<i64>,
        expiry: impl Into<Expiry>,
    ) -> Result<AddResult> {
        let key = key.as_ref();
        let allowed = CounterBounds::new(bounds)?.before_adding(delta);
        let batch = Batch::new()
            .when(key, allowed.into())
            .then_add_with_expiry(key, delta, expiry)
            .otherwise_get(key);
        let outcome = self.batch_in_one_shard(&batch).await?;
        match &outcome.results[..] {
            [BatchResult::Add { value }] => Ok(AddResult {
                commit_ts: outcome.commit_ts,
                value: *value,
            }),
            [BatchResult::Get { record }] => {
                let held = record.as_ref().map(|record| &*record.value);
                match allowed.check(&user_key(key), held, delta) {
                    Err(refusal) => Err(convert::refusal_to_error(&refusal)),
                    Ok(()) => Err(unexpected_reply()),
                }
            }
            _ => Err(unexpected_reply()),
        }
    }
}

impl Txn {
    /// Like [`add`](Self::add), but the transaction writes nothing unless the sum is within `bounds`. The commit checks
    /// this against the newest value, so concurrent additions don't conflict.
    ///
    /// The bounds still apply if the transaction later puts or deletes the key, or adds to it again.
    ///
    /// ```no_run
    /// # async fn example(client: kvorum::Client) -> kvorum::Result<()> {
    /// client
    ///     .transact(async |txn| {
    ///         txn.put("acme/files/report", "text")?;
    ///         txn.add_within("acme/used_bytes", 4, ..=1_000_000)
    ///     })
    ///     .await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As for [`add`](Self::add). `Invalid` if `bounds` is empty. If the sum is
    /// [out of bounds](crate::Error::is_out_of_bounds), this call or the commit fails with `Invalid`, and the
    /// transaction is not retried.
    pub fn add_within(
        &self,
        key: impl AsRef<[u8]>,
        delta: i64,
        bounds: impl RangeBounds<i64>,
    ) -> Result<()> {
        self.add_within_with_expiry(key, delta, bounds, Expiry::Never)
    }

    /// Like [`add_within`](Self::add_within). `expiry` applies unless the counter already has one.
    ///
    /// # Errors
    /// As for [`add_within`](Self::add_within) and [`put_with_expiry`](Self::put_with_expiry).
    pub fn add_within_with_expiry(
        &self,
        key: impl AsRef<[u8]>,
        delta: i64,
        bounds: impl RangeBounds<i64>,
        expiry: impl Into<Expiry>,
    ) -> Result<()> {
        let bounds = CounterBounds::new(bounds)?;
        let expiry = convert::checked_expiry(expiry.into())?;
        self.buffer_bounded_add(key.as_ref(), delta, bounds, expiry)
    }
}
