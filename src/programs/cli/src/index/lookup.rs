//! `kvorum lookup`: find the row that has a value in a unique index.

use itertools::Itertools;

use kvorum_client::JsonValue;
use kvorum_command::context::CliContext;
use kvorum_command::exit::{CliError, Exit};
use kvorum_command::objects;
use kvorum_command::output::{self, OutputFormat, print_line, row_line};

const EXAMPLES: &str = "\
Examples:
  kvorum lookup by_mail ada@example.com
  kvorum lookup by_room_and_hour blue 14       an index with two fields
  kvorum lookup by_code '\"1234\"'               a string that looks like a number

Prints the key and the value. Like `kvorum get`, a lookup sees all acknowledged writes.

Exit code 1: no row has the value.";

#[derive(clap::Args, Clone, PartialEq, Eq, Debug)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// The name of an index of the kind unique.
    pub name: String,
    /// A value for each field of the index, as JSON. Text that is not JSON counts as a string.
    #[arg(value_name = "VALUE", required = true, allow_negative_numbers = true, value_parser = parse_value)]
    pub values: Vec<JsonValue>,
}

fn parse_value(text: &str) -> Result<JsonValue, !> {
    Ok(text.parse().unwrap_or_else(|_| JsonValue::from(text)))
}

pub async fn run(context: &CliContext, Args { name, values }: Args) -> Result<Exit, CliError> {
    let found = context.client().await?.lookup(&name, &values).await?;
    match (context.output, &found) {
        (OutputFormat::Json, None) => print_line("null")?,
        (OutputFormat::Json, Some(row)) => {
            print_line(objects::row(&row.key, &row.record, false, context.hex))?
        }
        (OutputFormat::Text, None) => output::note(format!(
            "no row has {} in index {name}",
            values.iter().join(", ")
        )),
        (OutputFormat::Text, Some(row)) => {
            print_line(row_line(&row.key, &row.record, false, context.hex))?
        }
    }
    Ok(if found.is_some() {
        Exit::Success
    } else {
        Exit::Negative
    })
}
