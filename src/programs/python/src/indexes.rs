//! Definitions of indexes, and queries.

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

#[derive(FromPyObject)]
#[pyo3(from_item_all)]
pub struct QueryKeywords {
    filter: String,
    /// A JSON array.
    parameters: String,
    search: Option<String>,
    weights: Vec<(String, f64)>,
    highlight_words: u32,
    order_by: Vec<String>,
    group_by: Option<Vec<String>>,
    aggregates: Vec<String>,
    with_rows: bool,
    freshness: String,
    at_least: u64,
    page_size: u32,
}

impl QueryKeywords {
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

fn item(item: QueryItem) -> (Option<Bytes>, Option<Bytes>, String) {
    (
        item.key,
        item.value,
        JsonValue::Object(item.json).to_string(),
    )
}

#[derive(IntoPyObject)]
enum StreamedResult {
    Warning(String),
    Item((Option<Bytes>, Option<Bytes>, String)),
}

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
    fn stream(&self) -> PyResult<NativeStream> {
        self.0
            .with(|query| Ok(NativeStream::new(query.stream_with(streamed))))
    }

    fn page(&self, token: Option<&[u8]>) -> PyResult<NativeCall> {
        let token = token.map(Bytes::copy_from_slice);
        self.0.spawn(|mut query| async move {
            if let Some(token) = token {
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
