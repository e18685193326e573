//! Queries of secondary indexes.

use std::time::Duration;

use bytes::Bytes;
use serde::de::DeserializeOwned;

use super::filter::{Filter, check_field};
use super::status::DeadLetter;
use crate::Client;
use crate::decode::{each, if_set};
use crate::listing::Listing;
use kvorum_definitions::index::{Aggregate, Freshness, SortOrder};
use kvorum_protocol::v1;
use kvorum_types::json::{JsonObject, JsonValue};
use kvorum_types::{Error, Result, Timestamp, value};

/// A builder for queries of an index. Created by [`Client::query`].
#[derive(Clone, Debug)]
#[must_use]
pub struct IndexQuery {
    client: Client,
    name: String,
    request: v1::IndexQuery,
    freshness: Freshness,
    at_least: Timestamp,
    /// Whether the arguments of the builder were valid.
    validity: Result<()>,
}

/// A page of results.
#[derive(Clone, PartialEq, Debug)]
#[non_exhaustive]
pub struct QueryPage {
    /// The results, in order.
    pub items: Vec<QueryItem>,
    /// The exact number of results on all pages. `None` unless the query is a [search](IndexQuery::search).
    pub total_hits: Option<u64>,
    /// The results include all writes up to this timestamp.
    pub watermark: Timestamp,
    /// The timestamp at which the index was read. It is the same for all pages of a query.
    pub read_ts: Timestamp,
    /// The token for the [next page](IndexQuery::page_token). `None` for the last page.
    pub next: Option<Bytes>,
    /// Where a later query can continue with [`IndexQuery::after`]. Set only if the results are rows in commit order. If a
    /// page with a token has none, that of the previous page still applies.
    pub position: Option<Bytes>,
    /// A description of how the query was executed, with one line for each step. Empty unless it was
    /// [requested](IndexQuery::explain).
    pub explain: Vec<String>,
    /// The version of the index that served the query.
    pub version: u32,
    /// The reason why the index has halted, and what to do about it; `None` if it has not halted. With the
    /// error policy `halt`, an index halts at a row that can't be indexed. Its watermark then stops
    /// advancing, and only queries that [allow incomplete results](IndexQuery::allow_incomplete) succeed.
    pub halted: Option<String>,
    /// The number of rows that could not be indexed completely. They don't affect the page, unless the query
    /// [allows incomplete results](IndexQuery::allow_incomplete).
    pub dead_letters: u64,
    /// The first row, in key order, that could not be indexed.
    pub first_dead_letter: Option<DeadLetter>,
}

/// A result of a query: a row or a group of rows.
#[derive(Clone, PartialEq, Debug)]
#[non_exhaustive]
pub struct QueryItem {
    /// The row's key. `None` for a group.
    pub key: Option<Bytes>,
    /// The requested data as a JSON object. For a row, it can contain `fields`, `measure` and `covering`. For
    /// a group, it can contain `fields`, `count`, `sum`, `min` and `max`.
    /// Numbers have all their digits.
    pub json: JsonObject,
    /// The row's value at the page's watermark, if [rows](IndexQuery::with_rows) were requested.
    pub value: Option<Bytes>,
}

impl QueryItem {
    /// Returns an indexed or covering field by name.
    pub fn field(&self, name: &str) -> Option<&JsonValue> {
        ["fields", "covering"]
            .iter()
            .find_map(|part| self.json.get(*part)?.get(name))
    }

    /// Decodes the row's value from JSON. Returns `None` if [`value`](Self::value) is `None`, for example
    /// because [rows](IndexQuery::with_rows) were not requested.
    ///
    /// # Errors
    ///
    /// `Corrupt` if the value is not valid JSON for `T`.
    pub fn value_json<T: DeserializeOwned>(&self) -> Result<Option<T>> {
        self.value.as_deref().map(value::json).transpose()
    }

    /// Returns the row's value as text, or `None` in the same cases as [`value_json`](Self::value_json).
    ///
    /// # Errors
    ///
    /// `Corrupt` if the value is not UTF-8.
    pub fn value_text(&self) -> Result<Option<&str>> {
        self.value.as_deref().map(value::text).transpose()
    }

    /// Returns the row's value as a counter, or `None` in the same cases as [`value_json`](Self::value_json).
    ///
    /// # Errors
    ///
    /// `Corrupt` if the value is not a counter.
    pub fn value_counter(&self) -> Result<Option<i64>> {
        self.value.as_deref().map(value::counter).transpose()
    }

    /// Returns the BM25 score of a result of a [search](IndexQuery::search). Higher is better.
    pub fn score(&self) -> Option<f64> {
        self.json.get("score")?.as_f64()
    }

    /// Returns the [excerpt](IndexQuery::highlight) of a field as HTML, or `None` if the field has no match.
    pub fn highlight(&self, field: &str) -> Option<&str> {
        self.json.get("highlights")?.get(field)?.as_str()
    }

    /// Returns the number of rows in the group, or `None` if `count` was not requested.
    pub fn count(&self) -> Option<u64> {
        self.json.get("count")?.as_u64()
    }
}

impl Client {
    /// Creates a query of an index. Execute it with [`IndexQuery::page`] or [`IndexQuery::stream`].
    /// By default, its results include all acknowledged writes, and are complete.
    ///
    /// ```no_run
    /// # async fn example(client: kvorum::Client) -> kvorum::Result<()> {
    /// client.put("user/7", r#"{"team": "blue", "name": "Ada"}"#).await?;
    /// let blue = client.query("by_team").filter(kvorum::client::field("team").eq("blue"));
    /// let page = blue.page().await?;
    /// for item in &page.items {
    ///     println!("{:?} {:?}", item.key, item.field("name"));
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn query(&self, name: impl Into<String>) -> IndexQuery {
        IndexQuery {
            client: self.clone(),
            name: name.into(),
            request: v1::IndexQuery::default(),
            freshness: Freshness::Latest,
            at_least: Timestamp::ZERO,
            validity: Ok(()),
        }
    }
}

impl IndexQuery {
    /// Replaces the query with a message of the protocol, for kvorum's own tools.
    #[doc(hidden)]
    pub fn with_message(self, request: v1::IndexQuery) -> Self {
        Self { request, ..self }
    }

    /// Adds conditions that all results must meet.
    pub fn filter(mut self, filter: impl Into<Filter>) -> Self {
        let earlier = Filter(Ok(std::mem::take(&mut self.request.filter)));
        let Filter(combined) = earlier.and(filter);
        match combined {
            Ok(text) => self.request.filter = text,
            Err(error) => self.validity = Err(error),
        }
        self
    }

    /// Adds a field to sort by. The whole order must match the index's order or its reverse.
    pub fn order_by(mut self, field: &str, order: SortOrder) -> Self {
        self.validity = self.validity.and(check_field(field));
        let separator = if self.request.order.is_empty() {
            ""
        } else {
            ", "
        };
        self.request.order += &format!("{separator}{field} {order}");
        self
    }

    /// Groups the results by fields. Without fields, all results form a single group.
    pub fn group_by<'a>(mut self, fields: impl IntoIterator<Item = &'a str>) -> Self {
        let fields: Vec<&str> = fields.into_iter().collect();
        self.validity = self
            .validity
            .and(fields.iter().copied().try_for_each(check_field));
        self.request.group_by = Some(fields.join(", "));
        self
    }

    /// Sets the aggregates to return for each group.
    pub fn aggregates(mut self, aggregates: impl IntoIterator<Item = Aggregate>) -> Self {
        self.request.aggregates = aggregates
            .into_iter()
            .map(Aggregate::name)
            .collect::<Vec<_>>()
            .join(", ");
        self
    }

    /// Returns only values that occur in several rows, and the number of rows for each of these values.
    /// Requires an index of the kind `value`. Rows with a
    /// null field don't count as duplicates.
    pub fn duplicates(mut self) -> Self {
        self.request.duplicates = true;
        self
    }

    /// Returns the rows that contain all words of `text`, ranked by BM25. Requires an index of the kind `text`. `lam*` is
    /// a prefix, `"desk lamp"` is a phrase, and `-red` excludes a word. There are no syntax errors, so the text can come
    /// from a user. It can have 2 KiB, and 32 words or phrases.
    pub fn search(mut self, text: impl Into<String>) -> Self {
        self.request.search = text.into();
        self
    }

    /// Makes each match of a search in `field` count `weight` times: from 0 to 1,000,000. Defaults to 1.
    pub fn weight(mut self, field: &str, weight: f64) -> Self {
        self.validity = self.validity.and(check_field(field));
        let separator = if self.request.weights.is_empty() {
            ""
        } else {
            ", "
        };
        self.request.weights += &format!("{separator}{field}={weight}");
        self
    }

    /// Also returns an [excerpt](QueryItem::highlight) of each field that matches the search, with at most `max_words`
    /// words (up to 1,000). Excerpts are HTML: the text is escaped, and matches are in `<mark>` elements.
    pub fn highlight(mut self, max_words: u32) -> Self {
        self.request.highlight_words = max_words;
        self
    }

    /// Sets the maximum number of results in a page, from 1 to 10,000. Defaults to 100.
    pub fn limit(mut self, limit: u32) -> Self {
        self.request.limit = limit;
        self
    }

    /// Continues after a previous page, with its [token](QueryPage::next).
    pub fn page_token(mut self, token: impl Into<Bytes>) -> Self {
        self.request.page_token = token.into();
        self
    }

    /// Returns only the rows after a [`QueryPage::position`]. Unlike a page token, a position never expires, and the query
    /// also returns the rows that were committed later. An empty position is before all rows.
    ///
    /// The index needs an ascending field `commit-ts`, and the filter one value for each field before it.
    pub fn after(mut self, position: impl Into<Bytes>) -> Self {
        self.request.after = position.into();
        self
    }

    /// Sets the writes for which the query waits. Defaults to [`Freshness::Latest`].
    pub fn freshness(mut self, freshness: Freshness) -> Self {
        self.freshness = freshness;
        self
    }

    /// Returns results even if a row that can't be indexed could change them, or if the index has
    /// [halted](QueryPage::halted). By default, such a query fails, and the error names the row.
    pub fn allow_incomplete(mut self) -> Self {
        self.request.allow_incomplete = true;
        self
    }

    /// Makes the query also wait until the index includes all writes up to this timestamp, such as the commit timestamp
    /// of another client's write.
    pub fn at_least(mut self, ts: Timestamp) -> Self {
        self.at_least = ts;
        self
    }

    /// Also returns the rows' values, as of the page's watermark. A page then contains at most 3 MiB of values.
    pub fn with_rows(mut self) -> Self {
        self.request.with_rows = true;
        self
    }

    /// Also returns a description of how the query was executed, in [`QueryPage::explain`].
    pub fn explain(mut self) -> Self {
        self.request.explain = true;
        self
    }

    /// Allows the index to be read as it was up to `staleness` ago. Any replica can then serve the query without
    /// contacting the leader. Implies [`Freshness::Stale`].
    pub fn max_staleness(mut self, staleness: Duration) -> Self {
        self.request.max_staleness_ms =
            Some(u32::try_from(staleness.as_millis()).unwrap_or(u32::MAX));
        self
    }

    /// Executes the query, and returns a page of results.
    ///
    /// # Errors
    ///
    /// - `Invalid` if the index doesn't exist or can't serve the query, or if the page could be
    ///   [incomplete](Self::allow_incomplete).
    /// - `Unavailable` if the index is still being built, or doesn't include the [awaited writes](Self::freshness)
    ///   before the client's deadline.
    /// - `TooOld` if the data at the timestamp of a page token has been garbage-collected.
    pub async fn page(&self) -> Result<QueryPage> {
        self.validity.clone()?;
        let page = self
            .client
            .connection
            .query_index(
                &self.name,
                self.request.clone(),
                self.freshness,
                self.at_least,
            )
            .await?;
        Ok(QueryPage {
            items: each(page.items, item)?,
            total_hits: page.total_hits,
            watermark: Timestamp(page.watermark),
            read_ts: Timestamp(page.read_ts),
            next: if_set(page.page_token),
            position: if_set(page.position),
            explain: page.explain,
            version: page.version,
            halted: if_set(page.halted),
            dead_letters: page.dead_letters,
            first_dead_letter: page.first_dead_letter.map(DeadLetter::decode),
        })
    }

    /// Executes the query and fetches further pages until there are at least `max_items` results or no more
    /// pages. The last page is not cut off, so there can be more than `max_items` results.
    ///
    /// # Errors
    ///
    /// As for [`page`](Self::page).
    pub async fn all(&self, max_items: usize) -> Result<QueryPage> {
        let mut all = self.page().await?;
        while all.items.len() < max_items
            && let Some(next) = all.next.clone()
        {
            let page = self
                .clone()
                .page_token(next)
                .at_least(Timestamp::ZERO)
                .page()
                .await?;
            all.items.extend(page.items);
            all.next = page.next;
            all.position = page.position.or(all.position);
        }
        Ok(all)
    }

    /// Returns the results of all pages, which are read at the same timestamp. [`limit`](Self::limit) sets only the
    /// size of the pages.
    ///
    /// The stream yields the errors of [`page`](Self::page). If the query [allows](Self::allow_incomplete)
    /// incomplete results, and the index has halted or has dead letters, the stream logs a warning with `tracing`.
    pub fn stream(&self) -> Listing<QueryItem> {
        self.stream_with(|warning, items| {
            if let Some(warning) = warning {
                tracing::warn!("{warning}");
            }
            items
        })
    }

    /// Like `stream`, for bindings to other languages. `convert` receives the warning and the results of each page.
    #[doc(hidden)]
    pub fn stream_with<T: Send + 'static>(
        &self,
        convert: fn(Option<String>, Vec<QueryItem>) -> Vec<T>,
    ) -> Listing<T> {
        Listing::paged(self.clone(), move |query| async move {
            let page = query.page().await?;
            // Warn only once, on the first page.
            let mut warning = None;
            if query.request.allow_incomplete && query.request.page_token.is_empty() {
                warning = incompleteness(&query.name, &page);
            }

            let items = convert(warning, page.items);
            let next_query = page
                .next
                .map(|next| query.page_token(next).at_least(Timestamp::ZERO));
            Ok((items, next_query))
        })
    }
}

/// Describes why the results of an index may be incomplete.
fn incompleteness(name: &str, page: &QueryPage) -> Option<String> {
    if let Some(halted) = &page.halted {
        return Some(format!("index {name}: {halted}"));
    }
    let first = page.first_dead_letter.as_ref()?;
    Some(format!(
        "index {name} lacks rows that can't be indexed ({} in total), such as {}: {}. To list them, run \
         `kvorum index dead-letters {name}`",
        page.dead_letters,
        kvorum_types::quoted_key(&first.key),
        first.reason
    ))
}

fn item(item: v1::IndexItem) -> Result<QueryItem> {
    let json = serde_json::from_str(&item.json).map_err(|error| {
        Error::corrupt(format!(
            "a node returned a query result that is not a JSON object: {error}"
        ))
    })?;
    Ok(QueryItem {
        key: item.key,
        json,
        value: item.value,
    })
}
