//! Pauses a process repeatedly, so that it runs at about half its speed.

use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use tokio::time::{MissedTickBehavior, interval};

use crate::Result;

/// The duration of each pause. Between two pauses, the process runs for the same time.
pub const PAUSE: Duration = Duration::from_millis(50);

/// A process that is resumed when this value is dropped.
struct Paused(Pid);

impl Paused {
    fn stop(&self) -> Result<()> {
        Ok(kill_process(self.0, Signal::STOP)?)
    }

    fn resume(&self) -> Result<()> {
        Ok(kill_process(self.0, Signal::CONT)?)
    }
}

impl Drop for Paused {
    fn drop(&mut self) {
        // An error means that the process has exited.
        let _ = self.resume();
    }
}

/// Pauses and resumes a process repeatedly, until the future is dropped or the process exits.
///
/// Dropping the future resumes the process. Don't run the future in a separate task: an aborted task drops
/// its future only some time later, and the process can stay paused until then.
pub async fn pause_repeatedly(pid: u32) -> Result<!> {
    let pid = i32::try_from(pid)
        .ok()
        .and_then(Pid::from_raw)
        .ok_or("invalid process id")?;
    let process = Paused(pid);
    let mut half = interval(PAUSE);
    // If a tick is late, delay the following ticks too. Otherwise, the next pause would be too short.
    half.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        half.tick().await;
        process.stop()?;
        half.tick().await;
        process.resume()?;
    }
}

#[cfg(test)]
mod tests {
    use std::process::{Command, Stdio};

    use super::*;

    /// Returns the letter of the process state. `T` means stopped.
    fn state(pid: u32) -> String {
        let stat =
            std::fs::read_to_string(format!("/proc/{pid}/stat")).expect("the process exists");
        stat.rsplit_once(") ").expect("a name in parentheses").1[..1].to_owned()
    }

    #[tokio::test]
    async fn a_process_is_paused_and_always_resumed() {
        let mut child = Command::new("sleep")
            .arg("60")
            .stdin(Stdio::null())
            .spawn()
            .expect("sleep");
        let pid = child.id();
        let mut stopped = 0;
        for _ in 0..20 {
            // Sample the state of the process for 63 ms, and then drop `pause_repeatedly`.
            let samples = async {
                for _ in 0..7 {
                    tokio::time::sleep(Duration::from_millis(9)).await;
                    stopped += usize::from(state(pid) == "T");
                }
            };
            tokio::select! {
                () = samples => {}
                failed = pause_repeatedly(pid) => panic!("{failed:?}"),
            }
            // Dropping the future has sent the signal to resume. It takes effect after a short time.
            tokio::time::sleep(Duration::from_millis(20)).await;
            assert_ne!(state(pid), "T");
        }
        assert!(
            (30..=130).contains(&stopped),
            "paused in {stopped} of 140 samples"
        );
        child.kill().expect("the process is running");
        child.wait().expect("the process exits");
        let failed = tokio::time::timeout(Duration::from_secs(5), pause_repeatedly(pid)).await;
        assert!(
            failed.expect("the future completes").is_err(),
            "the process has exited"
        );
    }
}
