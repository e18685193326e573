//! `kvorum query`: query a secondary index.

use serde_json::json;

use super::show::{dead_letter_json, dead_letters_text};
use crate::reads::ReadArgs;
use crate::tuning::QUERY_PAGE_LIMIT;
use kvorum_client::{Freshness, IndexQuery, JsonValue, QueryItem, QueryPage};
use kvorum_command::context::CliContext;
use kvorum_command::exit::{CliError, Exit};
use kvorum_command::objects::{self, ObjectExt, fields};
use kvorum_command::output::{self, BufferedOutput, OutputFormat, Text};
use kvorum_types::{Error, ReadAt, Timestamp};

const EXAMPLES: &str = "\
Examples:
  kvorum query by_team --where 'team = \"blue\" and name prefix \"A\"' --order 'name' --limit 10
  kvorum query items --search 'red \"desk lamp\" dim*'         a word, a phrase and a prefix in a text index
  kvorum query items --search 'lamp -red' --weights name=10 --highlight 20
  kvorum query by_tag --where '(tags = \"rust\" or tags = \"go\") and not tags = \"draft\"'
  kvorum query per_team                                      all groups with their counts
  kvorum query spent --group-by '' --aggregates sum          the sum over all rows
  kvorum query by_mail --duplicates                          values that occur in several rows
  kvorum query by_team --where 'team = \"blue\"' --stale       don't wait for the latest writes
  kvorum query by_team --where 'team = \"blue\"' --rows        also return the rows
  kvorum query by_team --where 'team = \"blue\"' --explain     also show how the query is executed

The comparison operators are =, !=, <, <=, >, >=, `prefix` and `in (...)`. Combine conditions with `and`, \
`or`, `not` and parentheses. Values are written as in JSON. A condition on a list holds if one element meets it.

Each line of output is a row's key with its indexed fields, or a group. With --output json, each line is an \
object. The last object contains the timestamp of the results (watermark) and, if there are more results, \
the token of the next page (page_token). For a search, it also has the number of results (total_hits).

Numbers keep all of their digits, in conditions and in results. A number never matches a string, such as \"12\". \
If a query without results compares the two, it says so on standard error.

A query fails if the index has halted, or if a row that can't be indexed could change its results. The error \
names the row. With --allow-incomplete, exit code 1 means that the index has halted, so the results are out of date.";

#[derive(clap::Args, Debug)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// The index's name.
    name: String,
    /// The words that results must contain, for an index of the kind text. A prefix ends with *, a phrase is in
    /// double quotes, and -word excludes a word. The best results come first.
    #[arg(long, value_name = "TEXT", allow_hyphen_values = true)]
    search: Option<String>,
    /// How much a match in each field counts, such as `name=10, about=0.5`. The default weight is 1.
    #[arg(long, value_name = "WEIGHTS", requires = "search")]
    weights: Option<String>,
    /// Also return an excerpt of each matching field as HTML, with at most this number of words.
    #[arg(long, value_name = "WORDS", requires = "search")]
    highlight: Option<u32>,
    /// The conditions that results must meet.
    #[arg(long = "where", value_name = "CONDITIONS", default_value = "")]
    filter: String,
    /// The order of the results, such as `score desc, name`. Must be the order of the index or its exact
    /// reverse.
    #[arg(long, value_name = "FIELDS", default_value = "")]
    order: String,
    /// Group by these fields: the first field of the index, the first two, and so on. '' groups all rows
    /// together.
    #[arg(long, value_name = "FIELDS")]
    group_by: Option<String>,
    /// The aggregates to return: `count`, `sum`, `min` or `max`, depending on the kind of the index. Separate
    /// several with commas.
    #[arg(long, value_name = "NAMES", default_value = "")]
    aggregates: String,
    /// Return only values that occur in more than one row. Requires an index of the kind value. Rows with a
    /// null field don't count as duplicates.
    #[arg(long)]
    duplicates: bool,
    /// The maximum number of results.
    #[arg(long, value_name = "COUNT", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..))]
    limit: u32,
    /// Continue after an earlier page of results.
    #[arg(long, value_name = "TOKEN")]
    page_token: Option<String>,
    /// Return only the rows after the position that an earlier query in commit order has printed. It never expires.
    #[arg(long, value_name = "POSITION")]
    after: Option<String>,
    /// Wait until the index includes all writes up to this timestamp. By default, the query waits for all acknowledged
    /// writes. Fails after --deadline.
    #[arg(long, value_name = "TIMESTAMP")]
    at_least: Option<Timestamp>,
    /// Don't wait for the index, so that the latest writes can be missing. `--level bounded` implies this.
    #[arg(long, conflicts_with = "at_least")]
    stale: bool,
    /// Return results even if rows that can't be indexed could change them, or if the index has halted.
    #[arg(long)]
    allow_incomplete: bool,
    /// Also return the value of each row, as of the timestamp of the results.
    #[arg(long)]
    rows: bool,
    /// Also show how the query is executed, and the timestamp of the results.
    #[arg(long)]
    explain: bool,
    #[command(flatten)]
    reads: ReadArgs,
}

/// The parts of a result, in the order in which they are printed.
const PARTS: [&str; 9] = [
    "score",
    "fields",
    "measure",
    "covering",
    "highlights",
    "count",
    "sum",
    "min",
    "max",
];

pub async fn run(context: &CliContext, args: Args) -> Result<Exit, CliError> {
    let client = args.reads.client(context).await?;
    let max_staleness_ms = match args.reads.read_at(None)? {
        ReadAt::Bounded { max_staleness_ms } => {
            Some(u32::try_from(max_staleness_ms).unwrap_or(u32::MAX))
        }
        ReadAt::Latest | ReadAt::Snapshot(_) => None,
    };
    let page_token = decode_option("--page-token", args.page_token.as_deref())?;
    let after = decode_option("--after", args.after.as_deref())?;

    let request = kvorum_protocol::v1::IndexQuery {
        search: args.search.clone().unwrap_or_default(),
        filter: args.filter.clone(),
        weights: args.weights.clone().unwrap_or_default(),
        highlight_words: args.highlight.unwrap_or_default(),
        order: args.order.clone(),
        group_by: args.group_by.clone(),
        aggregates: args.aggregates.clone(),
        duplicates: args.duplicates,
        with_rows: args.rows,
        allow_incomplete: args.allow_incomplete,
        explain: args.explain,
        page_token: page_token.into(),
        after: after.into(),
        max_staleness_ms,
        ..Default::default()
    };
    let query = client
        .query(&args.name)
        .with_message(request.clone())
        .at_least(args.at_least.unwrap_or_default());

    // --at-least replaces the wait for the latest writes.
    let freshness = if args.stale || args.at_least.is_some() {
        Freshness::Stale
    } else {
        Freshness::Latest
    };
    print_pages(context, &args, &request, query.freshness(freshness)).await
}

async fn print_pages(
    context: &CliContext,
    args: &Args,
    request: &kvorum_protocol::v1::IndexQuery,
    mut query: IndexQuery,
) -> Result<Exit, CliError> {
    let mut out = output::stdout();
    let mut position = None;
    let mut remaining = args.limit;
    loop {
        let mut page = query
            .clone()
            .limit(remaining.min(QUERY_PAGE_LIMIT))
            .page()
            .await?;

        // All pages have the same plan, so show it only before the first.
        let is_before_first_result = remaining == args.limit;
        if args.explain && is_before_first_result {
            for line in &page.explain {
                match context.output {
                    OutputFormat::Text => output::note(line),
                    OutputFormat::Json => out.print(json!({ "explain": line }))?,
                }
            }
        }
        for item in &page.items {
            print(&mut out, context, item)?;
        }
        out.flush()?;

        remaining = remaining.saturating_sub(u32::try_from(page.items.len()).unwrap_or(u32::MAX));
        if remaining > 0
            && let Some(next) = &page.next
        {
            // The token fixes the timestamp of all further pages, and can't be combined with `at_least`. Zero unsets it.
            query = query.page_token(next.clone()).at_least(Timestamp::ZERO);
            position = page.position.or(position);
            continue;
        }

        page.position = page.position.or(position);
        print_summary(context, args, &page)?;
        if remaining == args.limit && args.page_token.is_none() && args.after.is_none() {
            match super::empty::explain(&query, request).await {
                Ok(None) => {}
                Ok(Some(reason)) => output::note(format!("no results: {reason}")),
                Err(error) => output::note(format!(
                    "no results; can't check the types of the fields: {}",
                    error.message
                )),
            }
        }
        return Ok(if page.halted.is_some() {
            Exit::Negative
        } else {
            Exit::Success
        });
    }
}

fn print(out: &mut BufferedOutput, context: &CliContext, item: &QueryItem) -> Result<(), CliError> {
    match context.output {
        OutputFormat::Text => {
            let mut columns = Vec::new();
            if let Some(key) = &item.key {
                columns.push(output::key(key, context.hex));
            }
            let mut parts: Vec<String> = PARTS
                .iter()
                .flat_map(|name| part_texts(name, item.json.get(*name)))
                .collect();
            // A result without parts has an empty column.
            parts.resize(parts.len().max(1), String::new());
            columns.extend(parts);
            if let Some(value) = &item.value {
                columns.push(output::line_bytes(value, context.hex));
            }
            out.print(Text::columns(columns))?;
        }
        OutputFormat::Json => {
            let row = match &item.key {
                Some(key) => objects::key(key, context.hex),
                None => json!({}),
            };
            let row = row.with_some_bytes("value", &item.value, context.hex);
            out.print(objects::with_exact(row, item.json.clone()))?;
        }
    }
    Ok(())
}

/// Formats a part of a result as `name=value`. If the part is an object, formats each of its fields in this
/// way.
fn part_texts(name: &str, part: Option<&JsonValue>) -> Vec<String> {
    match part {
        None => Vec::new(),
        Some(JsonValue::Object(fields)) => fields
            .iter()
            .map(|(name, value)| format!("{name}={value}"))
            .collect(),
        Some(value) => vec![format!("{name}={value}")],
    }
}

fn decode_option(name: &str, text: Option<&str>) -> Result<Vec<u8>, Error> {
    hex::decode(text.unwrap_or_default())
        .map_err(|error| Error::invalid(format!("invalid {name}: it is not hexadecimal: {error}")))
}

/// Prints warnings, the watermark and the token of the next page.
fn print_summary(context: &CliContext, args: &Args, page: &QueryPage) -> Result<(), CliError> {
    let name = &args.name;
    let next = page.next.as_ref().map(hex::encode);
    let position = page.position.as_ref().map(hex::encode);
    let first = page
        .first_dead_letter
        .clone()
        .map(|row| kvorum_protocol::v1::DeadLetter {
            key: row.key,
            commit_ts: row.commit_ts.0,
            reason: row.reason,
        });
    match context.output {
        OutputFormat::Text => {
            if let Some(halted) = &page.halted {
                output::note(format!(
                    "warning: results as of {}: index {name}: {halted}",
                    page.watermark
                ));
            }
            if args.allow_incomplete && page.dead_letters > 0 {
                output::note(format!(
                    "warning: {}",
                    dead_letters_text(name, page.dead_letters, first.as_ref())
                ));
            }
            if args.explain {
                output::note(format!(
                    "index version {}, watermark {}, read at {}",
                    page.version, page.watermark, page.read_ts
                ));
            }
            if let Some(total_hits) = page.total_hits {
                output::note(format!("hits: {total_hits}"));
            }
            if let Some(next) = next {
                output::note(format!("more results: --page-token {next}"));
            }
            if let Some(position) = position {
                output::note(format!("later rows: --after {position}"));
            }
        }
        OutputFormat::Json => {
            let first = first
                .as_ref()
                .map(|letter| dead_letter_json(letter, context.hex));
            let end =
                fields!(page => watermark, read_ts, version, halted, dead_letters, total_hits);
            output::print_line(
                end.with("first_dead_letter", first)
                    .with("page_token", next)
                    .with("position", position),
            )?;
        }
    }
    Ok(())
}
