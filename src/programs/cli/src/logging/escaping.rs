//! Escapes control characters in the log, so that users' text can't forge an event or control a terminal.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::fmt;

use tracing::{Event, Subscriber};
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::registry::LookupSpan;

use kvorum_command::output::{self, Text};
use kvorum_types::escape_controls;

/// Escapes the output of a formatter of events, or of a formatter of fields. The text format wraps only the latter, which
/// includes the message, and so keeps the colours of the levels.
pub struct Escaped<F>(pub F);

impl<'w, F: for<'any> FormatFields<'any>> FormatFields<'w> for Escaped<F> {
    fn format_fields<R: RecordFields>(&self, mut writer: Writer<'w>, fields: R) -> fmt::Result {
        let mut text = String::new();
        self.0.format_fields(Writer::new(&mut text), fields)?;
        writer.write_str(&escape_controls(&text))
    }
}

impl<S, N, F> FormatEvent<S, N> for Escaped<F>
where
    S: Subscriber + for<'span> LookupSpan<'span>,
    N: for<'any> FormatFields<'any> + 'static,
    F: FormatEvent<S, N>,
{
    fn format_event(
        &self,
        context: &FmtContext<'_, S, N>,
        mut writer: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let mut line = String::new();
        self.0
            .format_event(context, Writer::new(&mut line), event)?;
        writeln!(writer, "{}", escape_controls(line.trim_end_matches('\n')))
    }
}

/// Escapes the messages of panics, which can quote users' text.
pub fn escape_panics() {
    std::panic::set_hook(Box::new(|panic| {
        let thread = std::thread::current();
        let name = thread.name().unwrap_or("<unnamed>");
        let location = output::or_dash(panic.location());
        let mut text = Text::from(format!("thread '{name}' panicked at {location}:"))
            .and(panic.payload_as_str().unwrap_or_default());
        let backtrace = Backtrace::capture();
        if backtrace.status() == BacktraceStatus::Captured {
            text.push(backtrace.to_string().lines().collect::<Text>());
        }
        output::note(text);
    }));
}
