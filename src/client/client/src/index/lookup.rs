//! Lookups in unique indexes.

use serde::Serialize;

use crate::{Client, Row};
use kvorum_protocol::{convert, v1};
use kvorum_types::{Error, Result};

impl Client {
    /// Returns the row that has a value in a unique index. Like [`get`](Self::get), it sees all acknowledged writes of
    /// all clients, and doesn't wait for the index.
    ///
    /// `value` is a string, a number or a boolean, or a tuple of them for an index with several fields. For a field that
    /// is a list, it is one element.
    ///
    /// ```no_run
    /// # async fn example(client: kvorum::Client) -> kvorum::Result<()> {
    /// let user = client.lookup("by_mail", "ada@example.com").await?;
    /// let booking = client.lookup("by_room_and_hour", ("blue", 14)).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// - `Invalid` if the index doesn't exist or is not unique, or if the value is null, doesn't match the fields of the
    ///   index, or has more than 64 KiB as JSON.
    /// - `Unavailable` if the index is still being built, or if no node replies before the deadline.
    pub async fn lookup(&self, index: &str, value: impl Serialize) -> Result<Option<Row>> {
        let result = self.connection.lookup(index, request(value)?).await?;
        Ok(stored_row(result))
    }
}

pub(crate) fn request(value: impl Serialize) -> Result<v1::UniqueLookup> {
    let value_json = serde_json::to_string(&value).map_err(|error| {
        Error::invalid(format!(
            "the value of the lookup is not valid JSON: {error}"
        ))
    })?;
    Ok(v1::UniqueLookup {
        value_json,
        ..Default::default()
    })
}

pub(crate) fn stored_row(result: v1::UniqueLookupResult) -> Option<Row> {
    Some(Row {
        record: convert::record_from_proto(result.record?),
        key: result.key,
    })
}
