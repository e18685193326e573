//! Progress bars on standard error.

use std::io::IsTerminal;

use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};

/// Returns a progress bar up to `total`, or a counter if the total is unknown. Hidden unless standard error
/// is a terminal.
pub fn bar(total: Option<u64>, unit: Unit) -> ProgressBar {
    if !std::io::stderr().is_terminal() {
        return ProgressBar::hidden();
    }
    let (bar, template) = match (total, unit) {
        (Some(total), Unit::Bytes) => {
            (ProgressBar::new(total), "{bar:40} {percent}%  {msg}  {bytes_per_sec}  {eta} left")
        }
        (Some(total), Unit::Keys) => {
            (ProgressBar::new(total), "{bar:40} {percent}%  {human_pos} of {human_len} keys  {eta} left")
        }
        (None, Unit::Bytes) => (ProgressBar::new_spinner(), "{spinner} {msg}  {bytes}  {bytes_per_sec}"),
        (None, Unit::Keys) => (ProgressBar::new_spinner(), "{spinner} {human_pos} keys"),
        (Some(total), Unit::Shards) => (ProgressBar::new(total), "{bar:40} {pos} of {len} shards  {msg}"),
        (total, Unit::Items) => {
            (ProgressBar::new(total.unwrap_or(0)), "{bar:40} {human_pos} of {human_len}  {msg}")
        }
        (None, Unit::Shards) => (ProgressBar::new_spinner(), "{spinner} {pos} shards left  {msg}"),
    };
    let style = ProgressStyle::with_template(template).unwrap_or_else(|_| bar.style());
    bar.with_style(style).with_finish(ProgressFinish::AndClear)
}

/// Returns a spinner with a message, for work of unknown size. Hidden unless standard error is a terminal, and
/// cleared when it is dropped.
pub fn spinner(message: String) -> ProgressBar {
    ProgressBar::new_spinner().with_message(message).with_finish(ProgressFinish::AndClear)
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Unit {
    /// Bytes. The bar also shows the text that [`ProgressBar::set_message`] sets.
    Bytes,
    Keys,
    /// Shards. The bar also shows the text that [`ProgressBar::set_message`] sets.
    Shards,
    /// The things that the text of [`ProgressBar::set_message`] names.
    #[cfg_attr(not(feature = "temporal"), allow(dead_code))]
    Items,
}
