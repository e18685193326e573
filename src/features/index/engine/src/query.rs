//! Index queries. Any replica of the index's first shard can serve them, and reads the other shards as needed.
//!
//! All pages of a query, and the index's checkpoint, are read at the same timestamp. So the checkpoint's
//! watermark is valid for every returned row. The *watermark* is the timestamp up to which the index contains all changes
//! of user rows. It differs from the *read timestamp*, at which the rows of the index itself are read.

use bytes::Bytes;
use tokio::time::Instant;

use crate::positions;
use crate::ranking_cache::SearchId;
use crate::search::SearchDriver;
use crate::store::IndexStore;
use crate::tuning::{
    INITIAL_PAGE_ROWS, MAX_PAGE_DURATION, MAX_PAGE_ITEM_BYTES, MAX_PAGE_ROWS_READ,
};
use crate::wire;
use kvorum_definitions::index::keys::{INDEX_ENTRY, INDEX_GROUP, index_prefix};
use kvorum_index_core::{
    ALLOW_INCOMPLETE, DeadLetter, EntryItem, GapReader, IndexCheckpoint, IndexReader, IndexState,
    IndexVersionId, Query, QueryPlan, QueryText, ResultItem, ScanAction, ScannedRows, SearchReader,
    checkpoint_key, dead_letter_range, gap_range, plan,
};
use kvorum_protocol::{v1, validate};
use kvorum_types::codec::keyspace;
use kvorum_types::json::JsonValue;
use kvorum_types::{
    Direction, Error, ErrorKind, KeyRange, ReadAt, Record, Result, Timestamp, limits,
};

/// Reads one version of an index for a request.
pub struct VersionReader<'a> {
    pub store: &'a IndexStore,
    pub id: IndexVersionId,
    pub deadline: Instant,
    /// Whether the user may read only some of the index's rows.
    pub is_for_tenant: bool,
}

impl VersionReader<'_> {
    /// Returns an error about the whole index in the form in which the user may see it.
    fn visible(&self, error: Error) -> Error {
        if self.is_for_tenant {
            return crate::tenant::without_rows(error);
        }
        error
    }

    /// Answers a query. It is denied if the index has rows of a tenant's [`aliases`](crate::tenant).
    ///
    /// # Errors
    ///
    /// `Invalid` if the index can't answer the query, or if the answer could be incomplete. `TooOld` if the version was deleted, or if the timestamp of
    /// the page token is too old. `Unavailable` while the index is being built. Errors from reads are passed on.
    pub async fn query(
        &self,
        request: v1::IndexQuery,
        aliases: &[v1::KeyRange],
    ) -> Result<v1::IndexPage> {
        let query = Query::parse(&query_text(&request))?;
        let at = validate::read_at(request.read_ts, request.max_staleness_ms)?;
        let definition = self
            .store
            .definition(self.id, at, self.deadline)
            .await?
            .ok_or_else(|| self.deleted())?;
        let mut plan = match plan(&definition, &query) {
            Ok(plan) => plan,
            Err(error) => {
                // The query may use a field that only a newer version of the index has. So if this version was deleted,
                // return the `TooOld` of this read instead of `error`. It makes the client look for the newer version.
                self.stored_checkpoint(at).await?;
                return Err(error);
            }
        };

        // Read all pages at the timestamp of the first page, which the page token contains.
        let (at, watermark_hint) = match plan.snapshot() {
            Some((read_ts, watermark)) => (ReadAt::Snapshot(read_ts), watermark),
            None => (at, Timestamp(request.watermark)),
        };
        let (read_ts, checkpoint) = self.checkpoint(at).await?;

        // The watermark advances without a new checkpoint while the index doesn't change. So the request or the page
        // token may know a later one. The caller can choose it freely, so no permission may depend on it.
        let watermark = checkpoint.watermark.max(watermark_hint);

        let explain = if request.explain {
            plan.explain()
        } else {
            Vec::new()
        };
        let first_dead_letter = self
            .first_dead_letter(&checkpoint, ReadAt::Snapshot(read_ts))
            .await?;
        if request.allow_incomplete {
            plan.allow_incomplete();
        } else {
            check_current(definition.name(), &checkpoint).map_err(|error| self.visible(error))?;
        }
        // This precedes the reads of the index, because their errors can quote rows.
        if !aliases.is_empty() {
            let client = self
                .store
                .client()
                .await?
                .with_deadline_at(self.deadline.into_std());
            Box::pin(crate::tenant::check_aliases(&client, aliases, &checkpoint)).await?;
        }
        if let Some(origin) = plan.position_origin() {
            Box::pin(positions::check(
                self.store,
                &definition,
                origin,
                self.deadline,
            ))
            .await?;
        }
        let has_gaps = checkpoint.dead_letters > 0 && !request.allow_incomplete;
        let checked_plan = has_gaps.then(|| plan.clone());
        let (mut page, is_last) = match SearchReader::start(&plan) {
            Some(reader) => {
                let id = SearchId {
                    version: self.id,
                    read_ts,
                    query: query.to_string().into(),
                    allows_incomplete: request.allow_incomplete,
                };
                let driver = SearchDriver {
                    store: self.store,
                    plan: &plan,
                    reader,
                    id,
                    watermark,
                    deadline: self.deadline,
                };
                (Box::pin(driver.page()).await?, false)
            }
            None => self.page(plan, read_ts, watermark).await?,
        };
        let token = (!page.page_token.is_empty()).then_some(&page.page_token[..]);
        let mut drops_token = is_last && token.is_some();
        if let Some(plan) = checked_plan {
            // A row that can't be indexed may be a further result. The next page then reports it.
            drops_token = drops_token && self.check_gaps(&plan, None, read_ts).await.is_ok();
            if !drops_token {
                let checked = self.check_gaps(&plan, token, read_ts).await;
                checked.map_err(|error| self.visible(error))?;
            }
        }
        if drops_token {
            page.page_token = Bytes::new();
        }
        Ok(v1::IndexPage {
            watermark: watermark.0,
            read_ts: read_ts.0,
            version: self.id.1,
            position: positions::add_origin(self.store, &definition, &page.position),
            explain,
            halted: wire::halted(definition.name(), &checkpoint.state).unwrap_or_default(),
            dead_letters: checkpoint.dead_letters,
            first_dead_letter,
            first_expiry_ts: checkpoint.first_expiry.map(|ts| ts.0),
            ..page
        })
    }

    /// Fails with `Invalid` if a row that can't be indexed could change a page.
    async fn check_gaps(
        &self,
        plan: &QueryPlan,
        next_token: Option<&[u8]>,
        read_ts: Timestamp,
    ) -> Result<()> {
        let mut reader = GapReader::start(plan, next_token)?;
        while let Some((range, max_rows)) = reader.next_scan() {
            let at = ReadAt::Snapshot(read_ts);
            let gaps = self
                .store
                .page(range, Direction::Forward, at, max_rows, self.deadline)
                .await?;
            let size_bytes = gaps.rows.iter().map(|(_, record)| record.value.len()).sum();
            let rows = gaps
                .rows
                .into_iter()
                .map(|(key, record)| (key, record.value));
            self.store
                .parse(size_bytes, || reader.push_page(rows, gaps.next))
                .await?;
        }
        Ok(())
    }

    pub async fn first_dead_letter(
        &self,
        checkpoint: &IndexCheckpoint,
        at: ReadAt,
    ) -> Result<Option<v1::DeadLetter>> {
        if checkpoint.dead_letters == 0 {
            return Ok(None);
        }
        Ok(self.dead_letters(b"", 1, at).await?.letters.pop())
    }

    /// Returns up to `limit` dead letters of a version, in the order of their rows' keys, starting at key `from`.
    pub async fn dead_letters(
        &self,
        from: &[u8],
        limit: usize,
        at: ReadAt,
    ) -> Result<v1::DeadLetters> {
        let whole = dead_letter_range(self.id);
        let prefix_bytes = whole.start.len();
        let mut rows = Vec::new();
        let mut next = Some(Bytes::from([&whole.start[..], from].concat()));
        // A page can be empty although more rows follow.
        while rows.is_empty()
            && let Some(start) = next.take()
        {
            let range = KeyRange::new(start, whole.end.clone());
            let page = self
                .store
                .page(range, Direction::Forward, at, limit, self.deadline)
                .await?;
            rows = page.rows;
            next = page.next;
        }
        let letter = |(key, record): (Bytes, Record)| {
            let DeadLetter { commit_ts, reason } = DeadLetter::decode(&record.value)?;
            Ok(v1::DeadLetter {
                key: key.slice(prefix_bytes..),
                commit_ts: commit_ts.0,
                reason,
            })
        };
        let letters = rows.into_iter().map(letter).collect::<Result<_>>()?;
        Ok(v1::DeadLetters {
            letters,
            next: next.map(|next| next.slice(prefix_bytes..)),
        })
    }

    /// Returns the timestamp at which to read an index version, and its checkpoint.
    ///
    /// The index rows for a large user transaction are written in several parts, and a query must not see only some of
    /// them. So while the state is `Partial`, this returns a timestamp before the first part, and the checkpoint from that
    /// time. The latest watermark is valid there too, because it precedes the large transaction.
    async fn checkpoint(&self, at: ReadAt) -> Result<(Timestamp, IndexCheckpoint)> {
        let (at, latest) = self.built_checkpoint(at).await?;
        let IndexState::Partial { read_ts, .. } = latest.state else {
            return Ok((at, latest));
        };
        let (_, complete) = self.built_checkpoint(ReadAt::Snapshot(read_ts)).await?;
        Ok((
            read_ts,
            IndexCheckpoint {
                watermark: latest.watermark,
                ..complete
            },
        ))
    }

    /// Reads the checkpoint of an index version. Returns an error if the version was not built yet at the time `at`.
    async fn built_checkpoint(&self, at: ReadAt) -> Result<(Timestamp, IndexCheckpoint)> {
        let (read_ts, record) = self.stored_checkpoint(at).await?;
        let checkpoint = IndexCheckpoint::decode(&record.value)?;
        let version = self.id.1;
        match (checkpoint.watermark, at) {
            (Timestamp::ZERO, ReadAt::Snapshot(at)) => Err(Error::invalid(format!(
                "version {version} of the index was not built yet at {at}; read it at a later timestamp"
            ))),
            (Timestamp::ZERO, _) => Err(Error::unavailable(format!(
                "version {version} of the index is still being built; `kvorum index status` shows its progress"
            ))),
            _ => Ok((read_ts, checkpoint)),
        }
    }

    /// Returns the timestamp of the read, and the row of the checkpoint. Fails with `TooOld` if the version was deleted.
    pub async fn stored_checkpoint(&self, at: ReadAt) -> Result<(Timestamp, Record)> {
        let (read_ts, record) = self
            .store
            .get(checkpoint_key(self.id), at, self.deadline)
            .await?;
        Ok((read_ts, record.ok_or_else(|| self.deleted())?))
    }

    fn deleted(&self) -> Error {
        let message = format!(
            "version {} of the index no longer exists: it was dropped or replaced",
            self.id.1
        );
        Error::new(ErrorKind::TooOld, message)
    }

    /// Returns a page of the stored entries, groups and gaps of one index version.
    ///
    /// # Errors
    ///
    /// `TooOld` if the version was deleted. `Unavailable` while the version is being built. Errors from reads are
    /// passed on.
    pub async fn dump(&self, from: v1::DumpIndex) -> Result<v1::IndexDump> {
        let at = validate::read_at(from.read_ts, None)?;
        let (read_ts, checkpoint) = self.checkpoint(at).await?;
        let rows = |kind| KeyRange::prefix(index_prefix(self.id.0, self.id.1, kind).freeze());
        // Read entries and groups as one range, because groups directly follow entries in the key order.
        let mut range = KeyRange::new(rows(INDEX_ENTRY).start, rows(INDEX_GROUP).end);
        // The keys in a dump lack their keyspace byte.
        let from_key = Bytes::from([&[keyspace::DERIVED], &from.from[..]].concat());
        let gaps = gap_range(self.id);
        let mut next_range = Some(gaps.start.clone());
        if from_key >= gaps.start {
            (range, next_range) = (gaps, None);
        }
        range.start = range.start.max(from_key);
        let mut dump = v1::IndexDump {
            read_ts: read_ts.0,
            watermark: checkpoint.watermark.0,
            ..Default::default()
        };
        if range.is_empty() {
            return Ok(dump);
        }
        let at = ReadAt::Snapshot(read_ts);
        let page = self
            .store
            .page(
                range,
                Direction::Forward,
                at,
                limits::MAX_PAGE_ROWS,
                self.deadline,
            )
            .await?;
        let row = |(key, record): (Bytes, Record)| v1::StoredRow {
            key: key.slice(1..),
            value: record.value,
        };
        dump.rows = page.rows.into_iter().map(row).collect();
        dump.next = page.next.or(next_range).map(|next| next.slice(1..));
        Ok(dump)
    }

    /// Returns a page of a query without a search, and whether the index has no results after it.
    async fn page(
        &self,
        plan: QueryPlan,
        read_ts: Timestamp,
        watermark: Timestamp,
    ) -> Result<(v1::IndexPage, bool)> {
        let direction = plan.direction();
        let mut results = PageResults::new();
        let (mut reader, mut next) = IndexReader::start(plan);
        reader.look_ahead();
        let mut batch_rows = INITIAL_PAGE_ROWS;
        while let ScanAction::SeekTo(range) = next {
            let at = ReadAt::Snapshot(read_ts);
            let page = self
                .store
                .page(range.clone(), direction, at, batch_rows, self.deadline)
                .await?;

            // The entries for a long list refer to a shared value, which needs a second read.
            let rows = page
                .rows
                .into_iter()
                .map(|(key, record)| (key, record.value));
            let scanned = ScannedRows::new(reader.plan(), rows, page.next)?;
            let shared = self
                .store
                .values(&scanned.shared_keys(), read_ts, self.deadline)
                .await?;
            let rest = scanned.rest.clone();
            let rows = scanned.resolve(&shared)?;

            results.rows_read += rows.len();
            batch_rows = (rows.len() * 4).clamp(INITIAL_PAGE_ROWS, limits::MAX_PAGE_ROWS);
            next = reader.push_page(range, rows, rest)?;
            reader.check_cost(results.rows_read)?;
            for item in reader.take_items() {
                match item {
                    ResultItem::Entry(mut entry) => {
                        complete(self.store, reader.plan(), &mut entry, watermark).await?;
                        results.push(Some(entry.key.clone()), &entry.to_json());
                    }
                    ResultItem::Group(group) => results.push(None, &group.to_json()),
                }
            }
            if next != ScanAction::Done && results.is_enough() && reader.has_progress() {
                reader.stop();
                break;
            }
            // Let other tasks run.
            tokio::task::yield_now().await;
        }
        let mut page = results.into_page(reader.page_token(read_ts, watermark));
        page.position = reader.position().unwrap_or_default();
        Ok((page, reader.is_last_page()))
    }
}

/// Fails if the index has halted, or can't tell yet which queries its dead letters affect.
fn check_current(name: &str, checkpoint: &IndexCheckpoint) -> Result<()> {
    if let Some(halted) = wire::halted(name, &checkpoint.state) {
        return Err(Error::invalid(format!(
            "index {name} is out of date: it has {halted}. Until then, you can {ALLOW_INCOMPLETE}"
        )));
    }
    if checkpoint.bare_letters_from.is_some() {
        return Err(Error::unavailable(format!(
            "index {name} is examining its dead letters after an upgrade; try again, or see `kvorum index status {name}`"
        )));
    }
    Ok(())
}

/// Adds the covering fields that the index doesn't store to a result, from its user row at the watermark.
pub async fn complete(
    store: &IndexStore,
    plan: &QueryPlan,
    entry: &mut EntryItem,
    watermark: Timestamp,
) -> Result<()> {
    if !entry.lacks_covering {
        return Ok(());
    }
    let client = store.client().await?;
    let Some(value) = Box::pin(client.value_after_changes(&entry.key, watermark)).await? else {
        return Err(Error::corrupt(format!(
            "an index has an entry for the row {}, which doesn't exist: rebuild the index",
            kvorum_types::quoted_key(&entry.key)
        )));
    };
    store
        .parse(value.len(), || plan.complete(entry, &value))
        .await
}

/// The results of a page, and the work that they have cost.
pub struct PageResults {
    items: Vec<v1::IndexItem>,
    size_bytes: usize,
    rows_read: usize,
    began: Instant,
}

impl PageResults {
    pub(super) fn new() -> Self {
        Self {
            items: Vec::new(),
            size_bytes: 0,
            rows_read: 0,
            began: Instant::now(),
        }
    }

    pub fn push(&mut self, key: Option<Bytes>, json: &JsonValue) {
        let json = json.to_string();
        self.size_bytes += key.as_ref().map_or(0, Bytes::len) + json.len();
        self.items.push(v1::IndexItem {
            key,
            json,
            value: None,
        });
    }

    pub fn is_enough(&self) -> bool {
        self.size_bytes >= MAX_PAGE_ITEM_BYTES
            || self.rows_read >= MAX_PAGE_ROWS_READ
            || self.began.elapsed() >= MAX_PAGE_DURATION
    }

    pub fn into_page(self, token: Option<Bytes>) -> v1::IndexPage {
        v1::IndexPage {
            items: self.items,
            page_token: token.unwrap_or_default(),
            ..Default::default()
        }
    }
}

pub fn query_text(request: &v1::IndexQuery) -> QueryText<'_> {
    QueryText {
        search: &request.search,
        weights: &request.weights,
        highlight_words: request.highlight_words as usize,
        filter: &request.filter,
        order: &request.order,
        group_by: request.group_by.as_deref(),
        aggregates: &request.aggregates,
        duplicates: request.duplicates,
        limit: (request.limit > 0).then_some(request.limit as usize),
        page_token: (!request.page_token.is_empty()).then(|| request.page_token.clone()),
        after: (!request.after.is_empty()).then(|| request.after.clone()),
        with_rows: request.with_rows,
    }
}
