//! Stops the clocks of a process, or changes their speed. libfaketime can't do this for the monotonic clock without
//! breaking the timeouts of Rust's standard library.
//!
//! The process preloads `clock_lag.c`, which computes the lag of its clocks from the periods in a shared file.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use rustix::time::{ClockId, clock_gettime};

use super::tools::{HarnessError, IoContext, Result, run};

/// The layout of `struct lags` in `clock_lag.c`.
const WALL_CORRECTION: u64 = 0;
const COUNT: u64 = 8;
const PERIODS: u64 = 16;
const PERIOD_BYTES: u64 = 24;
const MAX_PERIODS: usize = 65_536;

/// A new speed takes effect after this time. If it began before it is in the file, the clocks could go back.
const NOTICE_NS: i64 = 50_000_000;

struct Period {
    begin_ns: i64,
    first_lag_ns: i64,
    speed_percent: i64,
}

impl Period {
    fn lag_ns_at(&self, time_ns: i64) -> i64 {
        self.first_lag_ns + (time_ns - self.begin_ns) * (100 - self.speed_percent) / 100
    }
}

fn monotonic_ns() -> i64 {
    let time = clock_gettime(ClockId::Monotonic);
    time.tv_sec * 1_000_000_000 + time.tv_nsec
}

pub struct ClockLag {
    /// The value for `LD_PRELOAD`.
    pub library: PathBuf,
    /// The value for `CLOCK_LAG_FILE`.
    pub path: PathBuf,
    file: File,
    periods: Mutex<Vec<Period>>,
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
                &[
                    "-shared",
                    "-fPIC",
                    "-o",
                    &library.to_string_lossy(),
                    &source.to_string_lossy(),
                    "-ldl",
                ],
            )?;
        }

        let path = directory.join(format!("{number}.lag"));
        let file = File::create(&path).context(|| format!("create {}", path.display()))?;
        file.set_len(PERIODS + PERIOD_BYTES * MAX_PERIODS as u64)
            .context(|| format!("extend {}", path.display()))?;
        Ok(Self {
            library,
            path,
            file,
            periods: Mutex::default(),
        })
    }

    /// Sets the speed of all clocks. The true speed is 100.
    pub fn set_speed(&self, percent: u32) -> Result<()> {
        let mut periods = self.periods.lock();
        if periods.len() == MAX_PERIODS {
            return Err(HarnessError::Other(format!(
                "the speed of a clock can change only {MAX_PERIODS} times"
            )));
        }
        let begin_ns = monotonic_ns() + NOTICE_NS;
        let first_lag_ns = periods.last().map_or(0, |last| last.lag_ns_at(begin_ns));
        let speed_percent = percent.into();
        self.write(
            PERIODS + PERIOD_BYTES * periods.len() as u64,
            &[begin_ns, first_lag_ns, speed_percent],
        )?;
        periods.push(Period {
            begin_ns,
            first_lag_ns,
            speed_percent,
        });
        self.write(COUNT, &[periods.len() as i64])
    }

    /// Sets the wall clock to the true time, as a time server does.
    pub fn correct_wall_clock(&self) -> Result<()> {
        let lag_ns = self
            .periods
            .lock()
            .last()
            .map_or(0, |last| last.lag_ns_at(monotonic_ns()));
        self.shift_wall_clock(lag_ns)
    }

    pub fn shift_wall_clock(&self, offset_ns: i64) -> Result<()> {
        self.write(WALL_CORRECTION, &[offset_ns])
    }

    fn write(&self, position: u64, numbers: &[i64]) -> Result<()> {
        let bytes: Vec<u8> = numbers
            .iter()
            .flat_map(|number| number.to_ne_bytes())
            .collect();
        self.file
            .write_all_at(&bytes, position)
            .context(|| format!("write {}", self.path.display()))
    }
}
