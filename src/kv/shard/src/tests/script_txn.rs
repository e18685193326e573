//! A transaction in a golden script.

use bytes::Bytes;

use kvorum_test_support::ScriptResult;
use kvorum_types::{Timestamp, TxnId, TxnPart, TxnWrite};

pub(super) struct ScriptTxn {
    pub id: TxnId,
    pub part: TxnPart,
    pub prepared: Option<Timestamp>,
    /// The commit timestamp, if the coordinator knows it.
    pub committed: Option<Timestamp>,
}

impl ScriptTxn {
    pub fn primary(&self) -> ScriptResult<Bytes> {
        Ok(self
            .part
            .writes
            .iter()
            .map(TxnWrite::key)
            .min()
            .ok_or("the transaction has no writes")?
            .clone())
    }

    pub fn read(&mut self, key: Bytes) {
        self.part.reads.push(key);
        self.part.reads.sort();
        self.part.reads.dedup();
    }

    pub fn write(&mut self, write: TxnWrite) {
        self.part.writes.retain(|other| other.key() != write.key());
        self.part.writes.push(write);
        self.part.writes.sort_by(|a, b| a.key().cmp(b.key()));
    }
}
