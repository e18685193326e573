//! Reports the remaining times of many leases in one call, for exports and sinks.
//!
//! A user gets the time of a lease only if a key that the user may read was attached to it. The reply then says no more
//! than the expiry of that key would. The request is a list of ids. The reply has the id and the remaining milliseconds of
//! each lease that is running. Each number has eight bytes, in big-endian order.

use bytes::{BufMut, Bytes, BytesMut};
use tokio::time::Instant;

use crate::lessor::LeaseFeature;
use crate::rows::{decode, not_lessor};
use kvorum_access::{AccessLevel, Permissions};
use kvorum_definitions::lease_keys;
use kvorum_protocol::convert;
use kvorum_protocol::v1::session_request::Request;
use kvorum_types::codec;
use kvorum_types::{Direction, Error, KeyRange, ReadAt, Result, limits};

fn parse_ids(request: &[u8]) -> Result<Vec<u64>> {
    let (ids, rest) = request.as_chunks::<8>();
    if !rest.is_empty() || ids.len() > limits::MAX_GET_KEYS {
        return Err(Error::invalid(format!(
            "the request has {} bytes, but must consist of at most {} lease ids of 8 bytes each",
            request.len(),
            limits::MAX_GET_KEYS
        )));
    }
    Ok(ids.iter().copied().map(u64::from_be_bytes).collect())
}

impl LeaseFeature {
    /// Removes the leases without a readable key from a request. To the user, they look like leases that have ended.
    pub(super) async fn omit_unrelated(
        &self,
        permissions: &Permissions,
        request: &mut Request,
    ) -> Result<()> {
        if permissions.allows_range(AccessLevel::Read, &KeyRange::all()) {
            return Ok(());
        }
        let deadline = Instant::now() + convert::header_of(request)?.deadline;
        let Request::Feature(request) = request else {
            return Ok(());
        };
        let _guard = self.node.in_flight.begin_wait()?;
        self.system()?.check_leads()?;
        let at = ReadAt::Snapshot(self.node.rows.now().await?);

        let mut related = BytesMut::new();
        for id in parse_ids(&request.body)? {
            let readable = permissions.readable();
            if self.has_attachment_in(id, readable, at, deadline).await? {
                related.put_u64(id);
            }
        }
        request.body = related.freeze();
        Ok(())
    }

    /// Whether the lease has an attachment for a key in one of the sorted ranges. Alternates between the next range and
    /// the next attachment, so the number of reads grows with the smaller of their numbers.
    async fn has_attachment_in(
        &self,
        id: u64,
        ranges: &[KeyRange],
        at: ReadAt,
        deadline: Instant,
    ) -> Result<bool> {
        let all = KeyRange::prefix(lease_keys::attachment(id, b""));
        let mut from = Bytes::new();
        while let Some(range) = KeyRange::new(from.clone(), None)
            .overlapping(ranges)
            .first()
        {
            let start = lease_keys::attachment(id, &from.max(range.start.clone()));
            let rest = KeyRange::new(start, all.end.clone());
            let rows = &self.node.rows;
            let page = rows.page(rest, Direction::Forward, at, 1, deadline).await?;

            // After many deleted rows, a page can be empty although the range continues.
            let found = page.rows.first().map(|(row, _)| row);
            let row = found.or(page.next.as_ref()).filter(|row| all.contains(row));
            let Some((_, key)) = row.and_then(lease_keys::parse_attachment) else {
                break;
            };
            if found.is_some() && range.contains(&key) {
                return Ok(true);
            }
            from = key;
        }
        Ok(false)
    }

    pub(super) async fn remaining_times(&self, request: &[u8], deadline: Instant) -> Result<Bytes> {
        let ids = parse_ids(request)?;
        let term = self.take_over(deadline).await?;
        let mut keys: Vec<Bytes> = ids.iter().copied().map(lease_keys::lease_record).collect();
        keys.push(Bytes::from_static(lease_keys::LESSOR_EPOCH));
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
