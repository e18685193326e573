//! Parsers for the parts of a query: filter, order, fields to group by, and aggregates.

use winnow::ascii::multispace0;
use winnow::combinator::{alt, cut_err, eof, opt, peek, preceded, separated};
use winnow::prelude::*;
use winnow::token::take_while;

use super::query::{Aggregate, OrderBy, Query, QueryText, check_page_limit};
use super::syntax::{ParseResult, comma, keyword, name, parse_all};
use super::{SortOrder, check_limit};
use kvorum_definitions::index::limits::{DEFAULT_QUERY_LIMIT, MAX_INDEX_FIELDS, MAX_QUERY_BYTES};
use kvorum_types::Result;

impl Query {
    /// Parses a query.
    ///
    /// # Errors
    ///
    /// `Invalid` if the text is malformed or exceeds a limit. The message contains the position and what was
    /// expected there.
    pub fn parse(text: &QueryText<'_>) -> Result<Self> {
        let limit = text.limit.unwrap_or(DEFAULT_QUERY_LIMIT);
        check_page_limit(limit)?;
        let filter = text.filter.parse()?;
        let group_by = |fields| comma_list(fields, "list of fields to group by", name);
        Ok(Self {
            search: text.search.to_owned(),
            weights: text.weights.to_owned(),
            highlight_words: text.highlight_words,
            filter,
            order: comma_list(text.order, "order", order_by)?,
            group_by: text.group_by.map(group_by).transpose()?,
            aggregates: comma_list(text.aggregates, "list of aggregates", aggregate)?,
            duplicates: text.duplicates,
            limit,
            page_token: text.page_token.clone(),
            after: text.after.clone(),
            with_rows: text.with_rows,
        })
    }
}

/// Parses a list such as `score desc, name`, which may be empty. Rejects a list that is longer than any valid one: an
/// index has at most `MAX_INDEX_FIELDS` key fields and one measure.
fn comma_list<T>(
    text: &str,
    what: &'static str,
    item: fn(&mut &str) -> ParseResult<T>,
) -> Result<Vec<T>> {
    check_limit(
        format_args!("the {what}"),
        text.len(),
        "bytes",
        MAX_QUERY_BYTES,
    )?;
    let items: Vec<T> = parse_all(
        text,
        [what, "a comma, or the end"],
        separated(1.., item, comma),
    )?;
    check_limit(
        format_args!("the {what}"),
        items.len(),
        "items",
        MAX_INDEX_FIELDS + 1,
    )?;
    Ok(items)
}

fn order_by(input: &mut &str) -> ParseResult<OrderBy> {
    let field = name(input)?;
    let order = opt(alt((
        keyword("asc").value(SortOrder::Asc),
        keyword("desc").value(SortOrder::Desc),
    )))
    .parse_next(input)?;
    // Check here that the item has ended. `comma_list` checks this as well, but its error message does not mention asc
    // and desc.
    let end = alt((eof.void(), ','.void()));
    cut_err(peek(preceded(multispace0, end)).context("asc, desc, a comma, or the end"))
        .parse_next(input)?;
    Ok(OrderBy {
        field,
        order: order.unwrap_or_default(),
    })
}

fn aggregate(input: &mut &str) -> ParseResult<Aggregate> {
    let word = take_while(1.., |c: char| c.is_ascii_alphabetic());
    let known = word.verify_map(|word: &str| {
        Aggregate::ALL
            .into_iter()
            .find(|aggregate| aggregate.name().eq_ignore_ascii_case(word))
    });
    cut_err(known.context("count, sum, min or max")).parse_next(input)
}
