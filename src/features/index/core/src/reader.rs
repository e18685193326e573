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

use bytes::Bytes;

use super::layout::{self, GroupValue, RowKey};
use super::page_token::PageToken;
use super::plan::{Grouping, QueryPlan};
use super::{Aggregate, Datum, FixedDecimal, IndexKind};
use kvorum_definitions::index::limits::MAX_QUERY_GROUP_ROWS;
use kvorum_types::json::{JsonObject, JsonValue};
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

/// A result of a query.
#[derive(Clone, PartialEq, Debug)]
pub enum ResultItem {
    /// A user row.
    Entry(EntryItem),
    /// A group of user rows.
    Group(GroupItem),
}

/// A user row in the results, with the fields that the index stores.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct EntryItem {
    /// The user key.
    pub key: Bytes,
    /// The fields in [`on`](super::ParsedIndexSpec::on), by name.
    pub fields: JsonObject,
    /// The row's measure, if the index has the kind `min` or `max`.
    pub measure: Option<JsonValue>,
    /// The covering fields, by name.
    pub covering: JsonObject,
}

/// A group of user rows with its aggregates. Aggregates that the query does not ask for are `None`.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct GroupItem {
    /// The fields by which the rows are grouped. The keys of this map are the names of the fields.
    pub fields: JsonObject,
    /// The number of rows.
    pub count: Option<u64>,
    /// The sum of the measure.
    pub sum: Option<FixedDecimal>,
    /// The smallest measure.
    pub min: Option<JsonValue>,
    /// The largest measure.
    pub max: Option<JsonValue>,
}

impl EntryItem {
    /// Returns the fields as a JSON object: `{"fields": {…}, "measure": …, "covering": {…}}`. `measure` and
    /// `covering` are left out if the index does not have them.
    pub fn to_json(&self) -> JsonValue {
        let mut json = JsonObject::new();
        json.insert("fields".into(), self.fields.clone().into());
        json.extend(
            self.measure
                .clone()
                .map(|measure| ("measure".to_owned(), measure)),
        );
        if !self.covering.is_empty() {
            json.insert("covering".into(), self.covering.clone().into());
        }
        json.into()
    }
}

impl GroupItem {
    /// Returns the group as a JSON object: `{"fields": {…}, "count": …, …}`.
    pub fn to_json(&self) -> JsonValue {
        let mut json = JsonObject::new();
        json.insert("fields".into(), self.fields.clone().into());
        let values = [
            ("count", self.count.map(JsonValue::from)),
            ("sum", self.sum.map(FixedDecimal::to_json)),
            ("min", self.min.clone()),
            ("max", self.max.clone()),
        ];
        json.extend(
            values
                .into_iter()
                .filter_map(|(name, value)| Some((name.to_owned(), value?))),
        );
        json.into()
    }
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
        };
        let next = reader.next_scan();
        (reader, next)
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
        let fields: Vec<_> = grouping
            .shown
            .iter()
            .map(|at| spec.on[*at].to_string())
            .collect();
        Err(Error::invalid(format!(
            "one group of this query needs more than {MAX_QUERY_GROUP_ROWS} rows of index {}, which is the limit: \
             narrow the filter, or create a {kind} index on {}",
            spec.name,
            if fields.is_empty() {
                "a field with few values".to_owned()
            } else {
                fields.join(", ")
            }
        )))
    }

    /// Returns the scan to start next. If a scan has failed, call this to continue with the rows that have
    /// not been read yet.
    pub fn next_scan(&self) -> ScanAction {
        if self.is_full() {
            return ScanAction::Done;
        }
        self.plan
            .ranges
            .front()
            .map_or(ScanAction::Done, |range| ScanAction::SeekTo(range.clone()))
    }

    /// Processes a row of the current scan.
    ///
    /// # Errors
    ///
    /// `Corrupt` if the row is malformed, or if the count or the sum of its group overflows. `Invalid` if the
    /// row lies outside the scan's range, or does not follow the previous row. The reader must not be used
    /// any more after an error.
    pub fn push(&mut self, key: &Bytes, value: &[u8]) -> Result<ScanAction> {
        if self.is_full() {
            return Ok(ScanAction::Done);
        }
        if !self
            .plan
            .ranges
            .front()
            .is_some_and(|range| range.contains(key))
        {
            return Err(Error::invalid(format!(
                "the index row \"{}\" lies outside the range that is being scanned, or does not follow the \
                 previous row",
                key.escape_ascii()
            )));
        }
        let row = layout::read_key(&self.plan.definition, &self.plan.header, key)?;
        let next = self.push_row(key, &row, value)?;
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
        let (known, left) = match (rest, self.plan.direction) {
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
        let mut needed = known.clone();
        for (key, value) in rows {
            if !needed.contains(&key) {
                continue;
            }
            match self.push(&key, &value)? {
                ScanAction::Continue => {}
                ScanAction::Done => return Ok(ScanAction::Done),
                ScanAction::SeekTo(next) => match next.intersect(&known) {
                    Some(here) => needed = here,
                    None => return Ok(ScanAction::SeekTo(next)),
                },
            }
        }

        let ScanAction::SeekTo(next) = self.next_scan() else {
            return Ok(ScanAction::Done);
        };
        Ok(match left.and_then(|left| next.intersect(&left)) {
            Some(left) => ScanAction::SeekTo(left),
            None => self.end_of_range(),
        })
    }

    /// Informs the reader that the current scan has no more rows.
    pub fn end_of_range(&mut self) -> ScanAction {
        if self.is_full() {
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
        let (Some(range), None) = (self.plan.ranges.front(), &self.resume_at) else {
            return;
        };
        let bound = match (
            self.group.take().map(|group| group.prefix),
            self.plan.direction,
        ) {
            (Some(prefix), Direction::Forward) => prefix,
            (Some(prefix), Direction::Reverse) => prefix_end(&prefix).unwrap_or_default(),
            (None, Direction::Forward) => range.start.clone(),
            (None, Direction::Reverse) => range.end.clone().unwrap_or_default(),
        };
        self.resume_at = Some(bound);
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
        Some(
            PageToken {
                read_ts,
                watermark,
                bound,
            }
            .encode(&self.plan.definition, self.plan.digest),
        )
    }

    fn is_full(&self) -> bool {
        self.resume_at.is_some()
    }

    fn push_entry(&mut self, key: &Bytes, row: &RowKey, value: &[u8]) -> Result<ScanAction> {
        let covering = layout::read_entry_value(&self.plan.definition, value)?;
        if !(self.plan.is_first_entry(&row.fields, &covering)
            && self.plan.matches(&row.fields, &covering))
        {
            return Ok(ScanAction::Continue);
        }

        // The key has only one element of a list, and a `nocase` field in folded form. Return the original values.
        let spec = self.plan.definition.spec();
        let mut fields = named_fields(&spec.on, &row.fields);
        let originals = layout::value_fields(&self.plan.definition)
            .zip(&covering)
            .skip(spec.covering.len());
        fields.extend(originals.map(|(field, datum)| (field.name.clone(), datum.to_json())));
        let item = EntryItem {
            key: key.slice(row.ends[row.fields.len()]..),
            fields,
            measure: row.fields.get(spec.on.len()).map(Datum::to_json),
            covering: named_fields(&spec.covering, &covering),
        };

        let bound = match self.plan.direction {
            Direction::Forward => key_after(key),
            Direction::Reverse => key.clone(),
        };
        self.add(ResultItem::Entry(item), bound);
        Ok(if self.is_full() {
            ScanAction::Done
        } else {
            ScanAction::Continue
        })
    }

    /// Adds an index row to its group, or to the results if the query has no groups.
    fn push_row(&mut self, key: &Bytes, row: &RowKey, value: &[u8]) -> Result<ScanAction> {
        let Some(Grouping {
            fields,
            duplicates,
            skips,
            ..
        }) = self.plan.grouping
        else {
            return self.push_entry(key, row, value);
        };

        // The rows of a group are adjacent, so a new prefix completes the previous group.
        let prefix = key.slice(..row.ends[fields]);
        if self
            .group
            .as_ref()
            .is_some_and(|group| group.prefix != prefix)
        {
            self.close_group();
            if self.is_full() {
                return Ok(ScanAction::Done);
            }
        }

        // An entry counts as a group of one row.
        let on = self.plan.definition.spec().on.len();
        let kind = self.plan.definition.spec().kind;
        let (group, covering) = if kind.has_entries() {
            (
                GroupValue {
                    count: 1,
                    sum: None,
                },
                layout::read_entry_value(&self.plan.definition, value)?,
            )
        } else {
            (
                GroupValue::decode(value, kind == IndexKind::Sum)?,
                Vec::new(),
            )
        };

        let is_match = self.plan.matches(&row.fields, &covering);
        let is_left_out = duplicates && row.fields.contains(&Datum::Null);
        self.first_group.get_or_insert_with(|| prefix.clone());
        let open = self
            .group
            .get_or_insert_with(|| GroupAccumulator::new(prefix, row, fields));
        if is_match && !is_left_out {
            open.fold(group, row.fields.get(on))?;
        }
        if !(is_left_out || is_match && skips) {
            return Ok(ScanAction::Continue);
        }
        // The other entries with these fields can't change the result. Either the group is left out, or the query asks
        // only for the smallest or only for the largest measure, by which these entries are sorted.
        self.plan
            .skip_to(self.plan.bound_after(key.slice(..row.ends[on])));
        if self.plan.ranges.is_empty() {
            self.close_group();
        }
        Ok(self.next_scan())
    }

    /// Completes the current group, and adds it to the results if it meets the conditions of the query.
    fn close_group(&mut self) {
        let (Some(group), Some(grouping)) = (self.group.take(), &self.plan.grouping) else {
            return;
        };
        if group.count == 0 || grouping.duplicates && group.count == 1 {
            return;
        }
        let on = &self.plan.definition.spec().on;
        let asked = |aggregate: Aggregate| grouping.aggregates.contains(&aggregate);
        let shown = grouping
            .shown
            .iter()
            .filter_map(|at| Some((on.get(*at)?, group.fields.get(*at)?)));
        let extreme = |aggregate, datum: Option<Datum>| match datum {
            Some(datum) if asked(aggregate) => Some(datum.to_json()),
            _ => None,
        };
        let item = GroupItem {
            fields: shown
                .map(|(field, datum)| (field.name.clone(), datum.to_json()))
                .collect(),
            count: asked(Aggregate::Count).then_some(group.count),
            sum: asked(Aggregate::Sum).then_some(group.sum),
            min: extreme(Aggregate::Min, group.min),
            max: extreme(Aggregate::Max, group.max),
        };
        let bound = self.plan.bound_after(group.prefix);
        self.add(ResultItem::Group(item), bound);
    }

    /// Adds a result. If the page is full, the next page starts at `resume_at`.
    fn add(&mut self, item: ResultItem, resume_at: Bytes) {
        self.items.push(item);
        self.item_count += 1;
        // If nothing is left to read, this is the last page. It doesn't count as full, because a full page
        // has a token for the next page.
        self.resume_at = (self.item_count >= self.plan.limit && !self.plan.ranges.is_empty())
            .then_some(resume_at);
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

pub(super) fn named_fields(fields: &[super::Field], data: &[Datum]) -> JsonObject {
    fields
        .iter()
        .zip(data)
        .map(|(field, datum)| (field.name.clone(), datum.to_json()))
        .collect()
}

impl GroupAccumulator {
    fn new(prefix: Bytes, row: &RowKey, fields: usize) -> Self {
        let fields = row.fields.iter().take(fields).cloned().collect();
        Self {
            prefix,
            fields,
            ..Self::default()
        }
    }

    /// Adds an index row to the group's aggregates. An entry counts as a group of one row, and may have a `measure`.
    fn fold(&mut self, group: GroupValue, measure: Option<&Datum>) -> Result<()> {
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
