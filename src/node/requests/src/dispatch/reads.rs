//! Finds the replicas for gets and scans, and converts what they return to replies.

use bytes::Bytes;
use tokio::time::Instant;

use super::{Dispatcher, no_keys, not_here, user_bound};
use crate::locks;
use kvorum_member::internal_rows::{first_part, rest};
use kvorum_protocol::convert::{self, ScanQuery};
use kvorum_protocol::page_reply::ReplyRows;
use kvorum_protocol::v1;
use kvorum_protocol::v1::session_reply::Reply;
use kvorum_reads::several_shards;
use kvorum_shard::{PageRequest, ScanPage};
use kvorum_types::{
    Direction, Error, KeyRange, Moved, PageRows, ReadAt, RecordMetadata, Result, Timestamp, limits,
};

impl Dispatcher {
    pub(super) async fn get(&self, key: Bytes, at: ReadAt, deadline: Instant) -> Result<Reply> {
        let replica = self.containing(&key)?;
        let guard = self.node.in_flight.begin_read()?;
        let response = self.reader(&replica, deadline).get(&key, at).await?;

        let read_info = self.read_info(&response, &guard);
        Ok(Reply::Get(convert::get_reply(response.value, read_info)))
    }

    pub(super) async fn get_many(
        &self,
        keys: Vec<Bytes>,
        at: ReadAt,
        includes_offline: bool,
        deadline: Instant,
    ) -> Result<Reply> {
        let first_key = keys.first().ok_or_else(no_keys)?;
        let replica = self.containing(first_key)?;

        // Only a read of the latest values may span several shards.
        let descriptor = replica.group().state().descriptor.clone();
        if let Some(other) = keys.iter().find(|key| !descriptor.range.contains(key)) {
            if at == ReadAt::Latest {
                return Box::pin(self.get_latest_in_shards(&keys, deadline)).await;
            }

            // The client's cluster map is probably outdated.
            let key = convert::printable_internal(other);
            let message = format!("shard {} does not contain {key}", descriptor.id);
            let moved = Moved {
                shard: Some(descriptor),
                leader: None,
            };
            return Err(Error::moved(message, moved));
        }

        let guard = self.node.in_flight.begin_read()?;
        let reader = self.reader(&replica, deadline);
        let reader = reader.including_offline(includes_offline);
        let response = reader.get_many(&keys, at).await?;

        let read_info = self.read_info(&response, &guard);
        let reply = convert::get_many_reply(response.value, response.at, vec![read_info]);
        Ok(Reply::GetMany(reply))
    }

    async fn get_latest_in_shards(&self, keys: &[Bytes], deadline: Instant) -> Result<Reply> {
        let guard = self.node.in_flight.begin_read()?;
        let shards = several_shards::divide(self.context().replicas(), keys);
        let router = &self.node.rows.router;
        let responses = several_shards::get_latest(&shards, router, deadline).await?;

        // All shards were read at the same timestamp.
        let read_ts = responses.first().ok_or_else(|| not_here(&keys[0]))?.at;
        let mut read_infos = Vec::with_capacity(responses.len());
        let mut records = Vec::new();
        for response in responses {
            read_infos.push(self.read_info(&response, &guard));
            records.extend(response.value);
        }
        let reply = convert::get_many_reply(records, read_ts, read_infos);
        Ok(Reply::GetMany(reply))
    }

    /// Reads or counts the first page of a scan. A page never crosses the end of a shard.
    pub(super) async fn scan_page(&self, scan: ScanQuery, deadline: Instant) -> Result<Reply> {
        let mut reply = v1::ScanPageReply::default();
        if scan.range.is_empty() {
            if let ReadAt::Snapshot(at) = scan.at {
                reply.at_ts = at.0;
            }
            return Ok(Reply::ScanPage(reply));
        }

        // Find the shard in which the scan begins, and its part of the range.
        let replicas = self.context().replicas();
        let replica = match scan.direction {
            Direction::Forward => replicas.containing(&scan.range.start),
            Direction::Reverse => replicas.containing_below(scan.range.end.as_ref()),
        };
        let replica = replica.ok_or_else(|| not_here(&scan.range.start))?;
        let shard_range = replica.group().state().descriptor.range.clone();
        let part = first_part(&shard_range, &scan.range, scan.direction)
            .ok_or_else(|| not_here(&scan.range.start))?;

        // Count or read that part, up to the end of a page.
        let guard = self.node.in_flight.begin_read()?;
        let reader = self.reader(&replica, deadline);
        let next_in_shard = if scan.count_only {
            let response = reader.count(&part, scan.at).await?;
            reply.at_ts = response.at.0;
            reply.read_info = Some(self.read_info(&response, &guard));
            reply.count = response.value.keys;
            response.value.next
        } else {
            let request = page_request(&scan, part.clone());
            let page = match scan.lock_owner {
                Some(owner) => {
                    let response = Box::pin(locks::scan(&reader, owner, request, scan.at)).await?;
                    reply.at_ts = response.at.0;
                    reply.read_info = Some(self.read_info(&response, &guard));
                    encode_page(response.value)?
                }
                None => {
                    let response = reader.page_as(request, scan.at).await?;
                    reply.at_ts = response.at.0;
                    reply.read_info = Some(self.read_info(&response, &guard));
                    response.value
                }
            };
            reply.limited = has_reached_limit(&scan, &page);
            reply.rows = page.rows;
            page.next
        };

        // If the page has ended inside `part`, the scan continues in this shard. Otherwise, it continues in the adjacent
        // shard, unless `part` was all that was left of its range.
        let next = next_in_shard.or_else(|| rest(&part, &scan.range, scan.direction));
        reply.next = next.as_ref().map(user_bound);
        Ok(Reply::ScanPage(reply))
    }
}

/// Returns the request for the first page of `range`, within the limits of the scan and of any page.
fn page_request(scan: &ScanQuery, range: KeyRange) -> PageRequest {
    let at_most = |limit: Option<u64>, max: usize| match limit {
        Some(limit) if limit < max as u64 => limit as usize,
        _ => max,
    };
    PageRequest {
        range,
        direction: scan.direction,
        keys_only: scan.keys_only,
        with_expired: scan.with_expired,
        is_bulk: false,
        // A placeholder: `ReplicaReader::page` chooses the timestamp.
        at: Timestamp::ZERO,
        max_rows: at_most(scan.limit_rows, limits::MAX_PAGE_ROWS),
        max_bytes: at_most(scan.limit_bytes, limits::MAX_PAGE_BYTES),
    }
}

fn encode_page(page: ScanPage) -> Result<ScanPage<ReplyRows>> {
    let mut encoded = ScanPage::<ReplyRows> {
        next: page.next,
        ..ScanPage::default()
    };
    for (key, record) in &page.rows {
        encoded
            .rows
            .add(key, &record.value, RecordMetadata::of(record))?;
        encoded.size_bytes += key.len() + record.value.len();
    }
    Ok(encoded)
}

/// Whether a page has ended because of a limit that the client has set.
fn has_reached_limit(scan: &ScanQuery, page: &ScanPage<ReplyRows>) -> bool {
    let has_all_rows = |limit| page.rows.count() as u64 >= limit;
    // A page also ends at its own limits, for example after many small rows or deleted keys. The scan then continues.
    let has_all_bytes = |limit| page.next.is_some() && page.size_bytes as u64 >= limit;
    scan.limit_rows.is_some_and(has_all_rows) || scan.limit_bytes.is_some_and(has_all_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_types::codec::keyspace;

    #[test]
    fn a_page_that_ends_below_the_limit_of_bytes_does_not_end_the_scan() {
        let scan = ScanQuery {
            range: KeyRange::all(),
            direction: kvorum_types::Direction::Forward,
            keys_only: true,
            count_only: false,
            with_expired: false,
            lock_owner: None,
            limit_rows: None,
            limit_bytes: Some(100),
            at: kvorum_types::ReadAt::Latest,
        };
        let record = kvorum_types::Record {
            value: Bytes::new(),
            commit_ts: Timestamp(1),
            create_ts: Timestamp(1),
            version: 1,
            lease: 0,
            expiry: kvorum_types::Expiry::Never,
        };
        let page = |rows: usize| {
            let page = ScanPage {
                rows: vec![(keyspace::user_key(b"012345678"), record.clone()); rows],
                next: Some(Bytes::from("next")),
                ..ScanPage::default()
            };
            encode_page(page).expect("has user keys")
        };
        assert!(!has_reached_limit(&scan, &page(0)));
        assert!(!has_reached_limit(&scan, &page(9)));
        assert!(has_reached_limit(&scan, &page(10)));
    }
}
