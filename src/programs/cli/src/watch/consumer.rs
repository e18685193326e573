//! `kvorum consumer`: list and manage the named consumers of the changelog.

use std::fmt;
use std::str::FromStr;

use clap::Subcommand;
use serde_json::{Value, json};

use kvorum_client::{Client, Cursor};
use kvorum_command::context::CliContext;
use kvorum_command::exit::{CliError, Exit};
use kvorum_command::objects::{ObjectExt, fields};
use kvorum_command::output::{self, OutputFormat, Text, cells, or_dash, print_line};
use kvorum_routing::calls::changes::LaggingConsumer;
use kvorum_types::{Error, Result};

const EXAMPLES: &str = "\
Examples:
  kvorum consumer list
  kvorum consumer ack billing \"$ack\"     acknowledge an event from `watch --ack manual`
  kvorum consumer drop billing

Consumers are created by `kvorum watch --consumer NAME`, by `kvorum sink run`, and by programs that use the client library. The \
state TRUNCATED means that the consumer fell behind by more than the changelog retention, and has missed \
changes. Restart it with a scan: `kvorum watch --consumer NAME --restart --since scan`.";

#[derive(Subcommand, Debug)]
#[command(after_help = EXAMPLES)]
pub enum Command {
    /// List the consumers and sinks, with their lag and errors.
    List,
    /// Acknowledge an event and all events before it. The consumer does not receive them again.
    Ack {
        /// The consumer's name.
        name: String,
        /// The event's token: the first column in the output of `kvorum watch --ack manual`, or the field
        /// `ack` in its JSON output.
        #[arg(value_name = "ACK")]
        token: AckToken,
    },
    /// Delete a consumer and its position.
    Drop {
        /// The consumer's name.
        name: String,
    },
}

pub async fn run(context: &CliContext, command: Command) -> Result<Exit, CliError> {
    let client = context.client().await?;
    match command {
        Command::List => {
            let consumers = client.connection().consumers().await?;
            let json = json!({ "consumers": consumers.iter().map(as_json).collect::<Vec<_>>() });
            context.finish(table(&consumers), json)
        }
        Command::Ack { name, token } => {
            acknowledge(&client, &name, &token).await?;
            // Don't print a text message, because scripts may run this command for every event.
            if context.output == OutputFormat::Json {
                print_line(json!({ "acknowledged": true }))?;
            }
            Ok(Exit::Success)
        }
        Command::Drop { name } => context.finish_drop(
            &format!("consumer {name}"),
            client.consumers().delete(&name).await?,
        ),
    }
}

/// A token that acknowledges an event of a consumer, printed as `EPOCH-CURSOR` or `CURSOR`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AckToken {
    /// The [epoch](kvorum_client::Consumer::epoch) in which the event was delivered. The token is rejected if
    /// the consumer has been opened again since. A token without an epoch is valid in every epoch.
    pub epoch: Option<u64>,
    pub cursor: Cursor,
}

impl fmt::Display for AckToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.epoch {
            Some(epoch) => write!(f, "{epoch}-{}", self.cursor),
            None => self.cursor.fmt(f),
        }
    }
}

impl FromStr for AckToken {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let Some((epoch, cursor)) = text.split_once('-') else {
            return Ok(Self {
                epoch: None,
                cursor: text.parse()?,
            });
        };
        let epoch = u64::from_str(epoch).map(Some).map_err(|error| {
            Error::invalid(format!(
                "the token does not begin with a number ({error}): give the first column of a line of \
                 `kvorum watch --ack manual`"
            ))
        })?;
        Ok(Self {
            epoch,
            cursor: cursor.parse()?,
        })
    }
}

async fn acknowledge(client: &Client, name: &str, token: &AckToken) -> Result<()> {
    let missing = || {
        Error::invalid(format!(
            "consumer {name} does not exist: see `kvorum consumer list`"
        ))
    };
    let epoch = match token.epoch {
        Some(epoch) => epoch,
        None => {
            let consumer = client.connection().find_consumer(name).await?;
            consumer.ok_or_else(missing)?.epoch
        }
    };
    client
        .consumers()
        .acknowledge(name, epoch, &token.cursor)
        .await
}

fn table(consumers: &[LaggingConsumer]) -> Text {
    let mut table = output::table(&[
        "CONSUMER",
        "EPOCH",
        "ACKED TS",
        "LAG",
        "LAG CHANGES",
        "STATE",
    ]);
    for consumer in consumers {
        let record = &consumer.record;
        let lag = or_dash(
            consumer
                .lag_ms
                .map(|ms| format!("{:.1} s", ms as f64 / 1000.0)),
        );
        let done_ts = or_dash((record.done_ts != 0).then_some(record.done_ts));
        let state = if consumer.truncated {
            "TRUNCATED"
        } else {
            record.sink.as_ref().map_or("ok", |sink| &sink.state)
        };
        table.add_row(cells![
            record.name,
            record.epoch,
            done_ts,
            lag,
            or_dash(consumer.lag_entries),
            state
        ]);
    }
    let mut text = Text::from(table);
    for lines in consumers.iter().filter_map(sink_lines) {
        text.paragraph(lines);
    }
    text
}

fn sink_lines(consumer: &LaggingConsumer) -> Option<Text> {
    let sink = consumer.record.sink.as_ref()?;
    Some(Text::from_iter([
        format!("sink {}", consumer.record.name),
        format!("  target:        {}", sink.target),
        format!("  snapshot rows: {}", sink.snapshot_rows),
        format!("  dead letters:  {}", sink.dead_letters),
        format!("  last error:    {}", output::dash(&sink.error)),
    ]))
}

fn as_json(consumer: &LaggingConsumer) -> Value {
    let sink =
        consumer.record.sink.as_ref().map(
            |sink| fields!(sink => target, state, error, error_kind, snapshot_rows, dead_letters),
        );
    fields!(consumer.record => name, epoch, done_ts, created_ts, acknowledged_ts)
        .and(fields!(consumer => lag_ms, lag_entries, truncated))
        .with("cursor", hex::encode(&consumer.record.cursor))
        .with_some("sink", sink)
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_client::CursorState;
    use kvorum_types::{ClusterId, Timestamp};

    #[test]
    fn tokens_round_trip_through_text() {
        let cursor = Cursor::new(
            ClusterId(7),
            &[],
            CursorState::Streaming {
                after: Timestamp(5),
            },
        );
        for epoch in [None, Some(0), Some(u64::MAX)] {
            let token = AckToken {
                epoch,
                cursor: cursor.clone(),
            };
            assert_eq!(token.to_string().parse(), Ok(token));
        }
        for invalid in [
            String::new(),
            "-".to_owned(),
            format!("-{cursor}"),
            format!("x-{cursor}"),
            "1-2".to_owned(),
        ] {
            assert!(invalid.parse::<AckToken>().is_err(), "{invalid:?}");
        }
    }
}
