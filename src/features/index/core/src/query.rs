//! Queries of an index.

use std::fmt;

use bytes::Bytes;
use derive_more::Display;
use itertools::Itertools;

use super::{FilterExpr, SortOrder};
pub use kvorum_definitions::index::Aggregate;
use kvorum_types::limits::MAX_PAGE_ROWS;
use kvorum_types::{Error, Result};

/// A field to order by.
#[derive(Clone, PartialEq, Eq, Debug, Display)]
#[display("{field} {order}")]
pub struct OrderBy {
    /// The field's name.
    pub field: String,
    /// Whether the results are in ascending or descending order.
    pub order: SortOrder,
}

/// A query in text form, for the command line and HTTP. [`Query::parse`] parses it.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct QueryText<'t> {
    /// The words, prefixes (`lam*`) and quoted phrases that rows of a `text` index must contain; empty for all rows.
    pub search: &'t str,
    /// The weights of the fields in a search, such as `title=10, body=0.5`.
    pub weights: &'t str,
    /// The maximum number of words in the excerpts of a search; 0 for no excerpts.
    pub highlight_words: usize,
    /// Conditions, such as `country = "FR" and score >= 10 and name prefix "Al"`. The operators are `=`,
    /// `!=`, `<`, `<=`, `>`, `>=`, `prefix` and `in (…)`, with values as in JSON. `and`, `or`, `not` and parentheses combine them.
    pub filter: &'t str,
    /// The order, such as `score desc, name`.
    pub order: &'t str,
    /// The fields to group by, such as `country, type`. See [`Query::group_by`].
    pub group_by: Option<&'t str>,
    /// The aggregates, such as `count, sum`.
    pub aggregates: &'t str,
    /// Whether to return only duplicates: values that occur in several rows, each with its number of rows.
    /// Requires an index of the kind `value`.
    pub duplicates: bool,
    /// The maximum number of results in the page: 1 to 10,000.
    pub limit: Option<usize>,
    /// The token of the previous page.
    pub page_token: Option<Bytes>,
    /// The position after which to continue, from [`IndexReader::position`](super::IndexReader::position).
    pub after: Option<Bytes>,
    /// Whether to return the user rows as well.
    pub with_rows: bool,
}

/// A query of an index. [`plan`](super::plan) turns it into the key ranges to read.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Query {
    /// The words, prefixes (`lam*`) and quoted phrases that rows of a `text` index must contain; empty for all rows.
    pub search: String,
    /// The weights of the fields in a search, such as `title=10, body=0.5`.
    pub weights: String,
    /// The maximum number of words in the excerpts of a search; 0 for no excerpts.
    pub highlight_words: usize,
    /// The conditions that all results meet.
    pub filter: FilterExpr,
    /// The order of the results; empty for any order.
    pub order: Vec<OrderBy>,
    /// The fields to group by. An empty list puts all rows in a single group.
    ///
    /// With `None`, the result depends on the query and on the kind of the index:
    ///
    /// - A query without aggregates returns single rows, unless the index has the kind `count` or `sum`.
    /// - All other queries group the rows by all indexed fields: those in `on` in the index definition.
    pub group_by: Option<Vec<String>>,
    /// The aggregates of each group; empty for the default aggregates of the index's kind.
    pub aggregates: Vec<Aggregate>,
    /// Whether to return only duplicates: values that occur in several rows, each with its number of rows.
    /// Requires an index of the kind `value`. Can't be
    /// combined with groups or aggregates.
    pub duplicates: bool,
    /// The maximum number of results in the page: 1 to 10,000.
    pub limit: usize,
    /// The token of the previous page, from [`IndexReader::page_token`](super::IndexReader::page_token).
    pub page_token: Option<Bytes>,
    /// The position after which to continue, from [`IndexReader::position`](super::IndexReader::position).
    pub after: Option<Bytes>,
    /// Whether the caller also reads the user rows. Only affects the description of the plan.
    pub with_rows: bool,
}

impl fmt::Display for Query {
    /// Formats the parts of the query that determine the results and their order, but not the limit and the
    /// page token. Page tokens contain a digest of this text.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "filter {}", self.filter)?;
        write!(f, "; order {}", self.order.iter().join(", "))?;
        if !self.search.is_empty() {
            write!(f, "; search {:?}; weights {:?}", self.search, self.weights)?;
        }
        if let Some(group_by) = &self.group_by {
            write!(f, "; group by {}", group_by.join(", "))?;
        }
        write!(
            f,
            "; aggregates {}",
            self.aggregates
                .iter()
                .map(|aggregate| aggregate.name())
                .join(", ")
        )?;
        if self.duplicates {
            f.write_str("; duplicates")
        } else {
            Ok(())
        }
    }
}

pub(super) fn check_page_limit(limit: usize) -> Result<()> {
    if (1..=MAX_PAGE_ROWS).contains(&limit) {
        return Ok(());
    }
    Err(Error::invalid(format!(
        "the limit of the query is {limit}, but must be 1 to {MAX_PAGE_ROWS}"
    )))
}
