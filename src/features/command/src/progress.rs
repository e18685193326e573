//! Progress bars on standard error.

use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};

use crate::output::Text;

/// Returns a progress bar up to `total`, or a counter if the total is unknown. Hidden unless standard error
/// is a terminal.
pub fn bar(total: Option<u64>, unit: Unit) -> ProgressBar {
    let template = match (total, unit) {
        (Some(_), Unit::Bytes) => "{bar:40} {percent}%  {msg}  {bytes_per_sec}  {eta} left",
        (None, Unit::Bytes) => "{spinner} {msg}  {bytes}  {bytes_per_sec}",
        (Some(_), Unit::Keys) => "{bar:40} {percent}%  {human_pos} of {human_len} keys  {eta} left",
        (None, Unit::Keys) => "{spinner} {human_pos} keys",
        (Some(_), Unit::Shards) => "{bar:40} {pos} of {len} shards  {msg}",
        (None, Unit::Shards) => "{spinner} {pos} shards left  {msg}",
        (Some(_), Unit::Items) => "{bar:40} {human_pos} of {human_len}  {msg}",
        (None, Unit::Items) => "{spinner} {msg} [{elapsed}]",
    };
    let bar = total.map_or_else(ProgressBar::new_spinner, ProgressBar::new);
    let style = ProgressStyle::with_template(template).unwrap_or_else(|_| bar.style());
    bar.with_style(style).with_finish(ProgressFinish::AndClear)
}

/// Returns a spinner with a message, for work of unknown size. Hidden unless standard error is a terminal, and
/// cleared when it is dropped.
pub fn spinner(message: String) -> ProgressBar {
    let spinner = ProgressBar::new_spinner().with_finish(ProgressFinish::AndClear);
    set_message(&spinner, message);
    spinner
}

#[allow(clippy::disallowed_methods, reason = "the message is escaped")]
pub fn set_message(bar: &ProgressBar, message: impl Into<Text>) {
    bar.set_message(message.into().lines().join("\n"));
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Unit {
    /// Bytes. The bar also shows the text that [`set_message`] sets.
    Bytes,
    Keys,
    /// Shards. The bar also shows the text that [`set_message`] sets.
    Shards,
    /// The things that the text of [`set_message`] names.
    Items,
}
