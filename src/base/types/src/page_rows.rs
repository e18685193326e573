//! The destination of the rows that a scan lends. It copies each row once, into the form in which it is needed.

use bytes::Bytes;

use super::{Expiry, Record, Result, Timestamp};

/// The fields of a [`Record`] apart from its value.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[allow(missing_docs, reason = "`Record` describes the fields")]
pub struct RecordMetadata {
    pub commit_ts: Timestamp,
    pub create_ts: Timestamp,
    pub version: u64,
    pub lease: u64,
    pub expiry: Expiry,
}

impl RecordMetadata {
    /// Returns the metadata of a record.
    pub fn of(record: &Record) -> Self {
        Self {
            commit_ts: record.commit_ts,
            create_ts: record.create_ts,
            version: record.version,
            lease: record.lease,
            expiry: record.expiry,
        }
    }

    /// Returns the record with this metadata and `value`.
    pub fn with_value(self, value: Bytes) -> Record {
        Record {
            value,
            commit_ts: self.commit_ts,
            create_ts: self.create_ts,
            version: self.version,
            lease: self.lease,
            expiry: self.expiry,
        }
    }
}

/// Collects the rows of a page.
pub trait PageRows {
    /// Appends the row with an internal key.
    ///
    /// # Errors
    ///
    /// `Corrupt` if the page must not contain this key.
    fn add(&mut self, key: &[u8], value: &[u8], metadata: RecordMetadata) -> Result<()>;

    /// Makes room for this number of further rows, of the size of those that were added.
    fn reserve_rows(&mut self, rows: usize);

    /// Returns the number of rows.
    fn count(&self) -> usize;
}

impl PageRows for Vec<(Bytes, Record)> {
    fn add(&mut self, key: &[u8], value: &[u8], metadata: RecordMetadata) -> Result<()> {
        let record = metadata.with_value(Bytes::copy_from_slice(value));
        self.push((Bytes::copy_from_slice(key), record));
        Ok(())
    }

    fn reserve_rows(&mut self, rows: usize) {
        self.reserve_exact(rows);
    }

    fn count(&self) -> usize {
        self.len()
    }
}
