//! Serves requests for the changelog. Each request concerns only the shard in which its range begins.
//!
//! | The query has | The reply has |
//! | --- | --- |
//! | `count_only` | the number of changes to its keys after the timestamp `after` |
//! | `up_to` | one page of the changes between `after` and `up_to` |
//! | neither | the next changes after `after`, or only their timestamp; the request waits for them |

use std::time::Duration;

use tokio::time::Instant;

use super::{Dispatcher, not_here, user_bound};
use kvorum_protocol::convert::{self, ChangesQuery};
use kvorum_protocol::v1;
use kvorum_protocol::v1::session_reply::Reply;
use kvorum_reads::ReadResponse;
use kvorum_replica::changes::{ChangesWait, WaitContent};
use kvorum_replica::replica::Replica;
use kvorum_shard::{ChangesPage, span_of};
use kvorum_types::{Error, KeyRange, Result, Timestamp};

impl Dispatcher {
    pub(super) async fn changes_page(
        &self,
        query: ChangesQuery,
        includes_offline: bool,
        deadline: Instant,
    ) -> Result<Reply> {
        kvorum_platform::count_work("changelog_requests", 1);
        let start = &query.ranges[0].start;
        let replica = self.containing(start)?;
        let descriptor = replica.group().state().descriptor.clone();
        if !descriptor.range.contains(start) {
            return Err(not_here(start));
        }
        let in_shard = |range| descriptor.range.intersect(range);
        let ranges: Vec<KeyRange> = query.ranges.iter().map_while(in_shard).collect();
        let span = span_of(&ranges);
        let mut reply = v1::ChangesPageReply {
            range: Some(convert::range_to_proto(convert::user_range_of(&span))),
            epoch: descriptor.epoch.0,
            through_ts: query.after.0,
            ..v1::ChangesPageReply::default()
        };

        if query.count_only {
            let _guard = self.node.in_flight.begin_read()?;
            reply.behind = replica.count_changes(ranges.clone(), query.after).await?;
        } else if let Some(up_to) = query.up_to {
            // Read one page.
            let guard = self.node.in_flight.begin_read()?;
            let read = replica.changes(&ranges, query.after, up_to, query.before_images, deadline);
            let (page, source) = read.await?;

            // The page may cover only the first part of the range. `page.rest` is then the key at which the remaining
            // part begins, so the range in the reply must end there.
            if let Some(rest) = &page.rest
                && let Some(covered) = &mut reply.range
            {
                covered.end = Some(user_bound(rest));
            }
            add_page(&mut reply, page)?;

            let response = ReadResponse::from_snapshot((), up_to, source);
            reply.read_info = Some(self.read_info(&response, &guard));
        } else {
            // Wait for new changes.
            let _guard = self.node.in_flight.begin_wait()?;
            let time_left = deadline.saturating_duration_since(Instant::now());
            let timeout = Duration::from_millis(query.wait_ms).min(time_left);
            let wait =
                replica.wait_for_changes(&ranges, query.after, wait_content(&query), timeout);

            // New changes can be read up to `available_ts`. It stays 0 if none have arrived before the timeout.
            match wait.await? {
                ChangesWait::Unchanged { through } => reply.through_ts = through.0,
                ChangesWait::Changes(page) => {
                    reply.available_ts = page.through.0;
                    add_page(&mut reply, page)?;
                }
                ChangesWait::Omitted { after, through } => {
                    reply.through_ts = after.0;
                    reply.available_ts = through.0;
                }
            }
        }

        if !includes_offline && !query.count_only {
            let through = Timestamp(reply.through_ts.max(reply.available_ts));
            check_online(&replica, &ranges, through)?;
        }
        Ok(Reply::ChangesPage(Box::new(reply)))
    }
}

/// Withholds the changes of an unfinished restore. The changes of `ranges` up to `through` must have been read already.
fn check_online(replica: &Replica, ranges: &[KeyRange], through: Timestamp) -> Result<()> {
    let span = span_of(ranges);
    let state = replica.group().state();
    // A split also moves the constraints of its keys.
    if !state.descriptor.range.covers(&span) {
        return Err(not_here(&span.start));
    }
    let overlaps = |other: &KeyRange| !other.overlapping(ranges).is_empty();
    if state.constraints.is_offline(through, overlaps) {
        return Err(Error::offline());
    }
    Ok(())
}

/// Returns whether a waiting client wants the new changes themselves, or only their timestamp.
fn wait_content(query: &ChangesQuery) -> WaitContent {
    if query.new_changes {
        WaitContent::Changes {
            before_images: query.before_images,
        }
    } else {
        WaitContent::Timestamp
    }
}

fn add_page(reply: &mut v1::ChangesPageReply, page: ChangesPage) -> Result<()> {
    reply.through_ts = page.through.0;
    for changes in page.transactions {
        let changes = convert::to_user_changes(changes)?;
        reply.transactions.push(convert::changes_to_proto(changes));
    }
    Ok(())
}
