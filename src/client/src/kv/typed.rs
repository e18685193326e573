//! A client for values of the application's own types, stored as JSON.

use std::marker::PhantomData;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures::Stream;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::{CasResult, Client, Expect, PutResult, Row, Scan, ScanOptions};
use kvorum_rpc::convert;
use kvorum_types::{Error, Record, Result, Timestamp};

/// A client that stores values of type `T` as JSON. Created by [`Client::typed`].
pub struct TypedClient<T> {
    client: Client,
    value: PhantomData<fn() -> T>,
}

impl<T> Clone for TypedClient<T> {
    fn clone(&self) -> Self {
        Self { client: self.client.clone(), value: PhantomData }
    }
}

/// A decoded value and its version.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TypedRecord<T> {
    /// The value.
    pub value: T,
    /// The commit timestamp of this version.
    pub commit_ts: Timestamp,
    /// The timestamp at which the key was created.
    pub create_ts: Timestamp,
    /// The number of this version. It is 1 when the key is created, and increases with each write.
    pub version: u64,
}

impl Client {
    /// Returns a view of this client for values of type `T`, stored as JSON.
    ///
    /// ```no_run
    /// # async fn example(client: kvorum::Client) -> kvorum::Result<()> {
    /// #[derive(serde::Serialize, serde::Deserialize)]
    /// struct User {
    ///     name: String,
    /// }
    ///
    /// let users = client.typed::<User>();
    /// users.put("user/1", &User { name: "Ada".into() }).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn typed<T: Serialize + DeserializeOwned>(&self) -> TypedClient<T> {
        TypedClient { client: self.clone(), value: PhantomData }
    }
}

impl<T: Serialize + DeserializeOwned> TypedClient<T> {
    /// Returns the untyped client.
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// Reads a value; `None` if the key does not exist.
    ///
    /// # Errors
    /// As for [`Client::get`]. Also `Corrupt` if the value is not valid JSON for `T`.
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<TypedRecord<T>>> {
        let key = key.as_ref();
        self.client.get(key).await?.map(|record| decode(key, record)).transpose()
    }

    /// Reads several values at one timestamp and returns them in the order of the keys. The limits of
    /// [`Client::get_many`] apply.
    ///
    /// ```no_run
    /// # #[derive(Debug, serde::Serialize, serde::Deserialize)]
    /// # struct User { name: String }
    /// # async fn example(client: kvorum::Client) -> kvorum::Result<()> {
    /// let users = client.typed::<User>();
    /// for user in users.get_many(["user/1", "user/2"]).await?.into_iter().flatten() {
    ///     println!("{}", user.value.name);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As for [`Client::get_many`]. Also `Corrupt` if a value is not valid JSON for `T`.
    pub async fn get_many<K: AsRef<[u8]>>(
        &self,
        keys: impl IntoIterator<Item = K>,
    ) -> Result<Vec<Option<TypedRecord<T>>>> {
        let keys: Vec<K> = keys.into_iter().collect();
        let values = self.client.get_many(&keys).await?;
        decode_all(&keys, values.records)
    }

    /// Scans a range of keys at one timestamp, like [`Client::scan`].
    ///
    /// ```no_run
    /// # #[derive(Debug, serde::Serialize, serde::Deserialize)]
    /// # struct User { name: String }
    /// # async fn example(client: kvorum::Client) -> kvorum::Result<()> {
    /// use kvorum::client::ScanOptions;
    ///
    /// let mut users = client.typed::<User>().scan(ScanOptions::prefix("user/"));
    /// while let Some(row) = users.next().await {
    ///     let (key, user) = row?;
    ///     println!("{key:?}: {}", user.value.name);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn scan(&self, options: ScanOptions) -> TypedScan<T> {
        TypedScan::new(&options, self.client.scan(options.clone()))
    }

    /// Writes a value.
    ///
    /// # Errors
    /// As for [`Client::put`]. Also `Invalid` if the value can't be represented as JSON.
    pub async fn put(&self, key: impl AsRef<[u8]>, value: &T) -> Result<PutResult> {
        let key = key.as_ref();
        let encoded = encode(key, value)?;
        self.client.put(key, encoded).await
    }

    /// Writes a value if the key's current value meets the condition `expect`, like
    /// [`Client::compare_and_swap`].
    pub async fn compare_and_swap(
        &self,
        key: impl AsRef<[u8]>,
        expect: Expect,
        value: &T,
    ) -> Result<CasResult> {
        let key = key.as_ref();
        let encoded = encode(key, value)?;
        self.client.compare_and_swap(key, expect, Some(encoded)).await
    }

    /// Reads a value, changes it, and writes it back with a compare-and-swap. If another client has changed
    /// the key in the meantime, tries again, until the client's deadline.
    ///
    /// `change` receives `None` if the key does not exist. It may be called several times.
    pub async fn update(
        &self,
        key: impl AsRef<[u8]>,
        mut change: impl FnMut(Option<T>) -> T,
    ) -> Result<TypedRecord<T>> {
        let key = key.as_ref();
        let until = self.client.connection.deadline.until()?;
        let client = self.client.with_deadline_at(until.into_std());
        let mut held = client.get(key).await?;
        loop {
            let expect = held.as_ref().map_or(Expect::Absent, |record| Expect::CommitTs(record.commit_ts));
            let old = held.map(|record| decode::<T>(key, record)).transpose()?;
            let value = change(old.map(|record| record.value));
            match client.compare_and_swap(key, expect, Some(encode(key, &value)?)).await? {
                CasResult::Mismatch { current, .. } => held = current,
                CasResult::Written(PutResult { commit_ts, version, create_ts }) => {
                    return Ok(TypedRecord { value, commit_ts, create_ts, version });
                }
                CasResult::Deleted { .. } => {
                    return Err(Error::undetermined("a node replied to a write as if it were a deletion"));
                }
            }
        }
    }

    /// Decodes the value of a row. Returns the key and the decoded value.
    pub fn decode_row(&self, row: Row) -> Result<(Bytes, TypedRecord<T>)> {
        decode_row(row)
    }
}

/// A stream of keys and decoded values. Created by [`TypedClient::scan`] and, within a transaction, by
/// [`TypedTxn::scan`](crate::TypedTxn::scan).
pub struct TypedScan<T, R = Scan> {
    /// The underlying scan, or the error that the stream yields if the options were invalid.
    rows: Result<R, Option<Error>>,
    value: PhantomData<fn() -> T>,
}

impl<T: DeserializeOwned, R: Stream<Item = Result<Row>> + Unpin> TypedScan<T, R> {
    pub(crate) fn new(options: &ScanOptions, rows: R) -> Self {
        let rows = if options.keys_only {
            Err(Some(Error::invalid(
                "a scan with `keys_only` has no values to decode: use the scan of the untyped client",
            )))
        } else {
            Ok(rows)
        };
        Self { rows, value: PhantomData }
    }

    /// Returns the next key and value, or `None` at the end.
    ///
    /// # Errors
    /// `Corrupt` if a value is not valid JSON for `T`. The following rows can still be read.
    pub async fn next(&mut self) -> Option<Result<(Bytes, TypedRecord<T>)>> {
        futures::StreamExt::next(self).await
    }

    /// Collects the remaining rows in memory. Intended for scans that are known to be small.
    pub async fn collect_rows(self) -> Result<Vec<(Bytes, TypedRecord<T>)>> {
        futures::TryStreamExt::try_collect(self).await
    }
}

impl<T: DeserializeOwned, R: Stream<Item = Result<Row>> + Unpin> Stream for TypedScan<T, R> {
    type Item = Result<(Bytes, TypedRecord<T>)>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let row = match &mut self.rows {
            Ok(rows) => ready!(Pin::new(rows).poll_next(cx)),
            Err(error) => error.take().map(Err),
        };
        Poll::Ready(row.map(|row| decode_row(row?)))
    }
}

pub(crate) fn decode_all<K: AsRef<[u8]>, T: DeserializeOwned>(
    keys: &[K],
    records: Vec<Option<Record>>,
) -> Result<Vec<Option<TypedRecord<T>>>> {
    let decoded =
        |(key, record): (&K, Option<Record>)| record.map(|record| decode(key.as_ref(), record)).transpose();
    keys.iter().zip(records).map(decoded).collect()
}

pub(crate) fn encode<T: Serialize>(key: &[u8], value: &T) -> Result<Bytes> {
    serde_json::to_vec(value).map(Bytes::from).map_err(|error| {
        Error::invalid(format!(
            "the value for key {} can't be represented as JSON: {error}",
            convert::printable(key)
        ))
    })
}

pub(crate) fn decode<T: DeserializeOwned>(key: &[u8], record: Record) -> Result<TypedRecord<T>> {
    let value = serde_json::from_slice(&record.value).map_err(|error| {
        Error::corrupt(format!(
            "the value of key {} is not valid JSON for the type {}: {error}. Read it with the untyped client",
            convert::printable(key),
            std::any::type_name::<T>()
        ))
    })?;
    let Record { commit_ts, create_ts, version, .. } = record;
    Ok(TypedRecord { value, commit_ts, create_ts, version })
}

pub(crate) fn decode_row<T: DeserializeOwned>(row: Row) -> Result<(Bytes, TypedRecord<T>)> {
    decode(&row.key, row.record).map(|record| (row.key, record))
}
