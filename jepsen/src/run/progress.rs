//! The progress display: a progress bar on a terminal, otherwise one line per phase.

use std::io::IsTerminal;
use std::time::{Duration, Instant};

use anstream::eprintln;
use indicatif::{ProgressBar, ProgressStyle};
use parking_lot::Mutex;

/// Shows the progress of a run on standard error.
pub struct RunProgress {
    name: String,
    bar: Option<ProgressBar>,
    load: Mutex<Option<(Instant, u64)>>,
}

impl RunProgress {
    pub fn new(name: &str) -> Self {
        let bar = std::io::stderr().is_terminal().then(|| {
            let bar = ProgressBar::new_spinner().with_style(style("{spinner} {prefix}: {msg}"));
            bar.set_prefix(name.to_owned());
            bar.enable_steady_tick(Duration::from_millis(100));
            bar
        });
        Self {
            name: name.to_owned(),
            bar,
            load: Mutex::new(None),
        }
    }

    /// Returns a display that shows nothing.
    pub fn hidden() -> Self {
        Self {
            name: String::new(),
            bar: Some(ProgressBar::hidden()),
            load: Mutex::new(None),
        }
    }

    pub fn phase(&self, what: &str) {
        *self.load.lock() = None;
        match &self.bar {
            Some(bar) => {
                bar.set_style(style("{spinner} {prefix}: {msg}"));
                bar.set_message(what.to_owned());
            }
            None => eprintln!("{}: {what}", self.name),
        }
    }

    /// Shows that the workload has started, and that it runs for this many seconds.
    pub fn load(&self, seconds: u64) {
        *self.load.lock() = Some((Instant::now(), seconds));
        match &self.bar {
            Some(bar) => {
                bar.set_length(seconds);
                bar.set_style(style("{prefix}: {bar:30} {pos}/{len} s  {msg}"));
            }
            None => eprintln!("{}: running the workload for {seconds} s", self.name),
        }
    }

    pub fn requests(&self, count: usize) {
        if let (Some(bar), Some((began, seconds))) = (&self.bar, *self.load.lock()) {
            bar.set_position(began.elapsed().as_secs().min(seconds));
            bar.set_message(format!("{count} requests"));
        }
    }

    /// Removes the progress bar.
    pub fn done(&self) {
        if let Some(bar) = &self.bar {
            bar.finish_and_clear();
        }
    }
}

fn style(template: &str) -> ProgressStyle {
    ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_bar())
}
