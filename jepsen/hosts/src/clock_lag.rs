//! Hides a pause from a process, as a hypervisor does. libfaketime can't do this for the monotonic clock without
//! breaking the timeouts of Rust's standard library.
//!
//! The process preloads `clock_lag.c`, which subtracts the two numbers in a shared file from its clocks.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::tools::{IoContext, Result, run};

/// The positions of the two lags in the file.
const MONOTONIC: u64 = 0;
const WALL: u64 = 8;

pub struct ClockLag {
    /// The value for `LD_PRELOAD`.
    pub library: PathBuf,
    /// The value for `CLOCK_LAG_FILE`.
    pub path: PathBuf,
    file: File,
}

impl ClockLag {
    /// Creates the file of a node in `directory`. The first call also compiles the library there.
    pub fn new(directory: &Path, number: usize) -> Result<Self> {
        let library = directory.join("clock_lag.so");
        if !library.exists() {
            let source = library.with_extension("c");
            fs::write(&source, include_str!("clock_lag.c"))
                .context(|| format!("write {}", source.display()))?;
            run(
                "cc",
                &["-shared", "-fPIC", "-o", &library.to_string_lossy(), &source.to_string_lossy(), "-ldl"],
            )?;
        }

        let path = directory.join(format!("{number}.lag"));
        fs::write(&path, [0; 16]).context(|| format!("write {}", path.display()))?;
        let file = File::options()
            .read(true)
            .write(true)
            .open(&path)
            .context(|| format!("open {}", path.display()))?;
        Ok(Self { library, path, file })
    }

    /// Sets all clocks back. The process must be stopped, and must have been stopped for at least `pause`.
    pub fn hide(&self, pause: Duration) -> Result<()> {
        for position in [MONOTONIC, WALL] {
            let mut lag = [0; 8];
            self.file
                .read_exact_at(&mut lag, position)
                .context(|| format!("read {}", self.path.display()))?;
            self.write(position, i64::from_ne_bytes(lag) + pause.as_nanos() as i64)?;
        }
        Ok(())
    }

    /// Lets the wall clock catch up, as a time server does.
    pub fn correct_wall_clock(&self) -> Result<()> {
        self.write(WALL, 0)
    }

    fn write(&self, position: u64, lag_ns: i64) -> Result<()> {
        self.file
            .write_all_at(&lag_ns.to_ne_bytes(), position)
            .context(|| format!("write {}", self.path.display()))
    }
}
