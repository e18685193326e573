//! Converts Python's index definitions and query options for the Rust client, and runs queries.
//!
//! Python passes its keyword arguments as one dict, which PyO3 reads into a `…Keywords` struct. Variants of enums
//! arrive as their names. Query results go back as plain tuples, either in a stream or one page at a time.

use bytes::Bytes;
use kvorum::client::{
    Aggregate, Filter, Freshness, IndexKind, IndexQuery, IndexSpec, JsonValue, Language,
    MissingFieldPolicy, QueryItem, RowErrorPolicy, SortOrder, Timestamp,
};
use pyo3::prelude::*;

use crate::call::NativeCall;
use crate::convert::{parameters, variant};
use crate::runtime::InRuntime;
use crate::stream::NativeStream;

/// The arguments that define an index. The fields correspond to those of `IndexSpec`.
#[derive(FromPyObject)]
#[pyo3(from_item_all)]
pub struct IndexKeywords {
    name: String,
    kind: String,
    prefix: Vec<u8>,
    prefix_is_tuple: bool,
    on: Vec<String>,
    filter: String,
    measure: Option<String>,
    covering: Vec<String>,
    stemming: Option<String>,
    missing: String,
    on_error: Option<String>,
}

impl IndexKeywords {
    /// Fails with `ValueError` if a string is not the name of a variant of its enum.
    pub fn into_spec(self) -> PyResult<IndexSpec> {
        let kind = variant(&self.kind, &IndexKind::ALL, IndexKind::name)?;
        let mut spec = IndexSpec::new(self.name, kind);
        spec.prefix = self.prefix.into();
        spec.prefix_is_tuple = self.prefix_is_tuple;
        spec.on = self.on;
        spec.measure = self.measure;
        spec.covering = self.covering;

        if let Some(name) = &self.stemming {
            spec.stemming = Some(variant(name, &Language::ALL, Language::name)?);
        }
        spec.missing = variant(
            &self.missing,
            &MissingFieldPolicy::ALL,
            MissingFieldPolicy::name,
        )?;
        if let Some(name) = &self.on_error {
            let policy = variant(name, &RowErrorPolicy::ALL, RowErrorPolicy::name)?;
            spec = spec.on_error(policy);
        }
        Ok(spec.filter(self.filter))
    }
}

/// The arguments of a query.
#[derive(FromPyObject)]
#[pyo3(from_item_all)]
pub struct QueryKeywords {
    filter: String,
    /// The values to bind to the placeholders in `filter`, as a JSON array.
    parameters: String,
    search: Option<String>,
    /// The name and the weight of fields in a full-text search.
    weights: Vec<(String, f64)>,
    /// The maximum number of words in the excerpts of a search; 0 for no excerpts.
    highlight_words: u32,
    /// Field names. A leading `-` means descending order.
    order_by: Vec<String>,
    /// An empty list puts all rows in one group. `None` leaves the grouping to the index.
    group_by: Option<Vec<String>>,
    aggregates: Vec<String>,
    with_rows: bool,
    freshness: String,
    allow_incomplete: bool,
    /// The index must contain all writes up to this timestamp. 0 for no such requirement.
    at_least: u64,
    page_size: u32,
    /// The position after which rows in commit order start. Empty for the first row.
    after: Vec<u8>,
}

impl QueryKeywords {
    /// Sets these options on `query`.
    pub fn apply(self, mut query: IndexQuery) -> PyResult<IndexQuery> {
        let parameters = parameters(&self.parameters)?;

        if let Some(text) = self.search {
            query = query.search(text).highlight(self.highlight_words);
        }
        for (field, weight) in &self.weights {
            query = query.weight(field, *weight);
        }

        for field in &self.order_by {
            query = match field.strip_prefix('-') {
                Some(field) => query.order_by(field, SortOrder::Desc),
                None => query.order_by(field, SortOrder::Asc),
            };
        }
        if let Some(fields) = &self.group_by {
            query = query.group_by(fields.iter().map(String::as_str));
        }

        if self.with_rows {
            query = query.with_rows();
        }
        if self.allow_incomplete {
            query = query.allow_incomplete();
        }

        let mut aggregates = Vec::new();
        for name in &self.aggregates {
            aggregates.push(variant(name, &Aggregate::ALL, Aggregate::name)?);
        }
        let freshness = variant(&self.freshness, &Freshness::ALL, Freshness::name)?;

        Ok(query
            .aggregates(aggregates)
            .filter(Filter::bind(self.filter, parameters))
            .freshness(freshness)
            .at_least(Timestamp(self.at_least))
            .after(self.after)
            .limit(self.page_size))
    }
}

/// One result of a query. Python receives a tuple.
#[derive(IntoPyObject)]
struct ResultTuple(
    /// The key of the row; `None` for a group.
    Option<Bytes>,
    /// The value of the row, if the query has `with_rows`.
    Option<Bytes>,
    /// The fields, as JSON text.
    String,
);

impl ResultTuple {
    fn new(item: QueryItem) -> Self {
        let json = JsonValue::Object(item.json).to_string();
        Self(item.key, item.value, json)
    }
}

/// One page of results. Python receives a tuple.
#[derive(IntoPyObject)]
struct PageTuple(
    Vec<ResultTuple>,
    /// The watermark of the index.
    u64,
    /// The token of the next page.
    Option<Bytes>,
    /// Why the index has halted, if it has.
    Option<String>,
    /// The number of dead letters.
    u64,
    /// The total hits of a search.
    Option<u64>,
    /// The position at which a later query can continue.
    Option<Bytes>,
);

/// An element of a query's stream. Python receives a string for a warning, and a tuple for a result.
#[derive(IntoPyObject)]
enum StreamedResult {
    Warning(String),
    Item(ResultTuple),
}

/// Returns the stream's elements for one page: its warning, if any, followed by its results.
fn streamed(warning: Option<String>, items: Vec<QueryItem>) -> Vec<StreamedResult> {
    let mut elements = Vec::with_capacity(items.len() + 1);
    if let Some(warning) = warning {
        elements.push(StreamedResult::Warning(warning));
    }
    for item in items {
        elements.push(StreamedResult::Item(ResultTuple::new(item)));
    }
    elements
}

#[pyclass(frozen, name = "Query", module = "kvorum._native")]
pub struct NativeQuery(pub InRuntime<IndexQuery>);

#[pymethods]
impl NativeQuery {
    /// Returns the results of all pages as one stream.
    fn stream(&self) -> PyResult<NativeStream> {
        self.0
            .with(|query| Ok(NativeStream::new(query.stream_with(streamed))))
    }

    /// Reads the first page, or the one that `token` refers to. The call returns a [`PageTuple`].
    fn page(&self, token: Option<&[u8]>) -> PyResult<NativeCall> {
        let token = token.map(Bytes::copy_from_slice);
        self.0.spawn(|mut query| async move {
            if let Some(token) = token {
                // The first page has fixed the snapshot of all pages, so `at_least` no longer applies.
                query = query.page_token(token).at_least(Timestamp::ZERO);
            }

            let page = query.page().await?;
            let items: Vec<_> = page.items.into_iter().map(ResultTuple::new).collect();
            Ok(PageTuple(
                items,
                page.watermark.0,
                page.next,
                page.halted,
                page.dead_letters,
                page.total_hits,
                page.position,
            ))
        })
    }
}
