//! Parses a query into a tree, with the parser combinators of `winnow`. The meaning of names and values is not checked here.
//!
//! ```text
//! query        [disjunction] [GROUP BY name, ...] [ORDER BY name [ASC | DESC], ...]
//! disjunction  conjunction OR ...
//! conjunction  factor AND ...
//! factor       NOT factor | ( disjunction ) | name comparison
//! comparison   IS [NOT] NULL | symbol operand | [NOT] (IN | BETWEEN | STARTS_WITH | LIKE) operands
//! ```

use derive_more::Display;
use winnow::ascii::{Caseless, digit0, digit1, multispace0};
use winnow::combinator::{
    alt, cut_err, delimited, fail, not, opt, preceded, repeat, separated, terminated,
};
use winnow::error::{ContextError, ErrMode};
use winnow::prelude::*;
use winnow::token::{any, literal, none_of, one_of, take_till, take_while};

type SyntaxResult<T> = winnow::Result<T, ErrMode<ContextError>>;

const MAX_QUERY_BYTES: usize = 64 * 1024;
/// The maximum nesting of parentheses and `NOT`. It limits the use of the stack.
const MAX_DEPTH: usize = 32;
/// The maximum number of characters that an error message quotes from the query.
const SHOWN_CHARS: usize = 20;

pub(crate) struct QuerySyntax {
    pub(crate) condition: Option<ConditionSyntax>,
    pub(crate) group_by: Vec<String>,
    pub(crate) has_order_by: bool,
}

pub(crate) enum ConditionSyntax {
    And(Vec<Self>),
    Or(Vec<Self>),
    Not(Box<Self>),
    Comparison {
        name: String,
        operator: QueryOperator,
        is_negated: bool,
        operands: Vec<QueryLiteral>,
    },
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum QueryOperator {
    Equal,
    Less,
    LessOrEqual,
    Greater,
    GreaterOrEqual,
    In,
    Between,
    StartsWith,
    Like,
    IsNull,
}

#[derive(Clone, Display)]
pub(crate) enum QueryLiteral {
    String(String),
    Integer(i64),
    Float(f64),
    Boolean(bool),
    /// A word without quotes, which is never a valid operand.
    Name(String),
}

pub(crate) fn parse(text: &str) -> Result<QuerySyntax, String> {
    if text.len() > MAX_QUERY_BYTES {
        return Err(format!(
            "the query has {} bytes, over the limit of {MAX_QUERY_BYTES}",
            text.len()
        ));
    }
    terminated(query, multispace0).parse(text).map_err(|error| {
        let rest = text.get(error.offset()..).unwrap_or_default().trim_start();
        let near: String = rest.chars().take(SHOWN_CHARS).collect();
        format!(
            "malformed SQL query: syntax error at position {} near '{near}'",
            text.len() - rest.len() + 1
        )
    })
}

fn query(input: &mut &str) -> SyntaxResult<QuerySyntax> {
    let group_by = || (keyword("group"), keyword("by"));
    let order_by = || (keyword("order"), keyword("by"));

    // There is no condition if the query begins with one of the clauses.
    let no_clause = not(alt((group_by(), order_by())));
    let condition = |input: &mut &str| disjunction(input, 0);
    let condition = opt(preceded(no_clause, condition)).parse_next(input)?;

    let group_by =
        opt(preceded(group_by(), separated(1.., name, symbol(",")))).parse_next(input)?;

    // `ORDER BY` is only parsed so that it can be refused with a clear error.
    let sort_key = (name, opt(alt((keyword("asc"), keyword("desc")))));
    let order: Option<()> =
        opt(preceded(order_by(), separated(1.., sort_key, symbol(",")))).parse_next(input)?;

    Ok(QuerySyntax {
        condition,
        group_by: group_by.unwrap_or_default(),
        has_order_by: order.is_some(),
    })
}

fn disjunction(input: &mut &str, depth: usize) -> SyntaxResult<ConditionSyntax> {
    let conjunction = |input: &mut &str| {
        let factor = |input: &mut &str| factor(input, depth);
        separated(1.., factor, keyword("and"))
            .map(ConditionSyntax::And)
            .parse_next(input)
    };
    separated(1.., conjunction, keyword("or"))
        .map(ConditionSyntax::Or)
        .parse_next(input)
}

fn factor(input: &mut &str, depth: usize) -> SyntaxResult<ConditionSyntax> {
    if depth > MAX_DEPTH {
        return cut_err(fail).parse_next(input);
    }
    if opt(keyword("not")).parse_next(input)?.is_some() {
        return Ok(ConditionSyntax::Not(Box::new(factor(input, depth + 1)?)));
    }
    if opt(symbol("(")).parse_next(input)?.is_some() {
        let inner = |input: &mut &str| disjunction(input, depth + 1);
        return cut_err(terminated(inner, symbol(")"))).parse_next(input);
    }

    // After a name, only a comparison can follow. `cut_err` reports an error here, instead of trying other rules.
    let name = name(input)?;
    let (is_negated, (operator, operands)) = cut_err(alt((
        null_test,
        symbolic_comparison,
        (negation, named_comparison),
    )))
    .parse_next(input)?;
    Ok(ConditionSyntax::Comparison {
        name,
        operator,
        is_negated,
        operands,
    })
}

/// An operator and its operands. A `bool` beside it says whether the comparison is negated.
type OperatorSyntax = (QueryOperator, Vec<QueryLiteral>);

fn negation(input: &mut &str) -> SyntaxResult<bool> {
    opt(keyword("not"))
        .map(|word| word.is_some())
        .parse_next(input)
}

fn null_test(input: &mut &str) -> SyntaxResult<(bool, OperatorSyntax)> {
    let is_negated = delimited(keyword("is"), negation, keyword("null")).parse_next(input)?;
    Ok((is_negated, (QueryOperator::IsNull, Vec::new())))
}

fn symbolic_comparison(input: &mut &str) -> SyntaxResult<(bool, OperatorSyntax)> {
    let (is_negated, operator) = alt((
        alt((symbol("!="), symbol("<>"))).value((true, QueryOperator::Equal)),
        symbol("=").value((false, QueryOperator::Equal)),
        symbol("<=").value((false, QueryOperator::LessOrEqual)),
        symbol(">=").value((false, QueryOperator::GreaterOrEqual)),
        symbol("<").value((false, QueryOperator::Less)),
        symbol(">").value((false, QueryOperator::Greater)),
    ))
    .parse_next(input)?;
    let value = cut_err(operand).parse_next(input)?;
    Ok((is_negated, (operator, vec![value])))
}

fn named_comparison(input: &mut &str) -> SyntaxResult<OperatorSyntax> {
    let list = delimited(
        symbol("("),
        separated(1.., operand, symbol(",")),
        symbol(")"),
    );
    let bounds = (operand, keyword("and"), operand);
    alt((
        preceded(keyword("in"), list).map(|values| (QueryOperator::In, values)),
        preceded(keyword("between"), bounds)
            .map(|(low, (), high)| (QueryOperator::Between, vec![low, high])),
        preceded(keyword("starts_with"), operand)
            .map(|prefix| (QueryOperator::StartsWith, vec![prefix])),
        preceded(keyword("like"), operand).map(|pattern| (QueryOperator::Like, vec![pattern])),
    ))
    .parse_next(input)
}

fn operand(input: &mut &str) -> SyntaxResult<QueryLiteral> {
    let value = alt((
        alt((quoted('\''), quoted('"'))).map(QueryLiteral::String),
        number,
        keyword("true").value(QueryLiteral::Boolean(true)),
        keyword("false").value(QueryLiteral::Boolean(false)),
        name.map(QueryLiteral::Name),
    ));
    preceded(multispace0, value).parse_next(input)
}

fn number(input: &mut &str) -> SyntaxResult<QueryLiteral> {
    let sign = || opt(one_of(['+', '-']));
    let text = (
        sign(),
        digit1,
        opt(('.', digit0)),
        opt((one_of(['e', 'E']), sign(), digit1)),
    )
        .take();
    let convert = |text: &str| {
        text.parse()
            .map(QueryLiteral::Integer)
            .or_else(|_| text.parse().map(QueryLiteral::Float))
            .ok()
    };
    text.verify_map(convert).parse_next(input)
}

/// Parses a string. A quote inside it is doubled or follows a backslash.
fn quoted<'t>(quote: char) -> impl FnMut(&mut &'t str) -> SyntaxResult<String> {
    move |input: &mut &'t str| {
        let escaped = preceded('\\', any).map(|c| match c {
            'n' => '\n',
            'r' => '\r',
            't' => '\t',
            other => other,
        });
        let character = alt((escaped, (quote, quote).value(quote), none_of([quote, '\\'])));
        delimited(quote, repeat(0.., character), quote).parse_next(input)
    }
}

fn name(input: &mut &str) -> SyntaxResult<String> {
    let plain = (
        one_of(|c: char| c.is_alphabetic() || c == '_'),
        take_while(0.., is_name_char),
    )
        .take();
    let in_backticks = delimited('`', take_till(1.., '`'), '`');
    preceded(multispace0, alt((plain, in_backticks)))
        .map(str::to_owned)
        .parse_next(input)
}

fn is_name_char(c: char) -> bool {
    c.is_alphanumeric() || matches!(c, '_' | '.')
}

/// Parses a whole word in upper or lower case.
fn keyword<'t>(word: &'static str) -> impl FnMut(&mut &'t str) -> SyntaxResult<()> {
    move |input: &mut &'t str| {
        (
            multispace0,
            literal(Caseless(word)),
            not(one_of(is_name_char)),
        )
            .void()
            .parse_next(input)
    }
}

fn symbol<'t>(text: &'static str) -> impl FnMut(&mut &'t str) -> SyntaxResult<()> {
    move |input: &mut &'t str| (multispace0, literal(text)).void().parse_next(input)
}
