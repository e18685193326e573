//! Clocks that can be changed for each node. libfaketime shifts the wall clock, and [`ClockLag`] sets the speed of all clocks.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use super::clock_lag::ClockLag;
use super::tools::{HarnessError, IoContext, Result, run};

pub struct FakeClock {
    library: PathBuf,
    file: PathBuf,
    pub lag: ClockLag,
}

impl FakeClock {
    /// Creates a clock that shows the real time. Its offset is stored in a file in `directory`.
    ///
    /// # Errors
    ///
    /// Returns an error if the file cannot be written.
    pub fn new(library: PathBuf, directory: &Path, number: usize) -> Result<Self> {
        let lag = ClockLag::new(directory, number)?;
        let clock = Self {
            library,
            file: directory.join(format!("{number}.clock")),
            lag,
        };
        clock.set(0)?;
        Ok(clock)
    }

    /// Restores the true speed and the true wall time.
    pub fn reset(&self) -> Result<()> {
        self.set(0)?;
        self.lag.set_speed(100)?;
        self.lag.correct_wall_clock()
    }

    /// Returns the environment variables that make a process use this clock.
    pub fn environment(&self) -> Vec<(String, String)> {
        let pairs = [
            (
                "LD_PRELOAD",
                format!("{}:{}", self.lag.library.display(), self.library.display()),
            ),
            (
                "CLOCK_LAG_FILE",
                self.lag.path.to_string_lossy().into_owned(),
            ),
            (
                "FAKETIME_TIMESTAMP_FILE",
                self.file.to_string_lossy().into_owned(),
            ),
            // Makes the library read the offset from the file each time that the program reads the clock.
            ("FAKETIME_NO_CACHE", "1".into()),
            ("FAKETIME_DONT_FAKE_MONOTONIC", "1".into()),
            ("DONT_FAKE_MONOTONIC", "1".into()),
            ("NO_FAKE_STAT", "1".into()),
        ];
        pairs
            .into_iter()
            .map(|(name, value)| (name.to_owned(), value))
            .collect()
    }

    /// Sets the clock's offset from the real time.
    ///
    /// # Errors
    ///
    /// Returns an error if the file cannot be written.
    pub fn set(&self, offset_ms: i64) -> Result<()> {
        // Replace the file atomically, so that no process reads a part of it.
        let next = self.file.with_extension("next");
        fs::write(&next, offset(offset_ms)).context(|| format!("write {}", next.display()))?;
        fs::rename(&next, &self.file).context(|| format!("write {}", self.file.display()))
    }

    /// Removes the shared memory that libfaketime leaves behind when a process is killed.
    pub fn remove_shared_memory(pid: u32) {
        for name in [
            format!("/dev/shm/faketime_shm_{pid}"),
            format!("/dev/shm/sem.faketime_sem_{pid}"),
        ] {
            let _ = fs::remove_file(name);
        }
    }
}

const PROBE_OFFSET_S: i64 = 3600;
/// The maximum difference between the expected time and the time that a program shows in [`probe`], in
/// seconds.
const PROBE_TOLERANCE_S: i64 = 60;

/// Checks that the library changes the clock of a program.
///
/// # Errors
///
/// Returns an error if the program cannot be started or does not show the changed time.
pub fn probe(library: &Path) -> Result<()> {
    let home = std::env::temp_dir().join(format!("kvorum-jepsen-clock-{}", std::process::id()));
    fs::create_dir_all(&home).context(|| format!("make {}", home.display()))?;
    let shown = show(library, &home);
    // Errors are ignored, because they only leave a temporary directory behind.
    let _ = fs::remove_dir_all(&home);
    let now = SystemTime::now()
        .duration_since(SystemTime::UNIX_EPOCH)
        .map_or(0, |since| since.as_secs());
    check_shown_time(&shown?, now as i64)
}

/// Runs `date` with a changed clock. Returns the time that it prints.
fn show(library: &Path, home: &Path) -> Result<String> {
    let clock = FakeClock::new(library.to_owned(), home, 0)?;
    // The result is correct only if both libraries work.
    clock.set(2 * PROBE_OFFSET_S * 1000)?;
    clock
        .lag
        .shift_wall_clock(-PROBE_OFFSET_S * 1_000_000_000)?;
    let settings = clock
        .environment()
        .into_iter()
        .map(|(name, value)| format!("{name}={value}"));
    let command: Vec<String> = settings.chain(["date".into(), "+%s".into()]).collect();
    run(
        "env",
        &command.iter().map(String::as_str).collect::<Vec<_>>(),
    )
}

fn check_shown_time(shown: &str, now_s: i64) -> Result<()> {
    let ahead_s = shown
        .trim()
        .parse::<i64>()
        .ok()
        .map(|shown_s| shown_s - now_s);
    match ahead_s {
        Some(ahead_s) if (ahead_s - PROBE_OFFSET_S).abs() <= PROBE_TOLERANCE_S => Ok(()),
        _ => Err(HarnessError::Other(format!(
            "the clock was set ahead by {PROBE_OFFSET_S} s, but showed {:?} at {now_s}",
            shown.trim()
        ))),
    }
}

/// Formats an offset in the syntax of libfaketime, such as `+1.500s`.
fn offset(offset_ms: i64) -> String {
    let sign = if offset_ms < 0 { '-' } else { '+' };
    let ms = offset_ms.unsigned_abs();
    format!("{sign}{}.{:03}s\n", ms / 1000, ms % 1000)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_library_that_does_not_change_the_clock_is_detected() {
        assert!(check_shown_time("1003601\n", 1_000_000).is_ok());
        for shown in ["1000000", "996400", "soon"] {
            assert!(check_shown_time(shown, 1_000_000).is_err(), "{shown}");
        }
        // The dynamic loader ignores a missing library. The program then shows the real time, so the probe
        // fails.
        assert!(probe(Path::new("/no/such/library.so")).is_err());
    }

    #[test]
    fn offsets_have_a_sign_and_milliseconds() {
        assert_eq!(offset(0), "+0.000s\n");
        assert_eq!(offset(61_007), "+61.007s\n");
        assert_eq!(offset(-250), "-0.250s\n");
    }
}
