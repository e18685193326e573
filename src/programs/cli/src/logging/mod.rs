//! The log on standard error, as text or as JSON. Text is coloured on a terminal.

#![allow(clippy::disallowed_methods, reason = "`Escaped` formats all events")]

pub mod background_writer;
pub mod escaping;
pub mod recent_log;
pub mod traces;

use std::io::IsTerminal;

use tracing_subscriber::filter::LevelFilter;
use tracing_subscriber::fmt::format::DefaultFields;
use tracing_subscriber::fmt::writer::BoxMakeWriter;
use tracing_subscriber::prelude::*;
use tracing_subscriber::{EnvFilter, Layer, Registry};

use crate::logging::escaping::Escaped;
use crate::logging::recent_log::RecentLog;
use crate::logging::traces::TraceExporter;
use kvorum_command::context::LogFormat;

/// Starts logging. `KVORUM_LOG` sets the levels, as in `info` or `kvorum=debug,openraft=warn`.
pub fn init(format: LogFormat, traces: Option<&TraceExporter>, is_node: bool) {
    let chosen = kvorum_command::settings::variable("KVORUM_LOG").and_then(|levels| {
        let warn = |error: &_| {
            kvorum_command::output::note(format!("warning: KVORUM_LOG is ignored: {error}"))
        };
        parse_levels(&levels).inspect_err(warn).ok()
    });
    let filter = chosen.unwrap_or_else(|| EnvFilter::new("kvorum=info,openraft=error,warn"));
    // At lower levels, this library logs the values of rows.
    let filter = filter.add_directive("tokio_postgres=warn".parse().expect("a valid directive"));
    // Without a thread for the log, the node can't start either, and reports that.
    let writer = if is_node && background_writer::start().is_ok() {
        BoxMakeWriter::new(|| background_writer::BackgroundWriter)
    } else {
        BoxMakeWriter::new(std::io::stderr)
    };
    let log = log_layer(format, writer, std::io::stderr().is_terminal()).and_then(RecentLog);
    // `try_init` fails only if the process already has a logger. That logger remains in use.
    let _ = match traces {
        None => tracing_subscriber::registry()
            .with(log)
            .with(filter)
            .try_init(),
        Some(traces) => tracing_subscriber::registry()
            .with(log.with_filter(filter))
            .with(traces.layer())
            .try_init(),
    };
}

fn parse_levels(levels: &str) -> Result<EnvFilter, String> {
    // The library would read a misspelt level as the name of a module, and log nothing else.
    let is_valid = |part: &&str| part.contains('=') || part.parse::<LevelFilter>().is_ok();
    if let Some(part) = levels.split(',').find(|part| !is_valid(part)) {
        return Err(format!(
            "unknown level {part:?}; expected error, warn, info, debug, trace or MODULE=LEVEL"
        ));
    }
    EnvFilter::try_new(levels).map_err(|error| error.to_string())
}

fn log_layer(
    format: LogFormat,
    writer: BoxMakeWriter,
    has_colours: bool,
) -> Box<dyn Layer<Registry> + Send + Sync> {
    let log = tracing_subscriber::fmt::layer()
        .with_writer(writer)
        .with_ansi(has_colours);
    match format {
        LogFormat::Text => log.fmt_fields(Escaped(DefaultFields::new())).boxed(),
        LogFormat::Json => log
            .json()
            .flatten_event(true)
            .map_event_format(Escaped)
            .boxed(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "a\x1b\x7f\u{9b}\u{2028}\u{202e}\r\nb";

    /// Logs the text in a span, a field and a message.
    fn log(format: LogFormat) -> String {
        let file = tempfile::NamedTempFile::new().expect("a file");
        let writer = BoxMakeWriter::new(file.reopen().expect("opened"));
        let subscriber = tracing_subscriber::registry().with(log_layer(format, writer, false));
        tracing::subscriber::with_default(subscriber, || {
            tracing::warn_span!("request", key = %TEXT)
                .in_scope(|| tracing::warn!(error = %TEXT, "{TEXT}"));
        });
        let log = std::fs::read_to_string(file.path()).expect("read");
        let line = log.strip_suffix('\n').expect("a whole line");
        assert!(
            line.bytes().all(|byte| matches!(byte, b' '..=b'~')),
            "{line:?}"
        );
        log
    }

    #[test]
    fn a_misspelt_level_does_not_turn_the_log_off() {
        for levels in ["INFO", "kvorum=debug,warn", "info,"] {
            assert!(parse_levels(levels).is_ok(), "{levels}");
        }
        for levels in ["verbose", "kvorum=debug,inf", "kvorum=verbose"] {
            assert!(parse_levels(levels).is_err(), "{levels}");
        }
    }

    #[test]
    fn both_formats_escape_spans_fields_and_messages() {
        assert_eq!(
            log(LogFormat::Text).matches(r"\u2028\u202e\r\nb").count(),
            3
        );
        let event: serde_json::Value = serde_json::from_str(&log(LogFormat::Json)).expect("JSON");
        assert_eq!(
            [&event["span"]["key"], &event["error"], &event["message"]],
            [TEXT; 3]
        );
    }
}
