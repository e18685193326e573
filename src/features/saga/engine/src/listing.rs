//! Lists the sagas or the schedules of one shard, a page at a time. Any replica can serve these reads.
//!
//! Sagas are spread over 256 *partitions* by their ids. Each partition has *index rows*, which list its sagas by status
//! and by attribute. A list works through the partitions in order:
//!
//! ```text
//! scan the index rows that fit the filter best
//!   -> check the creation time and the id, which are in the row's key
//!   -> read the saga, and check the rest of the filter
//! ```
//!
//! A page ends when its budget or its time is spent. Its field `next` is the key at which the next page starts.

use std::collections::VecDeque;

use bytes::Bytes;
use prost::Message;
use tokio::time::Instant;

use crate::reader::{SagaReader, check_attribute};
use crate::tuning::{LIST_ROWS, MAX_EXAMINED_BYTES, MAX_EXAMINED_SAGAS, SCHEDULE_ROWS};
use crate::wire::{open_steps, schedule_to_proto, summary_to_proto};
use kvorum_definitions::saga::keys::{SAGA_BY_STATUS, SAGA_SCHEDULE};
use kvorum_protocol::v1;
use kvorum_saga_core::limits::{MAX_SAGA_ATTRIBUTES, MAX_SAGA_ID_BYTES};
use kvorum_saga_core::{
    Definition, SagaState, SagaStatus, by_attribute_prefix, by_status_prefix, check_name,
    closed_key, decode_listing_key, id_from_key, open_key,
};
use kvorum_types::codec::{self, keyspace};
use kvorum_types::{Direction, Error, KeyRange, ReadAt, Result, Timestamp, limits};

/// Builds a page of a list.
struct SagaPageBuilder {
    filter: SagaListFilter,
    page: v1::SagaPage,
    budget: ListBudget,
}

/// What a page of a list may still use.
struct ListBudget {
    sagas: usize,
    page_bytes: usize,
    examined: usize,
    examined_bytes: usize,
}

impl ListBudget {
    fn is_spent(&self) -> bool {
        self.sagas == 0 || self.page_bytes == 0 || self.examined == 0 || self.examined_bytes == 0
    }
}

/// A saga whose index row meets the filter.
struct Candidate<'k> {
    index_key: &'k Bytes,
    id: &'k str,
}

impl SagaReader<'_> {
    /// Returns a page of the sagas in one shard that match a filter, starting at `start_key`.
    ///
    /// # Errors
    ///
    /// `Invalid` if the filter or the position is invalid. Errors from reads are passed on.
    pub async fn list(&self, start_key: &Bytes, request: v1::SagaListPage) -> Result<v1::SagaPage> {
        let filter = SagaListFilter::new(request.filter.unwrap_or_default())?;
        let at = match request.at_ts {
            0 => self.rows.now().await?,
            at => Timestamp(at),
        };
        // The summaries use the engine's clock, so advance it to the time of the read. `at` can come from the client,
        // which must not be able to move the clock into the future.
        self.clock.observe(self.rows.at_most_now(at).await?);
        let (unread, next_shard) = self.rest_of_shard(start_key)?;
        let page = v1::SagaPage {
            at_ts: at.0,
            ..v1::SagaPage::default()
        };
        let budget = ListBudget {
            sagas: (request.limit as usize).clamp(1, limits::MAX_PAGE_ROWS),
            page_bytes: limits::MAX_PAGE_BYTES,
            examined: MAX_EXAMINED_SAGAS,
            examined_bytes: MAX_EXAMINED_BYTES,
        };
        let mut builder = SagaPageBuilder {
            filter,
            page,
            budget,
        };

        let next = self.fill_page(start_key, &unread, &mut builder).await?;
        builder.page.next = next.unwrap_or(next_shard);
        Ok(builder.page)
    }

    /// Adds the matching sagas of each partition to a page. Returns the key at which the next page starts, or `None`
    /// at the end of the shard.
    async fn fill_page(
        &self,
        start_key: &Bytes,
        unread: &KeyRange,
        builder: &mut SagaPageBuilder,
    ) -> Result<Option<Bytes>> {
        let first_partition = partition_of(start_key);
        let page_end = self.page_end();
        for partition in first_partition..=u8::MAX {
            for prefix in builder.filter.prefixes(partition) {
                let Some(range) = KeyRange::prefix(prefix).intersect(unread) else {
                    continue;
                };
                // The first partition is always read, so that each page makes progress.
                if partition > first_partition && Instant::now() >= page_end {
                    return Ok(Some(range.start));
                }
                if let Some(next) = self.list_range(range, builder).await? {
                    return Ok(Some(next));
                }
            }
        }
        Ok(None)
    }

    /// Returns the range from `start_key` to the end of its shard, and the first key of the next shard with sagas. This
    /// key is empty after the last such shard.
    fn rest_of_shard(&self, start_key: &Bytes) -> Result<(KeyRange, Bytes)> {
        let rest = KeyRange::new(start_key.clone(), self.rows.shard_range(start_key)?.end);
        let rest = rest
            .intersect(&keyspace::partitioned_range())
            .ok_or_else(|| {
                Error::invalid(
                    "the page position is invalid; start without one, and continue with `next`",
                )
            })?;
        let next_shard = rest
            .end
            .clone()
            .filter(|end| keyspace::partitioned_range().contains(end));
        Ok((rest, next_shard.unwrap_or_default()))
    }

    /// Returns the time at which a page that begins now should end. Each partition needs its own reads, so a slow node
    /// can't read all of them before the deadline.
    fn page_end(&self) -> Instant {
        let now = Instant::now();
        now + self.deadline.saturating_duration_since(now) / 4
    }

    /// Returns a page of the schedules in one shard, starting at `start_key`.
    ///
    /// # Errors
    ///
    /// `Invalid` if the position is invalid. Errors from reads are passed on.
    pub async fn schedules(&self, start_key: &Bytes) -> Result<v1::SagaSchedules> {
        let (unread, next_shard) = self.rest_of_shard(start_key)?;
        let mut reply = v1::SagaSchedules::default();
        let page_end = self.page_end();
        for partition in partition_of(start_key)..=u8::MAX {
            let prefix = keyspace::partition_prefix(partition, SAGA_SCHEDULE);
            let Some(range) = KeyRange::prefix(prefix).intersect(&unread) else {
                continue;
            };
            let page = self
                .rows
                .page(
                    range.clone(),
                    Direction::Forward,
                    ReadAt::Latest,
                    SCHEDULE_ROWS,
                    self.deadline,
                )
                .await?;
            for (key, record) in page.rows {
                let schedule = codec::decode(&record.value, "a saga schedule")?;
                reply
                    .schedules
                    .push(schedule_to_proto(&id_from_key(&key)?, &schedule));
            }

            // The page ends if this partition has more schedules.
            if let Some(next) = page.next
                && range.contains(&next)
            {
                reply.next = next;
                return Ok(reply);
            }

            // It also ends if it is full. The next page then starts after this partition's schedules.
            let is_full =
                reply.encoded_len() >= limits::MAX_PAGE_BYTES || Instant::now() >= page_end;
            if is_full
                && let Some(end) = range.end
                && keyspace::partitioned_range().contains(&end)
            {
                reply.next = end;
                return Ok(reply);
            }
        }
        reply.next = next_shard;
        Ok(reply)
    }

    /// Adds the matching sagas from a range of index rows to a page. Returns the key at which the next page
    /// starts, or `None` if the whole range has been read and the budget is not spent.
    async fn list_range(
        &self,
        mut range: KeyRange,
        builder: &mut SagaPageBuilder,
    ) -> Result<Option<Bytes>> {
        let at = ReadAt::Snapshot(Timestamp(builder.page.at_ts));
        loop {
            let max_rows = LIST_ROWS
                .min(builder.budget.sagas)
                .min(builder.budget.examined);
            let index_page = self
                .rows
                .page(
                    range.clone(),
                    Direction::Forward,
                    at,
                    max_rows,
                    self.deadline,
                )
                .await?;

            let mut candidates = Vec::new();
            for (index_key, _) in &index_page.rows {
                let (created_ms, id) = decode_listing_key(index_key)
                    .ok_or_else(|| Error::corrupt("a row of a saga index has a malformed key"))?;
                if builder.filter.matches_key(created_ms, id) {
                    candidates.push(Candidate { index_key, id });
                }
            }
            if let Some(next) = self.add_matching(&candidates, at, builder).await? {
                return Ok(Some(next));
            }

            builder.budget.examined = builder
                .budget
                .examined
                .saturating_sub(index_page.rows.len());
            if builder.budget.is_spent() {
                return Ok(index_page.next.or(range.end));
            }
            match index_page.next {
                Some(next) => range.start = next,
                None => return Ok(None),
            }
        }
    }

    /// Reads the candidates, and adds the matching ones to the page. If the budget doesn't suffice for all of them,
    /// returns the key of the first remaining index row.
    async fn add_matching(
        &self,
        candidates: &[Candidate<'_>],
        at: ReadAt,
        builder: &mut SagaPageBuilder,
    ) -> Result<Option<Bytes>> {
        let SagaPageBuilder {
            filter,
            page,
            budget,
        } = builder;

        // Each saga has two possible keys: one while it is open, and one after it has closed.
        let keys: Vec<Bytes> = candidates
            .iter()
            .flat_map(|candidate| [open_key(candidate.id), closed_key(candidate.id)])
            .collect();
        let mut unread_keys = keys.as_slice();
        let mut records = VecDeque::new();

        for &Candidate { index_key, id } in candidates {
            if budget.is_spent() {
                return Ok(Some(index_key.clone()));
            }

            // A read may return the records of only the first keys.
            while records.len() < 2 {
                let (_, batch) = self.rows.read_first(unread_keys, at, self.deadline).await?;
                unread_keys = &unread_keys[batch.len()..];
                records.extend(batch);
            }
            let record = records.drain(..2).flatten().next().ok_or_else(|| {
                Error::corrupt(format!(
                    "the index has an entry for saga {id:?}, but the saga doesn't exist; the data is damaged"
                ))
            })?;

            budget.examined_bytes = budget.examined_bytes.saturating_sub(record.value.len());
            let state = SagaState::decode(&record.value)?;
            let definition = self
                .definitions
                .get(self.client, &state.name, state.version)
                .await?;
            if filter.matches(&definition, &state) {
                let summary = summary_to_proto(id, &definition, &state, self.clock.now_ms());
                budget.page_bytes = budget.page_bytes.saturating_sub(summary.encoded_len());
                budget.sagas -= 1;
                page.sagas.push(summary);
            }
        }
        Ok(None)
    }
}

/// Returns the partition of a saga row, which is the second byte of its key.
fn partition_of(key: &[u8]) -> u8 {
    key.get(1).copied().unwrap_or_default()
}

struct SagaListFilter {
    statuses: Vec<SagaStatus>,
    request: v1::SagaFilter,
}

impl SagaListFilter {
    fn new(request: v1::SagaFilter) -> Result<Self> {
        use SagaStatus::{
            Cancelled, Compensated, Compensating, Completed, Paused, Running, Terminated,
        };
        let statuses = match request.status.as_str() {
            "" => SagaStatus::ALL.to_vec(),
            "open" => vec![Running, Paused, Compensating],
            "closed" => vec![Completed, Compensated, Cancelled, Terminated],
            name => vec![SagaStatus::from_name(name).ok_or_else(|| {
                let names = SagaStatus::ALL.map(SagaStatus::name).join(", ");
                Error::invalid(format!(
                    "unknown saga status {name:?}; expected one of: open, closed, {names}"
                ))
            })?],
        };
        if !request.name.is_empty() {
            check_name("the saga", &request.name)?;
        }
        if request.attributes.len() > MAX_SAGA_ATTRIBUTES
            || request.id_contains.len() > MAX_SAGA_ID_BYTES
        {
            return Err(Error::invalid(format!(
                "the filter has {} attributes, and {} bytes in id_contains; no saga can match more than {} and {}",
                request.attributes.len(),
                request.id_contains.len(),
                MAX_SAGA_ATTRIBUTES,
                MAX_SAGA_ID_BYTES
            )));
        }
        for (name, value) in &request.attributes {
            check_attribute(name, value)?;
        }
        Ok(Self { statuses, request })
    }

    /// Returns the key prefixes to scan for all matching sagas of a partition (see
    /// [`keyspace::partition_of_id`]), in key order.
    fn prefixes(&self, partition: u8) -> Vec<Bytes> {
        // The index rows of any one attribute list all matching sagas. Choose the smallest name, so that all pages
        // scan the same rows, whatever the order of the map.
        if let Some((attribute, value)) = self.request.attributes.iter().min() {
            return vec![by_attribute_prefix(partition, attribute, value)];
        }
        let name = match self.request.name.as_str() {
            "" => None,
            name => Some(name),
        };
        if name.is_none() && self.request.status.is_empty() {
            return vec![keyspace::partition_prefix(partition, SAGA_BY_STATUS).freeze()];
        }
        self.statuses
            .iter()
            .map(|status| by_status_prefix(partition, *status, name))
            .collect()
    }

    /// Checks the conditions for which the key of an index row is enough. This is much cheaper than reading the saga.
    fn matches_key(&self, created_ms: u64, id: &str) -> bool {
        let request = &self.request;
        created_ms >= request.from_unix_ms
            && request.to_unix_ms.is_none_or(|to_ms| created_ms < to_ms)
            && id.contains(&request.id_contains)
    }

    fn matches(&self, definition: &Definition, state: &SagaState) -> bool {
        let request = &self.request;
        self.statuses.contains(&state.status())
            && (request.name.is_empty() || request.name == state.name)
            && request
                .attributes
                .iter()
                .all(|(name, value)| state.attributes.get(name) == Some(value))
            && (request.active_step.is_empty()
                || open_steps(definition, state).contains(&request.active_step))
    }
}
