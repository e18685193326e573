//! The execution of a query plan as a state machine. The caller scans the index and pushes the rows; the
//! reader returns results, and says what to scan next.
//!
//! ```text
//! IndexReader::start ──> SeekTo(range)      the caller scans the range
//! push(row)          ──> Continue           the next row of the same scan
//! push(row)          ──> SeekTo(range)      the caller starts a new scan, which skips rows
//! end_of_range       ──> SeekTo(range)      the scan has no more rows, and there is another range
//! push(row)          ──> Done               the page is full
//! ```
//!
//! The plan's `ranges` always hold the keys that are left to read: they shrink with each row.
//!
//! An index row is either an *entry*, which stands for one user row, or has the count and sum of several. A query with
//! aggregates combines adjacent index rows into *groups*. The *measure* is the field whose sum, minimum or maximum it returns.
//!
//! The reader cuts keys at the offsets in `row.ends`. For an entry with two fields in `on`, and a measure:
//!
//! ```text
//! header | team    | city    | measure | user key
//!        ends[0]   ends[1]   ends[2]   ends[3]
//! ```
//!
//! If a query groups by `team`, the rows of a group share the key up to `ends[1]`. Entries that share the key up to
//! `ends[2]` are sorted by their measure.

use bytes::Bytes;

use super::items::{EntryItem, GroupItem, ResultItem, named_fields};
use super::layout::{self, GroupValue, RowKey};
use super::page_token::PageToken;
use super::plan::{Grouping, QueryPlan};
use super::{Aggregate, Datum, FixedDecimal, IndexKind};
use kvorum_definitions::index::limits::MAX_QUERY_GROUP_ROWS;
use kvorum_types::json::JsonObject;
use kvorum_types::{Direction, Error, KeyRange, Result, Timestamp, key_after, prefix_end};

/// What the caller of an [`IndexReader`] must do next.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ScanAction {
    /// Push the next row of the current scan, or call [`IndexReader::end_of_range`] if the scan has no more
    /// rows.
    Continue,
    /// Start a new scan of this range of internal keys, in the plan's direction. If the caller has already
    /// read some of these rows, it can push them without reading them again.
    SeekTo(KeyRange),
    /// Stop: the page is full, or there is nothing left to read.
    Done,
}

/// Computes one page of a query's results from the rows of an index.
#[derive(Debug)]
pub struct IndexReader {
    plan: QueryPlan,
    group: Option<GroupAccumulator>,
    /// The key prefix of the page's first group.
    first_group: Option<Bytes>,
    items: Vec<ResultItem>,
    /// The number of results so far, including those that [`take_items`](Self::take_items) has removed.
    item_count: usize,
    /// Set once the page is full: where the next page starts, as in [`PageToken::bound`].
    resume_at: Option<Bytes>,
    /// Whether the reader continues after a full page, until it sees that another result may follow.
    is_looking_ahead: bool,
    /// The position after the last entry of this page, including those that the filter has rejected.
    position: Option<Bytes>,
}

/// Aggregates the group that is being read. The group is complete when a row of another group follows, or
/// when no rows are left.
#[derive(Debug, Default)]
struct GroupAccumulator {
    /// The common prefix of the keys of the group's index rows.
    prefix: Bytes,
    fields: Vec<Datum>,
    /// The number of user rows that meet the conditions of the query.
    count: u64,
    sum: FixedDecimal,
    min: Option<Datum>,
    max: Option<Datum>,
}

impl IndexReader {
    /// Starts a page. Also returns the first action: a scan to start, or [`ScanAction::Done`] if there is
    /// nothing to read.
    pub fn start(plan: QueryPlan) -> (Self, ScanAction) {
        let reader = Self {
            plan,
            group: None,
            first_group: None,
            items: Vec::new(),
            item_count: 0,
            resume_at: None,
            is_looking_ahead: false,
            position: None,
        };
        let next = reader.next_scan();
        (reader, next)
    }

    /// Lets the reader continue after the page is full, up to the next result, so that [`is_last_page`](Self::is_last_page)
    /// also recognises a last page that is exactly full.
    pub fn look_ahead(&mut self) {
        self.is_looking_ahead = true;
    }

    /// Returns whether no results follow this page, even if it has a [token](Self::page_token).
    pub fn is_last_page(&self) -> bool {
        self.plan.ranges.is_empty() && !self.is_done()
    }

    /// Returns the plan for the rows that have not been read yet.
    pub fn plan(&self) -> &QueryPlan {
        &self.plan
    }

    /// Fails with `Invalid` if the page has read too many index rows without completing a group.
    pub fn check_cost(&self, rows_read: usize) -> Result<()> {
        if rows_read <= MAX_QUERY_GROUP_ROWS || self.has_progress() {
            return Ok(());
        }
        let Some(grouping) = &self.plan.grouping else {
            return Ok(());
        };
        let spec = self.plan.definition.spec();
        let kind = grouping
            .aggregates
            .last()
            .map_or("count", |aggregate| aggregate.name());
        let fields = if grouping.shown.is_empty() {
            "a field with few values".to_owned()
        } else {
            let names: Vec<_> = grouping
                .shown
                .iter()
                .map(|column| spec.on[*column].to_string())
                .collect();
            names.join(", ")
        };
        Err(Error::invalid(format!(
            "one group of this query needs more than {MAX_QUERY_GROUP_ROWS} rows of index {}, which is the limit: \
             narrow the filter, or create a {kind} index on {fields}",
            spec.name
        )))
    }

    /// Returns the scan to start next. If a scan has failed, call this to continue with the rows that have
    /// not been read yet.
    pub fn next_scan(&self) -> ScanAction {
        if self.is_done() {
            return ScanAction::Done;
        }
        match self.plan.ranges.front() {
            Some(range) => ScanAction::SeekTo(range.clone()),
            None => ScanAction::Done,
        }
    }

    /// Processes a row of the current scan.
    ///
    /// # Errors
    ///
    /// `Corrupt` if the row is malformed, or if the count or the sum of its group overflows. `Invalid` if the
    /// row lies outside the scan's range, or does not follow the previous row, or if an unsuitable value leaves
    /// the filter in doubt. The reader must not be used any more after an error.
    pub fn push(&mut self, key: &Bytes, value: &[u8]) -> Result<ScanAction> {
        if self.is_done() {
            return Ok(ScanAction::Done);
        }
        let current_range = self.plan.ranges.front();
        if !current_range.is_some_and(|range| range.contains(key)) {
            return Err(Error::invalid(format!(
                "the index row \"{}\" lies outside the range that is being scanned, or does not follow the \
                 previous row",
                key.escape_ascii()
            )));
        }
        let row = layout::read_key(&self.plan.definition, &self.plan.header, key)?;
        let next = match self.push_row(key, &row, value) {
            // The row belongs to the next page, which reports the error.
            Err(_) if self.resume_at.is_some() => self.end_look_ahead(),
            next => next?,
        };
        if next == ScanAction::Continue {
            self.skip_key(key);
        }
        Ok(next)
    }

    /// Processes several rows of the current scan at once, instead of calling [`push`](Self::push) for each
    /// row. `range` is the range of the scan, from [`ScanAction::SeekTo`]. `rest` is the position at which
    /// the scan continues, or `None` if it has no more rows. Never returns [`ScanAction::Continue`].
    ///
    /// # Errors
    ///
    /// The same as for [`push`](Self::push).
    pub fn push_page(
        &mut self,
        range: KeyRange,
        rows: impl IntoIterator<Item = (Bytes, Bytes)>,
        rest: Option<Bytes>,
    ) -> Result<ScanAction> {
        // Split the range into the part whose rows are known, and the part that is left to scan.
        let (known, unscanned) = match (rest, self.plan.direction) {
            (Some(rest), Direction::Forward) => (
                KeyRange::new(range.start, Some(rest.clone())),
                Some(KeyRange::new(rest, range.end)),
            ),
            (Some(rest), Direction::Reverse) => (
                KeyRange::new(rest.clone(), range.end),
                Some(KeyRange::new(range.start, Some(rest))),
            ),
            (None, _) => (range, None),
        };

        // When the reader skips ahead, continue within these rows if possible, instead of starting a new scan.
        // `needed` is the part of `known` that the reader has not skipped.
        let mut needed = known.clone();
        for (key, value) in rows {
            if !needed.contains(&key) {
                continue;
            }
            match self.push(&key, &value)? {
                ScanAction::Continue => {}
                ScanAction::Done => return Ok(ScanAction::Done),
                ScanAction::SeekTo(next) => match next.intersect(&known) {
                    Some(overlap) => needed = overlap,
                    None => return Ok(ScanAction::SeekTo(next)),
                },
            }
        }

        // All given rows are processed. Continue in the unscanned part of `range` if the reader still needs some of
        // it. Otherwise, the reader's current range has no more rows.
        let ScanAction::SeekTo(next) = self.next_scan() else {
            return Ok(ScanAction::Done);
        };
        match unscanned.and_then(|unscanned| next.intersect(&unscanned)) {
            Some(range) => Ok(ScanAction::SeekTo(range)),
            None => Ok(self.end_of_range()),
        }
    }

    /// Informs the reader that the current scan has no more rows.
    pub fn end_of_range(&mut self) -> ScanAction {
        if self.is_done() {
            return ScanAction::Done;
        }
        self.plan.ranges.pop_front();
        if self.plan.ranges.is_empty() {
            self.close_group();
        }
        self.next_scan()
    }

    /// Ends the page before it is full, for example because the caller has read too many rows. The next page
    /// continues after the last row. If the current group is incomplete, the next page reads it again from
    /// the start.
    pub fn stop(&mut self) {
        if self.resume_at.is_some() {
            self.end_look_ahead();
            return;
        }
        let Some(range) = self.plan.ranges.front() else {
            return;
        };

        // Going forward, the bound is the first key to read. In reverse, it is the end of the keys to read.
        let open_group_prefix = self.group.take().map(|group| group.prefix);
        let bound = match (open_group_prefix, self.plan.direction) {
            (Some(prefix), Direction::Forward) => prefix,
            (Some(prefix), Direction::Reverse) => prefix_end(&prefix).unwrap_or_default(),
            (None, Direction::Forward) => range.start.clone(),
            (None, Direction::Reverse) => range.end.clone().unwrap_or_default(),
        };
        self.resume_at = Some(bound);
        self.end_look_ahead();
    }

    /// Returns false while the page is still reading its first group. In this case, don't end the page with
    /// [`stop`](Self::stop): the next page would start at the same position and read the same rows again.
    pub fn has_progress(&self) -> bool {
        self.group
            .as_ref()
            .is_none_or(|group| self.first_group.as_ref() != Some(&group.prefix))
    }

    /// Removes and returns the results so far.
    pub fn take_items(&mut self) -> Vec<ResultItem> {
        std::mem::take(&mut self.items)
    }

    /// Returns the token for the next page. Returns `None` if this page is the last one, or if it is not
    /// complete yet. The next page may turn out to be empty. `read_ts` is the timestamp at which all pages
    /// are read, and `watermark` is the index's watermark at that timestamp.
    pub fn page_token(&self, read_ts: Timestamp, watermark: Timestamp) -> Option<Bytes> {
        let bound = self.resume_at.clone()?;
        let token = PageToken {
            read_ts,
            watermark,
            bound,
        };
        Some(token.encode(&self.plan.definition, self.plan.digest))
    }

    /// Returns the [position](super::position) after this page, if the results are rows in commit order. A further page
    /// that has read nothing has none, because that of the previous page still applies.
    pub fn position(&self) -> Option<Bytes> {
        self.plan.commit_order_column()?;
        if self.position.is_some() || self.plan.snapshot.is_some() {
            return self.position.clone();
        }
        Some(self.plan.after.clone().unwrap_or(super::position::START))
    }

    fn is_done(&self) -> bool {
        self.resume_at.is_some() && !self.is_looking_ahead
    }

    fn end_look_ahead(&mut self) -> ScanAction {
        self.is_looking_ahead = false;
        ScanAction::Done
    }

    /// Adds an entry to the results if it meets the filter.
    fn push_entry(&mut self, key: &Bytes, row: &RowKey, value: &[u8]) -> Result<ScanAction> {
        if self.resume_at.is_none() {
            self.position = self.plan.position_after(key, row);
        }
        let covering = layout::read_entry_value(&self.plan.definition, value)?;
        // A user row with a list has several entries, but must be returned only once.
        if !self.plan.is_first_entry(&row.fields, &covering) {
            return Ok(ScanAction::Continue);
        }
        // In the key of an entry, the user's key follows the last field.
        let user_key = key.slice(row.ends[row.fields.len()]..);
        if !self.plan.matches(&user_key, &row.fields, &covering)? {
            return Ok(ScanAction::Continue);
        }

        // The key has only one element of a list, and a `nocase` field in folded form. Return the original values.
        let spec = self.plan.definition.spec();
        let mut fields = named_fields(&spec.on, &row.fields);
        // These are stored in the entry's value, after the covering fields.
        let value_fields = layout::value_fields(&self.plan.definition).zip(&covering);
        for (field, original) in value_fields.skip(spec.covering.len()) {
            fields.insert(field.name.clone(), original.to_json());
        }

        let lacks_covering = covering[..spec.covering.len()]
            .iter()
            .any(Datum::has_unknown_part);
        let item = EntryItem {
            key: user_key,
            lacks_covering,
            fields,
            measure: row.fields.get(spec.on.len()).map(Datum::to_json),
            covering: named_fields(&spec.covering, &covering),
        };

        let bound = match self.plan.direction {
            Direction::Forward => key_after(key),
            Direction::Reverse => key.clone(),
        };
        if lacks_covering {
            // The missing fields can be as large as a whole page, so this result is the last one.
            self.plan.limit = self.item_count + 1;
        }
        self.add(ResultItem::Entry(item), bound);
        Ok(if self.is_done() {
            ScanAction::Done
        } else {
            ScanAction::Continue
        })
    }

    /// Adds an index row to its group, or to the results if the query has no groups.
    fn push_row(&mut self, key: &Bytes, row: &RowKey, value: &[u8]) -> Result<ScanAction> {
        let Some(Grouping {
            fields: group_field_count,
            duplicates: wants_duplicates,
            skips: needs_only_first_match,
            ..
        }) = self.plan.grouping
        else {
            return self.push_entry(key, row, value);
        };

        // The rows of a group are adjacent, so a new prefix completes the previous group.
        let prefix = key.slice(..row.ends[group_field_count]);
        if let Some(group) = &self.group
            && group.prefix != prefix
        {
            self.close_group();
            if self.is_done() {
                return Ok(ScanAction::Done);
            }
        }

        // In the key, the measure follows the fields in `on`.
        let measure_column = self.plan.definition.spec().on.len();
        let (totals, covering) = self.decode_value(value)?;
        let user_key = &key[row.ends[row.fields.len()]..];
        let is_match = self.plan.matches(user_key, &row.fields, &covering)?;
        // Rows with a null field are never duplicates of each other.
        let is_left_out = wants_duplicates && row.fields.contains(&Datum::Null);

        self.first_group.get_or_insert_with(|| prefix.clone());
        let group = self
            .group
            .get_or_insert_with(|| GroupAccumulator::new(prefix, row, group_field_count));
        if is_match && !is_left_out {
            group.add(totals, row.fields.get(measure_column))?;
        }
        if self.resume_at.is_some() && group.count > u64::from(wants_duplicates) {
            // This group will be a result of the next page.
            return Ok(self.end_look_ahead());
        }

        // Skip the other entries with these fields if they can't change the result. Either they are left out too, or
        // the query asks only for the smallest or only for the largest measure, by which they are sorted.
        let can_skip = is_left_out || (is_match && needs_only_first_match);
        if !can_skip {
            return Ok(ScanAction::Continue);
        }
        let same_fields_prefix = key.slice(..row.ends[measure_column]);
        self.plan.skip_to(self.plan.bound_after(same_fields_prefix));
        if self.plan.ranges.is_empty() {
            self.close_group();
        }
        Ok(self.next_scan())
    }

    /// Returns the count and sum of an index row, and its covering fields. An entry counts as a group of one row.
    fn decode_value(&self, value: &[u8]) -> Result<(GroupValue, Vec<Datum>)> {
        let kind = self.plan.definition.spec().kind;
        if kind.has_entries() {
            let covering = layout::read_entry_value(&self.plan.definition, value)?;
            return Ok((
                GroupValue {
                    count: 1,
                    sum: None,
                },
                covering,
            ));
        }
        let has_sum = kind == IndexKind::Sum;
        Ok((GroupValue::decode(value, has_sum)?, Vec::new()))
    }

    /// Completes the current group, and adds it to the results if it meets the conditions of the query.
    fn close_group(&mut self) {
        let (Some(group), Some(grouping)) = (self.group.take(), &self.plan.grouping) else {
            return;
        };
        let min_count = if grouping.duplicates { 2 } else { 1 };
        if group.count < min_count {
            return;
        }

        let on = &self.plan.definition.spec().on;
        let mut fields = JsonObject::new();
        for &column in &grouping.shown {
            if let Some(field) = on.get(column)
                && let Some(datum) = group.fields.get(column)
            {
                fields.insert(field.name.clone(), datum.to_json());
            }
        }

        let mut item = GroupItem {
            fields,
            ..GroupItem::default()
        };
        let wants = |aggregate: Aggregate| grouping.aggregates.contains(&aggregate);
        if wants(Aggregate::Count) {
            item.count = Some(group.count);
        }
        if wants(Aggregate::Sum) {
            item.sum = Some(group.sum);
        }
        if wants(Aggregate::Min) {
            item.min = group.min.as_ref().map(Datum::to_json);
        }
        if wants(Aggregate::Max) {
            item.max = group.max.as_ref().map(Datum::to_json);
        }

        let bound = self.plan.bound_after(group.prefix);
        self.add(ResultItem::Group(item), bound);
    }

    /// Adds a result. If the page is full, the next page starts at `resume_at`.
    fn add(&mut self, item: ResultItem, resume_at: Bytes) {
        if self.resume_at.is_some() {
            self.end_look_ahead();
            return;
        }
        self.items.push(item);
        self.item_count += 1;
        // If nothing is left to read, this is the last page. It doesn't count as full, because a full page
        // has a token for the next page.
        let is_full = self.item_count >= self.plan.limit && !self.plan.ranges.is_empty();
        self.resume_at = if is_full { Some(resume_at) } else { None };
    }

    /// Skips `key` and all keys before it, in the direction of the scan.
    fn skip_key(&mut self, key: &Bytes) {
        if let Some(range) = self.plan.ranges.front_mut() {
            match self.plan.direction {
                Direction::Forward => range.start = key_after(key),
                Direction::Reverse => range.end = Some(key.clone()),
            }
        }
    }
}

impl GroupAccumulator {
    fn new(prefix: Bytes, row: &RowKey, field_count: usize) -> Self {
        let fields = row.fields.iter().take(field_count).cloned().collect();
        Self {
            prefix,
            fields,
            ..Self::default()
        }
    }

    /// Adds an index row to the group's aggregates. An entry counts as a group of one row, and may have a `measure`.
    fn add(&mut self, group: GroupValue, measure: Option<&Datum>) -> Result<()> {
        let overflow = || {
            Error::corrupt(
                "the combined count or sum of an index's groups overflows: rebuild the index",
            )
        };
        self.count = self.count.checked_add(group.count).ok_or_else(overflow)?;
        self.sum = self
            .sum
            .checked_add(group.sum.unwrap_or_default())
            .ok_or_else(overflow)?;
        if let Some(measure) = measure {
            if self.min.as_ref().is_none_or(|min| measure < min) {
                self.min = Some(measure.clone());
            }
            if self.max.as_ref().is_none_or(|max| measure > max) {
                self.max = Some(measure.clone());
            }
        }
        Ok(())
    }
}
