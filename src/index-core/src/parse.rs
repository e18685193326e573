//! Parsers for the parts of a query: filter, order, fields to group by, and aggregates.

use winnow::ascii::{Caseless, multispace0};
use winnow::combinator::{
    alt, cut_err, delimited, eof, fail, not, opt, peek, preceded, repeat, separated, terminated,
};
use winnow::error::{ContextError, ErrMode, StrContext, StrContextValue};
use winnow::prelude::*;
use winnow::token::{literal, one_of, take_till, take_while};

use super::query::{Aggregate, FilterCondition, OrderBy, Predicate, Query, QueryText};
use super::{Datum, Number, SortOrder, is_name_byte};
use kvorum_types::limits::{
    DEFAULT_QUERY_LIMIT, MAX_INDEX_FIELDS, MAX_PAGE_ROWS, MAX_QUERY_BYTES, MAX_QUERY_CONDITIONS,
};
use kvorum_types::{Error, Result};

type ParseResult<T> = winnow::Result<T, ErrMode<ContextError>>;

/// The maximum number of characters that an error message quotes from the invalid text.
const SHOWN_CHARS: usize = 20;
const COMMA_OR_END: &str = "a comma, or the end";

impl Query {
    /// Parses a query.
    ///
    /// # Errors
    ///
    /// `Invalid` if the text is malformed or exceeds a limit. The message contains the position and what was
    /// expected there.
    pub fn parse(text: &QueryText<'_>) -> Result<Self> {
        let limit = text.limit.unwrap_or(DEFAULT_QUERY_LIMIT);
        if limit == 0 || limit > MAX_PAGE_ROWS {
            return Err(Error::invalid(format!(
                "the limit of the query is {limit}, but must be 1 to {MAX_PAGE_ROWS}"
            )));
        }
        Ok(Self {
            search: text.search.to_owned(),
            filter: filter(text.filter)?,
            order: order(text.order)?,
            group_by: text.group_by.map(group_by).transpose()?,
            aggregates: aggregates(text.aggregates)?,
            duplicates: text.duplicates,
            limit,
            page_token: text.page_token.clone(),
            with_rows: text.with_rows,
        })
    }
}

/// Parses conditions such as `country = "FR" and score >= 10`. The text may be empty.
fn filter(text: &str) -> Result<Vec<FilterCondition>> {
    let conditions = list(text, ["filter", "`and`, or the end"], condition, keyword("and"))?;
    if conditions.len() > MAX_QUERY_CONDITIONS {
        return Err(Error::invalid(format!(
            "the filter has {} conditions, over the limit of {MAX_QUERY_CONDITIONS}",
            conditions.len()
        )));
    }
    Ok(conditions)
}

/// Parses an order such as `score desc, name`. The text may be empty.
fn order(text: &str) -> Result<Vec<OrderBy>> {
    check_length("order", list(text, ["order", COMMA_OR_END], order_by, comma)?)
}

/// Parses fields to group by, such as `country, type`. The text may be empty.
fn group_by(text: &str) -> Result<Vec<String>> {
    let what = "list of fields to group by";
    check_length(what, list(text, [what, COMMA_OR_END], name, comma)?)
}

/// Parses aggregates such as `count, sum`. The text may be empty.
fn aggregates(text: &str) -> Result<Vec<Aggregate>> {
    let what = "list of aggregates";
    check_length(what, list(text, [what, COMMA_OR_END], aggregate, comma)?)
}

/// Rejects a list that is longer than any valid one. An index has at most `MAX_INDEX_FIELDS` key fields and
/// one measure.
fn check_length<T>(what: &str, items: Vec<T>) -> Result<Vec<T>> {
    let max = MAX_INDEX_FIELDS + 1;
    if items.len() > max {
        return Err(Error::invalid(format!("the {what} has {} items, over the limit of {max}", items.len())));
    }
    Ok(items)
}

/// Parses the whole text as a list of items. For error messages, `what` names the list, and `after_item` says
/// what may follow an item.
fn list<'t, T, S>(
    text: &'t str,
    [what, after_item]: [&'static str; 2],
    item: impl FnMut(&mut &'t str) -> ParseResult<T>,
    separator: impl FnMut(&mut &'t str) -> ParseResult<S>,
) -> Result<Vec<T>> {
    if text.len() > MAX_QUERY_BYTES {
        return Err(Error::invalid(format!(
            "the {what} has {} bytes, over the limit of {MAX_QUERY_BYTES}",
            text.len()
        )));
    }
    if text.trim().is_empty() {
        return Ok(Vec::new());
    }
    let items = separated(1.., item, separator);
    let end = eof.context(expected(after_item));
    let mut all = delimited(multispace0, items, (multispace0, end));
    all.parse(text).map_err(|error| {
        let at = (0..=error.offset()).rev().find(|at| text.is_char_boundary(*at)).unwrap_or_default();
        let found: String = text[at..].chars().take(SHOWN_CHARS).collect();
        let found = if found.is_empty() { "its end".into() } else { format!("{found:?}") };
        let expected: Vec<String> = error.inner().context().filter_map(expected_text).collect();
        Error::invalid(format!(
            "invalid {what} at character {}, at {found}: expected {}",
            text[..at].chars().count() + 1,
            if expected.is_empty() { "something else".into() } else { expected.join(" or ") }
        ))
    })
}

fn expected_text(context: &StrContext) -> Option<String> {
    match context {
        StrContext::Expected(value) => Some(value.to_string()),
        _ => None,
    }
}

/// Returns the context for a parser. If the parser fails, its error message says that `what` was expected.
fn expected(what: &'static str) -> StrContext {
    StrContext::Expected(StrContextValue::Description(what))
}

/// Parses a keyword in upper or lower case, with optional whitespace around it. Does not match if the keyword
/// is only the start of a longer name.
fn keyword<'t>(word: &'static str) -> impl FnMut(&mut &'t str) -> ParseResult<()> {
    move |input: &mut &'t str| {
        let end = not(one_of(|c: char| u8::try_from(c).is_ok_and(is_name_byte)));
        delimited(multispace0, (literal(Caseless(word)), end), multispace0).void().parse_next(input)
    }
}

fn comma(input: &mut &str) -> ParseResult<()> {
    delimited(multispace0, ',', multispace0).void().parse_next(input)
}

fn name(input: &mut &str) -> ParseResult<String> {
    let first = one_of(|c: char| c.is_ascii_alphabetic() || c == '_');
    let rest = take_while(0.., |c: char| u8::try_from(c).is_ok_and(is_name_byte));
    let name = (first, rest).take().map(str::to_owned);
    cut_err(name.context(expected("a field name"))).parse_next(input)
}

fn order_by(input: &mut &str) -> ParseResult<OrderBy> {
    let field = name(input)?;
    let order = opt(alt((keyword("asc").value(SortOrder::Asc), keyword("desc").value(SortOrder::Desc))))
        .parse_next(input)?;
    // Check here that the item has ended. `list` checks this as well, but its error message does not mention
    // asc and desc.
    let end = alt((eof.void(), ','.void()));
    cut_err(peek(preceded(multispace0, end)).context(expected("asc, desc, a comma, or the end")))
        .parse_next(input)?;
    Ok(OrderBy { field, order: order.unwrap_or_default() })
}

fn aggregate(input: &mut &str) -> ParseResult<Aggregate> {
    let word = take_while(1.., |c: char| c.is_ascii_alphabetic());
    let known = word.verify_map(|word: &str| {
        Aggregate::ALL.into_iter().find(|aggregate| aggregate.name().eq_ignore_ascii_case(word))
    });
    cut_err(known.context(expected("count, sum, min or max"))).parse_next(input)
}

fn condition(input: &mut &str) -> ParseResult<FilterCondition> {
    let field = name(input)?;
    multispace0.parse_next(input)?;
    let sign = cut_err(sign.context(expected("=, !=, <, <=, >, >=, prefix or in"))).parse_next(input)?;
    multispace0.parse_next(input)?;
    let predicate = match sign {
        "=" => Predicate::In(vec![value(input)?]),
        "!=" => Predicate::Not(value(input)?),
        "<" => Predicate::Less(bound(input)?),
        "<=" => Predicate::LessOrEqual(bound(input)?),
        ">" => Predicate::Greater(bound(input)?),
        ">=" => Predicate::GreaterOrEqual(bound(input)?),
        "prefix" => Predicate::Prefix(cut_err(string.context(expected("a string in \""))).parse_next(input)?),
        _ => Predicate::In(values(input)?),
    };
    Ok(FilterCondition { field, predicate })
}

fn sign(input: &mut &str) -> ParseResult<&'static str> {
    alt((
        alt(("==", "=")).value("="),
        "!=".value("!="),
        "<=".value("<="),
        "<".value("<"),
        ">=".value(">="),
        ">".value(">"),
        keyword("prefix").value("prefix"),
        keyword("in").value("in"),
    ))
    .parse_next(input)
}

/// Parses a list of values such as `("x", "y")`.
fn values(input: &mut &str) -> ParseResult<Vec<Datum>> {
    let open = cut_err(('(', multispace0).context(expected("values in parentheses, such as (1, 2)")));
    let close = cut_err((multispace0, ')').context(expected("a comma or )")));
    delimited(open, separated(1.., value, comma), close).parse_next(input)
}

/// Parses the value in a comparison such as `score >= 10`. Rejects null, which can only be compared with `=`
/// and `!=`.
fn bound(input: &mut &str) -> ParseResult<Datum> {
    let not_null = not(keyword("null"))
        .context(expected("a value other than null, which can only be compared with = and !="));
    cut_err(not_null).parse_next(input)?;
    value(input)
}

fn value(input: &mut &str) -> ParseResult<Datum> {
    let word = alt((
        keyword_value("null", Datum::Null),
        keyword_value("true", Datum::Bool(true)),
        keyword_value("false", Datum::Bool(false)),
        string.map(Datum::String),
        number,
    ));
    let expected = expected("a value: a string in \", a JSON number, true, false or null");
    cut_err(word.context(expected)).parse_next(input)
}

/// Parses a keyword that stands for a value, such as `true`, and returns `datum`. Unlike [`keyword`], does
/// not allow whitespace around the keyword.
fn keyword_value<'t>(word: &'static str, datum: Datum) -> impl FnMut(&mut &'t str) -> ParseResult<Datum> {
    move |input: &mut &'t str| {
        let end = not(one_of(|c: char| u8::try_from(c).is_ok_and(is_name_byte)));
        terminated(literal(Caseless(word)), end).value(datum.clone()).parse_next(input)
    }
}

/// Parses a JSON string. This function only finds the end of the string; `serde_json` decodes it.
fn string(input: &mut &str) -> ParseResult<String> {
    let escape = ('\\', one_of(|_: char| true)).void();
    let plain = take_till(1.., ['"', '\\']).void();
    let body = repeat(0.., alt((plain, escape))).fold(|| (), |(), ()| ());
    delimited('"', body, '"')
        .take()
        .verify_map(|span: &str| serde_json::from_str(span).ok())
        .parse_next(input)
}

fn number(input: &mut &str) -> ParseResult<Datum> {
    let span = take_while(1.., |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '+' | '.'));
    let datum = span.verify_map(|span: &str| Number::parse(span).map(Datum::Number));
    alt((datum, fail)).parse_next(input)
}
