//! The parser of filters, and the parts of it that the other parsers of queries use.
//!
//! ```text
//! filter    = all {"or" all}
//! all       = operand {"and" operand}
//! operand   = {"not"} ("(" filter ")" | condition)
//! condition = (name | path) (operator value | ["not"] "in" "(" values ")")
//! ```

use std::str::FromStr;

use itertools::Itertools;
use winnow::ascii::{Caseless, multispace0};
use winnow::combinator::{
    alt, cut_err, delimited, eof, fail, not, opt, preceded, repeat, separated, terminated,
};
use winnow::error::{ContextError, ErrMode};
use winnow::prelude::*;
use winnow::token::{literal, one_of, take_till, take_while};

use super::{Datum, FilterExpr, Number, Predicate, check_limit, is_name_byte};
use crate::index::limits::MAX_FILTER_BYTES;
use kvorum_types::{Error, Result};

/// The error of a parser. Its context says what was expected.
pub type SyntaxFailure = ErrMode<ContextError<&'static str>>;
/// The result of a parser.
pub type ParseResult<T> = winnow::Result<T, SyntaxFailure>;

/// The maximum number of characters that an error message quotes from the invalid text.
const SHOWN_CHARS: usize = 20;
/// Limits the recursion of the parser, and of all functions on filters.
const MAX_DEPTH: usize = 32;

impl FromStr for FilterExpr {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        check_limit("the filter", text.len(), "bytes", MAX_FILTER_BYTES)?;
        let filter = parse_all(
            text,
            ["filter", "`and`, `or`, or the end"],
            |input: &mut &str| any(input, 0),
        )?;
        filter.check_size()?;
        Ok(filter)
    }
}

/// Parses the whole text, or returns the default if it is blank. For error messages, `what` names the text, and
/// `after_item` says what may follow a complete part of it.
pub fn parse_all<'t, T: Default>(
    text: &'t str,
    [what, after_item]: [&'static str; 2],
    items: impl Parser<&'t str, T, SyntaxFailure>,
) -> Result<T> {
    if text.trim().is_empty() {
        return Ok(T::default());
    }
    let end = eof.context(after_item);
    let mut all = delimited(multispace0, items, (multispace0, end));
    all.parse(text).map_err(|error| {
        let offset = text.floor_char_boundary(error.offset());
        let (before, after) = text.split_at(offset);
        let column = before.chars().count() + 1;
        let place = if after.is_empty() {
            "its end".to_owned()
        } else {
            let excerpt: String = after.chars().take(SHOWN_CHARS).collect();
            format!("{excerpt:?}")
        };

        let mut expected = error.inner().context().join(" or ");
        if expected.is_empty() {
            expected.push_str("something else");
        }
        Error::invalid(format!(
            "invalid {what} at character {column}, at {place}: expected {expected}"
        ))
    })
}

/// Parses a keyword in upper or lower case. Does not match if the keyword is only the start of a longer name.
fn bare_keyword<'t>(word: &'static str) -> impl Parser<&'t str, (), SyntaxFailure> {
    (
        literal(Caseless(word)),
        not(one_of(|c: char| u8::try_from(c).is_ok_and(is_name_byte))),
    )
        .void()
}

/// Parses a keyword with optional whitespace around it.
pub fn keyword<'t>(word: &'static str) -> impl Parser<&'t str, (), SyntaxFailure> {
    delimited(multispace0, bare_keyword(word), multispace0)
}

/// Parses a comma with optional whitespace around it.
pub fn comma(input: &mut &str) -> ParseResult<()> {
    delimited(multispace0, ',', multispace0)
        .void()
        .parse_next(input)
}

/// Parses the name of a field.
pub fn name(input: &mut &str) -> ParseResult<String> {
    let first = one_of(|c: char| c.is_ascii_alphabetic() || c == '_');
    let rest = take_while(0.., |c: char| u8::try_from(c).is_ok_and(is_name_byte));
    let name = (first, rest).take().map(str::to_owned);
    cut_err(name.context("a field name")).parse_next(input)
}

/// Parses the rule `filter` of the grammar. `depth` is the number of open parentheses.
fn any(input: &mut &str, depth: usize) -> ParseResult<FilterExpr> {
    let mut parts = vec![all(input, depth)?];
    while opt(keyword("or")).parse_next(input)?.is_some() {
        parts.push(all(input, depth)?);
    }
    Ok(FilterExpr::any(parts))
}

fn all(input: &mut &str, depth: usize) -> ParseResult<FilterExpr> {
    let mut parts = vec![operand(input, depth)?];
    while opt(keyword("and")).parse_next(input)?.is_some() {
        parts.push(operand(input, depth)?);
    }
    Ok(FilterExpr::all(parts))
}

fn operand(input: &mut &str, depth: usize) -> ParseResult<FilterExpr> {
    let mut is_negated = false;
    while opt(keyword("not")).parse_next(input)?.is_some() {
        is_negated = !is_negated;
    }
    let filter = if input.starts_with('(') {
        in_parentheses(input, depth + 1)?
    } else {
        condition(input)?
    };
    Ok(if is_negated { filter.negated() } else { filter })
}

fn in_parentheses(input: &mut &str, depth: usize) -> ParseResult<FilterExpr> {
    if depth > MAX_DEPTH {
        return cut_err(fail.context("at most 32 levels of parentheses")).parse_next(input);
    }
    let close = (multispace0, cut_err(')'.context("`and`, `or`, or )")));
    delimited(
        ('(', multispace0),
        |input: &mut &str| any(input, depth),
        close,
    )
    .parse_next(input)
}

/// Finds the end of a JSON path, without validating it.
fn path(input: &mut &str) -> ParseResult<String> {
    let selector = ('[', take_till(0.., ']'), ']').void();
    let plain = take_till(1.., |c: char| c.is_whitespace() || "[=!<>".contains(c)).void();
    let steps = repeat(0.., alt((plain, selector))).fold(|| (), |(), ()| ());
    ('$', steps).take().map(str::to_owned).parse_next(input)
}

fn condition(input: &mut &str) -> ParseResult<FilterExpr> {
    let field = if input.starts_with('$') {
        path(input)?
    } else {
        name(input)?
    };

    // `a != 1` is parsed as `a not in (1)`. Both alternatives return whether the predicate is negated.
    let not_equal =
        preceded(("!=", multispace0), value).map(|value| (true, Predicate::In(vec![value])));
    let has_not = opt(keyword("not")).map(|word| word.is_some());
    let (is_negated, predicate) =
        preceded(multispace0, alt((not_equal, (has_not, predicate)))).parse_next(input)?;
    let filter = FilterExpr::condition(field, predicate);
    Ok(if is_negated { filter.negated() } else { filter })
}

fn predicate(input: &mut &str) -> ParseResult<Predicate> {
    let prefix = cut_err(string.context("a string in \""));
    alt((
        preceded((alt(("==", "=")), multispace0), value).map(|value| Predicate::In(vec![value])),
        preceded(("<=", multispace0), bound).map(Predicate::LessOrEqual),
        preceded(("<", multispace0), bound).map(Predicate::Less),
        preceded((">=", multispace0), bound).map(Predicate::GreaterOrEqual),
        preceded((">", multispace0), bound).map(Predicate::Greater),
        preceded(keyword("prefix"), prefix).map(Predicate::Prefix),
        // The last alternative reports an unknown operator.
        preceded(
            cut_err(keyword("in").context("=, !=, <, <=, >, >=, prefix or in")),
            values,
        )
        .map(Predicate::one_of),
    ))
    .parse_next(input)
}

/// Parses a list of values such as `("x", "y")`.
fn values(input: &mut &str) -> ParseResult<Vec<Datum>> {
    let open = cut_err(('(', multispace0).context("values in parentheses, such as (1, 2)"));
    let close = cut_err((multispace0, ')').context("a comma or )"));
    preceded(
        open,
        alt((
            ')'.value(Vec::new()),
            terminated(separated(1.., value, comma), close),
        )),
    )
    .parse_next(input)
}

/// Parses the value in a comparison such as `score >= 10`. Rejects null, which can only be compared with `=`
/// and `!=`.
fn bound(input: &mut &str) -> ParseResult<Datum> {
    let not_null = not(keyword("null"))
        .context("a value other than null, which can only be compared with = and !=");
    cut_err(not_null).parse_next(input)?;
    value(input)
}

fn value(input: &mut &str) -> ParseResult<Datum> {
    let word = alt((
        bare_keyword("null").value(Datum::Null),
        bare_keyword("true").value(Datum::Bool(true)),
        bare_keyword("false").value(Datum::Bool(false)),
        string.map(Datum::String),
        number,
    ));
    let expected = "a value: a string in \", a JSON number, true, false or null";
    cut_err(word.context(expected)).parse_next(input)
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
    let span = take_while(1.., |c: char| {
        c.is_ascii_alphanumeric() || matches!(c, '-' | '+' | '.')
    });
    let datum = span.verify_map(|span: &str| Number::parse(span).map(Datum::Number));
    alt((datum, fail)).parse_next(input)
}
