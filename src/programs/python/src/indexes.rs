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
        let mut spec = IndexSpec::new(
            self.name,
            variant(&self.kind, &IndexKind::ALL, IndexKind::name)?,
        );
        (spec.on, spec.measure, spec.covering) = (self.on, self.measure, self.covering);

        spec.stemming = self
            .stemming
            .map(|name| variant(&name, &Language::ALL, Language::name))
            .transpose()?;
        spec.missing = variant(
            &self.missing,
            &MissingFieldPolicy::ALL,
            MissingFieldPolicy::name,
        )?;
        if let Some(policy) = self.on_error {
            spec = spec.on_error(variant(
                &policy,
                &RowErrorPolicy::ALL,
                RowErrorPolicy::name,
            )?);
        }

        spec.prefix = self.prefix.into();
        spec.prefix_is_tuple = self.prefix_is_tuple;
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
    /// The index must contain all writes up to this timestamp. 0 for no such requirement.
    at_least: u64,
    page_size: u32,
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
        let aggregates = self
            .aggregates
            .iter()
            .map(|name| variant(name, &Aggregate::ALL, Aggregate::name));
        query = query.aggregates(aggregates.collect::<PyResult<Vec<_>>>()?);

        Ok(query
            .filter(Filter::bind(self.filter, parameters))
            .freshness(variant(&self.freshness, &Freshness::ALL, Freshness::name)?)
            .at_least(Timestamp(self.at_least))
            .limit(self.page_size))
    }
}

/// Returns the key of a result's row, the row's value, and the result's fields as JSON text. A group has no key, and
/// the value needs `with_rows`.
fn item(item: QueryItem) -> (Option<Bytes>, Option<Bytes>, String) {
    (
        item.key,
        item.value,
        JsonValue::Object(item.json).to_string(),
    )
}

/// An element of a query's stream. Python receives a string for a warning, and a tuple for a result.
#[derive(IntoPyObject)]
enum StreamedResult {
    Warning(String),
    Item((Option<Bytes>, Option<Bytes>, String)),
}

/// Returns the stream's elements for one page: its warning, if any, followed by its results.
fn streamed(warning: Option<String>, items: Vec<QueryItem>) -> Vec<StreamedResult> {
    let items = items.into_iter().map(item).map(StreamedResult::Item);
    warning
        .map(StreamedResult::Warning)
        .into_iter()
        .chain(items)
        .collect()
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

    /// Reads the first page, or the one that `token` refers to. The call returns the results, the index's watermark,
    /// the token of the next page, why the index has halted (if it has), its number of dead letters, and the total hits
    /// of a search.
    fn page(&self, token: Option<&[u8]>) -> PyResult<NativeCall> {
        let token = token.map(Bytes::copy_from_slice);
        self.0.spawn(|mut query| async move {
            if let Some(token) = token {
                // The first page has fixed the snapshot of all pages, so `at_least` no longer applies.
                query = query.page_token(token).at_least(Timestamp::ZERO);
            }

            let page = query.page().await?;
            let items: Vec<_> = page.items.into_iter().map(item).collect();
            Ok((
                items,
                page.watermark.0,
                page.next,
                page.halted,
                page.dead_letters,
                page.total_hits,
            ))
        })
    }
}
