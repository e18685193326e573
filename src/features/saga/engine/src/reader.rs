//! Reads of sagas, their history and schedules. Any replica can serve them.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use tokio::time::{Duration, Instant};

use crate::cached::Payloads;
use crate::definition_cache::DefinitionCache;
use crate::wire::{
    open_steps, record_to_proto, schedule_to_proto, summary_to_proto, view_to_proto,
};
use kvorum_client::Client;
use kvorum_member::internal_rows::InternalRows;
use kvorum_process_driver::EngineClock;
use kvorum_protocol::v1;
use kvorum_saga_core::limits::{MAX_SAGA_ATTRIBUTE_BYTES, MAX_SAGA_ATTRIBUTES, MAX_SAGA_ID_BYTES};
use kvorum_saga_core::{
    Definition, SagaState, SagaStatus, TaskStatus, by_attribute_prefix, by_status_prefix,
    check_name, closed_key, decode_history, decode_listing_key, history_key, id_from_key, open_key,
    payload_step,
};
use kvorum_types::codec::{self, keyspace};
use kvorum_types::{Direction, Error, KeyRange, ReadAt, Result, Timestamp, limits};

/// The maximum number of history rows that are read for a page. Each row can contain several entries.
const HISTORY_ROWS: usize = 500;
const LIST_ROWS: usize = 500;
/// The maximum number of sagas that are examined for one page of a list, and the maximum size of their states. If few
/// of them match the filter, the page is short or empty.
const MAX_EXAMINED: usize = 10_000;
const MAX_EXAMINED_BYTES: usize = 16 * 1024 * 1024;
/// The maximum number of schedules in a page. It is small because a schedule can have a large input.
const SCHEDULE_ROWS: usize = 20;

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
        [
            self.sagas,
            self.page_bytes,
            self.examined,
            self.examined_bytes,
        ]
        .contains(&0)
    }
}

/// Reads sagas from this node's replicas.
pub struct SagaReader<'a> {
    pub rows: &'a InternalRows,
    /// Used to read definitions that are not cached.
    pub client: &'a Client,
    pub definitions: &'a DefinitionCache,
    pub clock: &'a EngineClock,
    /// Reads fail if they haven't finished by this time.
    pub deadline: Instant,
}

impl SagaReader<'_> {
    /// Returns a saga. Includes its input and outputs if `with_payloads` is true.
    ///
    /// # Errors
    ///
    /// `Invalid` if there is no such saga. Errors from reads are passed on.
    pub async fn view(&self, id: &str, with_payloads: bool, at: ReadAt) -> Result<v1::SagaView> {
        let (as_of, state, definition) = self.find(id, at).await?;
        self.clock.observe(as_of);
        let payloads = if with_payloads {
            let timeout = self.deadline.saturating_duration_since(Instant::now());
            Some(read_payloads(self.rows, id, &state, as_of, timeout).await?)
        } else {
            None
        };
        Ok(view_to_proto(
            id,
            &definition,
            &state,
            payloads.as_ref(),
            self.clock.now_ms(),
        ))
    }

    /// Returns the position of the step `name` in the definition of a saga.
    ///
    /// # Errors
    ///
    /// `Invalid` if there is no such saga or step. Errors from reads are passed on.
    pub async fn step_of(&self, id: &str, name: &str) -> Result<usize> {
        let (_, _, definition) = self.find(id, ReadAt::Latest).await?;
        definition.find(name).ok_or_else(|| {
            let names: Vec<&str> = definition
                .steps()
                .iter()
                .map(|step| step.name.as_str())
                .collect();
            Error::invalid(format!(
                "saga {id} has no step {name:?}: its steps are {}",
                names.join(", ")
            ))
        })
    }

    /// Returns the timestamp of the read, and the state of an open or closed saga. `Invalid` if there is no such saga.
    pub async fn state(&self, id: &str, at: ReadAt) -> Result<(Timestamp, SagaState)> {
        let (as_of, found) = self
            .rows
            .read(&[open_key(id), closed_key(id)], at, self.deadline)
            .await?;
        let record = found
            .into_iter()
            .flatten()
            .next()
            .ok_or_else(|| no_saga(id))?;
        Ok((as_of, SagaState::decode(&record.value)?))
    }

    async fn find(&self, id: &str, at: ReadAt) -> Result<(Timestamp, SagaState, Arc<Definition>)> {
        let (as_of, state) = self.state(id, at).await?;
        let definition = self
            .definitions
            .get(self.client, &state.name, state.version)
            .await?;
        Ok((as_of, state, definition))
    }

    /// Returns a page of a saga's history, starting with entry number `from`.
    ///
    /// # Errors
    ///
    /// `Invalid` if there is no such saga. Errors from reads are passed on.
    pub async fn history(&self, id: &str, from: u64) -> Result<v1::SagaHistoryEntries> {
        let (as_of, _, definition) = self.find(id, ReadAt::Latest).await?;
        let at = ReadAt::Snapshot(as_of);
        let whole = keyspace::saga_row_range(id, keyspace::SAGA_HISTORY);
        // A row can contain several entries. Find the row that contains the entry `from`.
        let mut start = whole.start.clone();
        if from > 0 {
            let before =
                KeyRange::new(start.clone(), Some(history_key(id, from.saturating_add(1))));
            let page = self
                .rows
                .page(before, Direction::Reverse, at, 1, self.deadline)
                .await?;
            start = page.rows.into_iter().next().map_or(start, |(key, _)| key);
        }

        let range = KeyRange::new(start, whole.end);
        let page = self
            .rows
            .page(range, Direction::Forward, at, HISTORY_ROWS, self.deadline)
            .await?;

        let mut reply = v1::SagaHistoryEntries::default();
        let mut next = from;
        for (key, record) in page.rows {
            let number = key
                .last_chunk::<8>()
                .map_or(0, |number| u64::from_be_bytes(*number));
            for (number, line) in (number..).zip(decode_history(&record.value)?) {
                next = number + 1;
                if number >= from {
                    reply
                        .entries
                        .push(record_to_proto(number, &definition, line));
                }
            }
        }
        reply.next = page.next.map(|_| next);
        Ok(reply)
    }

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
        self.clock.observe(self.rows.at_most_now(at).await?);
        let (unread, next_shard) = self.rest_of_shard(start_key)?;
        let page = v1::SagaPage {
            at_ts: at.0,
            ..v1::SagaPage::default()
        };
        let budget = ListBudget {
            sagas: (request.limit as usize).clamp(1, limits::MAX_PAGE_ROWS),
            page_bytes: limits::MAX_PAGE_BYTES,
            examined: MAX_EXAMINED,
            examined_bytes: MAX_EXAMINED_BYTES,
        };
        let mut builder = SagaPageBuilder {
            filter,
            page,
            budget,
        };

        // A key's second byte is its partition.
        let first = start_key.get(1).copied().unwrap_or_default();
        let page_end = self.page_end();
        for partition in first..=u8::MAX {
            for prefix in builder.filter.prefixes(partition) {
                let Some(range) = KeyRange::prefix(prefix).intersect(&unread) else {
                    continue;
                };
                if partition > first && Instant::now() >= page_end {
                    return Ok(v1::SagaPage {
                        next: range.start,
                        ..builder.page
                    });
                }
                if let Some(next) = self.list_range(range, &mut builder).await? {
                    return Ok(v1::SagaPage {
                        next,
                        ..builder.page
                    });
                }
            }
        }
        Ok(v1::SagaPage {
            next: next_shard,
            ..builder.page
        })
    }

    /// Returns the range from `start_key` to the end of its shard, and the first key of the next shard with sagas. This
    /// key is empty after the last such shard.
    fn rest_of_shard(&self, start_key: &Bytes) -> Result<(KeyRange, Bytes)> {
        let rest = KeyRange::new(start_key.clone(), self.rows.shard_range(start_key)?.end);
        let rest = rest.intersect(&keyspace::saga_range()).ok_or_else(|| {
            Error::invalid(
                "the page position is invalid; start without one, and continue with `next`",
            )
        })?;
        let next_shard = rest
            .end
            .clone()
            .filter(|end| keyspace::saga_range().contains(end));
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
        for partition in start_key.get(1).copied().unwrap_or_default()..=u8::MAX {
            let prefix = keyspace::saga_prefix(partition, keyspace::SAGA_SCHEDULE);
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

            // A full page continues after this partition's schedules.
            let is_full =
                reply.encoded_len() >= limits::MAX_PAGE_BYTES || Instant::now() >= page_end;
            let rest = range
                .end
                .clone()
                .filter(|end| is_full && keyspace::saga_range().contains(end));
            if let Some(next) = page.next.filter(|next| range.contains(next)).or(rest) {
                reply.next = next;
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
            let rows = LIST_ROWS
                .min(builder.budget.sagas)
                .min(builder.budget.examined);
            let found = self
                .rows
                .page(range.clone(), Direction::Forward, at, rows, self.deadline)
                .await?;
            let mut listed = Vec::new();
            for (key, _) in &found.rows {
                let (created_ms, id) = decode_listing_key(key)
                    .ok_or_else(|| Error::corrupt("a row of a saga index has a malformed key"))?;
                listed.extend(
                    builder
                        .filter
                        .matches_key(created_ms, id)
                        .then_some((key, id)),
                );
            }
            if let Some(next) = self.add_matching(&listed, at, builder).await? {
                return Ok(Some(next));
            }
            builder.budget.examined = builder.budget.examined.saturating_sub(found.rows.len());
            match found.next {
                next if builder.budget.is_spent() => return Ok(next.or(range.end)),
                Some(next) => range.start = next,
                None => return Ok(None),
            }
        }
    }

    /// Reads sagas, given by the keys of their index rows and their ids, and adds the matching ones to `page`. If
    /// `budget` doesn't suffice for all of them, returns the key of the first remaining one.
    async fn add_matching(
        &self,
        listed: &[(&Bytes, &str)],
        at: ReadAt,
        SagaPageBuilder {
            filter,
            page,
            budget,
        }: &mut SagaPageBuilder,
    ) -> Result<Option<Bytes>> {
        let keys: Vec<Bytes> = listed
            .iter()
            .flat_map(|(_, id)| [open_key(id), closed_key(id)])
            .collect();

        // Each saga has two records, for its open and its closed key. A read may return only the first keys.
        let mut records = VecDeque::new();
        for (nth, (index_key, id)) in listed.iter().enumerate() {
            if budget.is_spent() {
                return Ok(Some((*index_key).clone()));
            }
            while records.len() < 2 {
                let rest = &keys[2 * nth + records.len()..];
                records.extend(self.rows.read_first(rest, at, self.deadline).await?.1);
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

/// Reads a saga's input and outputs. `state` must be its state at the timestamp `as_of`.
///
/// # Errors
///
/// Errors from reads are passed on.
pub(super) async fn read_payloads(
    rows: &InternalRows,
    id: &str,
    state: &SagaState,
    as_of: Timestamp,
    timeout: Duration,
) -> Result<Payloads> {
    let range = keyspace::saga_row_range(id, keyspace::SAGA_PAYLOAD);
    let mut payloads = Payloads::default();
    let stored = match state.payload_bytes() {
        0 => Vec::new(),
        _ => rows.all(&range, ReadAt::Snapshot(as_of), timeout).await?,
    };
    for (key, record) in stored {
        match payload_step(key.get(range.start.len()..).unwrap_or_default())? {
            Some(step) => drop(payloads.outputs.insert(step, record.value)),
            None => payloads.input = record.value,
        }
    }
    // An empty output has no row. If the step has a row anyway, it is from before a reset.
    for (number, step) in state.steps.iter().enumerate() {
        if step.action.status == TaskStatus::Done && step.output_bytes == 0 {
            payloads.outputs.insert(number, Bytes::new());
        }
    }
    Ok(payloads)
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
        request
            .attributes
            .iter()
            .try_for_each(|(name, value)| check_attribute(name, value))?;
        Ok(Self { statuses, request })
    }

    /// Returns the key prefixes to scan for all matching sagas of a partition (see
    /// [`keyspace::saga_partition`]), in key order.
    fn prefixes(&self, partition: u8) -> Vec<Bytes> {
        if let Some((attribute, value)) = self.request.attributes.iter().min() {
            return vec![by_attribute_prefix(partition, attribute, value)];
        }
        let name = Some(self.request.name.as_str()).filter(|name| !name.is_empty());
        if name.is_none() && self.request.status.is_empty() {
            return vec![keyspace::saga_prefix(partition, keyspace::SAGA_BY_STATUS).freeze()];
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

/// Validates an attribute of a saga.
///
/// # Errors
///
/// `Invalid` if the name is malformed, or if the value is too long or has control characters.
pub(super) fn check_attribute(name: &str, value: &str) -> Result<()> {
    check_name("an attribute", name)?;
    if value.len() > MAX_SAGA_ATTRIBUTE_BYTES || value.chars().any(char::is_control) {
        return Err(Error::invalid(format!(
            "the value of attribute {name} has {} bytes; the limit is {}, and control characters are not \
             allowed",
            value.len(),
            MAX_SAGA_ATTRIBUTE_BYTES
        )));
    }
    Ok(())
}

pub fn no_saga(id: &str) -> Error {
    Error::invalid(format!(
        "there is no saga {id:?}: it was never started, or it has ended and its retention time is over"
    ))
}
