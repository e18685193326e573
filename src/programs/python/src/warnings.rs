//! The warnings of the client library. They are queued until a Python thread takes them, and logs them.

use std::io::{self, Write};
use std::sync::Once;

use crate::tuning::MAX_WARNINGS;
use kvorum_types::escape_controls;
use parking_lot::Mutex;
use pyo3::prelude::*;

static WARNINGS: Mutex<Vec<String>> = Mutex::new(Vec::new());

/// Receives each warning in one write.
struct WarningWriter;

impl Write for WarningWriter {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let mut warnings = WARNINGS.lock();
        if warnings.len() == MAX_WARNINGS {
            warnings.remove(0);
        }
        warnings.push(escape_controls(String::from_utf8_lossy(line).trim()).into_owned());
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Starts to collect warnings. Other native modules have their own copy of `tracing`, and are not affected.
pub fn collect() {
    static STARTED: Once = Once::new();
    STARTED.call_once(|| {
        let plain = tracing_subscriber::fmt()
            .without_time()
            .with_level(false)
            .with_target(false)
            .with_ansi(false);
        plain
            .with_env_filter("kvorum_client=warn,kvorum_routing=warn")
            .with_writer(|| WarningWriter)
            .init();
    });
}

#[pyfunction]
pub fn take_warnings() -> Vec<String> {
    std::mem::take(&mut *WARNINGS.lock())
}
