//! The log on standard error, as text or as JSON. Text is coloured on a terminal.

use std::io::IsTerminal;

use clap::ValueEnum;
use tracing_subscriber::EnvFilter;

use super::context::GlobalArgs;

/// The format of the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, ValueEnum)]
pub enum LogFormat {
    /// One line per event.
    #[default]
    Text,
    /// One JSON object per event.
    Json,
}

/// Starts logging. `KVORUM_LOG` sets the levels, as in `info` or `kvorum=debug,openraft=warn`.
pub fn init(args: &GlobalArgs) {
    let filter = EnvFilter::try_from_env("KVORUM_LOG")
        .unwrap_or_else(|_| EnvFilter::new("kvorum=info,openraft=error,warn"));
    let builder = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(std::io::stderr)
        .with_ansi(std::io::stderr().is_terminal());
    // `try_init` fails only if the process already has a logger. That logger remains in use.
    let _ = match args.log_format {
        LogFormat::Text => builder.try_init(),
        LogFormat::Json => builder.json().flatten_event(true).try_init(),
    };
}
