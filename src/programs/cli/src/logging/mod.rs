//! The log on standard error, as text or as JSON. Text is coloured on a terminal.

pub mod background_writer;
pub mod recent_log;
pub mod traces;

use std::io::IsTerminal;

use clap::ValueEnum;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::writer::BoxMakeWriter;
use tracing_subscriber::prelude::*;

use crate::logging::recent_log::RecentLog;
use crate::logging::traces::TraceExporter;

/// The format of the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum LogFormat {
    /// One line per event.
    Text,
    /// One JSON object per event.
    Json,
}

/// Starts logging. `KVORUM_LOG` sets the levels, as in `info` or `kvorum=debug,openraft=warn`.
pub fn init(format: LogFormat, traces: Option<&TraceExporter>, is_node: bool) {
    let filter = EnvFilter::try_from_env("KVORUM_LOG")
        .unwrap_or_else(|_| EnvFilter::new("kvorum=info,openraft=error,warn"));
    // At lower levels, this library logs the values of rows.
    let filter = filter.add_directive("tokio_postgres=warn".parse().expect("a valid directive"));
    // Without a thread for the log, the node can't start either, and reports that.
    let writer = if is_node && background_writer::start().is_ok() {
        BoxMakeWriter::new(|| background_writer::BackgroundWriter)
    } else {
        BoxMakeWriter::new(std::io::stderr)
    };
    let log = tracing_subscriber::fmt::layer()
        .with_writer(writer)
        .with_ansi(std::io::stderr().is_terminal());
    let log = match format {
        LogFormat::Text => log.boxed(),
        LogFormat::Json => log.json().flatten_event(true).boxed(),
    };
    let log = log.and_then(RecentLog);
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
