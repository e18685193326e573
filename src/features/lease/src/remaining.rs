//! Reports the remaining times of many leases in one call, for exports and sinks.
//!
//! Every reader may make this call, because the reply says no more than the expiry of a key does. The request is a list
//! of ids. The reply has the id and the remaining milliseconds of each lease that is running. Each number has eight bytes,
//! in big-endian order.

use bytes::{BufMut, Bytes, BytesMut};
use tokio::time::Instant;

use crate::lessor::LeaseFeature;
use crate::rows::{decode, not_lessor};
use kvorum_types::codec::{self, keyspace};
use kvorum_types::{Error, ReadAt, Result, limits};

impl LeaseFeature {
    pub(super) async fn remaining_times(&self, request: &[u8], deadline: Instant) -> Result<Bytes> {
        let (ids, rest) = request.as_chunks::<8>();
        if !rest.is_empty() || ids.len() > limits::MAX_GET_KEYS {
            return Err(Error::invalid(format!(
                "the request has {} bytes, but must consist of at most {} lease ids of 8 bytes each",
                request.len(),
                limits::MAX_GET_KEYS
            )));
        }
        let ids: Vec<u64> = ids.iter().copied().map(u64::from_be_bytes).collect();

        let term = self.take_over(deadline).await?;
        let mut keys: Vec<Bytes> = ids.iter().copied().map(keyspace::lease_record).collect();
        keys.push(Bytes::from_static(keyspace::LESSOR_EPOCH));
        let (_, mut rows) = self.node.rows.read(&keys, ReadAt::Latest, deadline).await?;

        // The timers are outdated if another node has become the lessor.
        let epoch = rows.pop().flatten();
        let epoch = epoch.map(|row| codec::decode::<u128>(&row.value, "the lessor"));
        if epoch.transpose()? != Some(term.epoch) {
            self.resign(&term);
            return Err(not_lessor());
        }

        let mut reply = BytesMut::new();
        for (id, row) in ids.into_iter().zip(rows) {
            let Some(row) = row else { continue };
            let record = decode(&row.value)?;
            if let Some(remaining_ms) = term.timers.lock().track(id, &record, term.now_ms()) {
                reply.put_u64(id);
                reply.put_u64(remaining_ms);
            }
        }
        Ok(reply.freeze())
    }
}
