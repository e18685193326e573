//! A node with its process, disk, clock and active faults.

use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::clock::FakeClock;
use super::disk::Disk;
use super::interface::Crash;
use super::process::{CommandLine, HostProcess};
use super::tools::{HarnessError, Result};

/// The delay before a node is restarted after an unexpected exit.
const RESTART_AFTER: Duration = Duration::from_millis(500);

/// How long a process may take to stop after SIGSTOP. The process may have to wait for its disk first.
const SUSPEND_TIMEOUT: Duration = Duration::from_secs(5);

/// If a node exits with an error code within this time after its full disk was freed, the full disk still
/// counts as the cause.
const FULL_DISK_GRACE: Duration = Duration::from_secs(5);

/// The exit code of a Rust program after a panic.
const PANICKED: i32 = 101;

const KILLED: i32 = rustix::process::Signal::KILL.as_raw();
const TERMINATED: i32 = rustix::process::Signal::TERM.as_raw();

pub(super) struct NodeHarness {
    // Must be the first field: it is dropped first, so that the process ends before its disk is unmounted.
    state: Mutex<NodeState>,
    index: usize,
    pub(super) line: Mutex<CommandLine>,
    pub(super) disk: Disk,
    clock: Option<FakeClock>,
}

/// The process of a node, and its active faults. Faults that could not be started are not counted.
#[derive(Default)]
struct NodeState {
    process: Option<HostProcess>,
    /// The number of active faults that keep the node down.
    down: u32,
    /// The number of active faults that suspend the process.
    paused: u32,
    /// The number of active faults that keep the disk full.
    full: u32,
    has_no_power: bool,
    freed_at: Option<Instant>,
    /// Whether the process has received SIGTERM. If it then exits without an error, this is not a crash.
    is_stopping: bool,
    /// The earliest time at which the node is restarted after its process has exited. `None` if no restart is
    /// due.
    start_at: Option<Instant>,
    crashes: Vec<Crash>,
}

impl NodeState {
    /// Returns whether the node exited because its disk was full. In this case, the node shuts itself down
    /// and exits with an error code. An exit because of a signal or a panic therefore has another cause.
    fn is_explained_by_full_disk(&self, status: ExitStatus, now: Instant) -> bool {
        let was_full = self
            .freed_at
            .is_some_and(|freed_at| now < freed_at + FULL_DISK_GRACE);
        (self.full > 0 || was_full) && status.code().is_some_and(|code| code != PANICKED)
    }

    /// Returns whether the process exited because of SIGTERM. The signal kills a process that has not
    /// installed its signal handler yet.
    fn has_stopped_as_requested(&self, status: ExitStatus) -> bool {
        self.is_stopping && (status.success() || status.signal() == Some(TERMINATED))
    }
}

impl NodeHarness {
    pub(super) fn start(
        index: usize,
        line: CommandLine,
        disk: Disk,
        clock: Option<FakeClock>,
    ) -> Result<Self> {
        let state = NodeState {
            process: Some(line.start()?),
            ..NodeState::default()
        };
        Ok(Self {
            state: Mutex::new(state),
            index,
            line: Mutex::new(line),
            disk,
            clock,
        })
    }

    /// Appends a note to the node's log.
    pub(super) fn note(&self, words: &str) {
        self.line.lock().note(words);
    }

    /// Returns the value of an option on the node's command line.
    pub(super) fn option(&self, name: &str) -> String {
        self.line
            .lock()
            .words
            .iter()
            .skip_while(|word| *word != name)
            .nth(1)
            .cloned()
            .unwrap_or_default()
    }

    /// Changes the value of an option for the next start of the node.
    pub(super) fn set_option(&self, name: &str, value: &str) {
        if let Some(word) = self
            .line
            .lock()
            .words
            .iter_mut()
            .skip_while(|word| *word != name)
            .nth(1)
        {
            value.clone_into(word);
        }
    }

    pub(super) fn kill(&self) -> Result<()> {
        self.kill_now(&mut self.state.lock())
    }

    fn kill_now(&self, state: &mut NodeState) -> Result<()> {
        state.down += 1;
        self.note("the harness is killing the node");
        // Thaw the disk first, because a process that waits for a frozen disk cannot be killed.
        self.disk.thaw();
        let Some(process) = state.process.take() else {
            return Ok(());
        };
        match process.kill() {
            Ok(status) => {
                if status.signal() != Some(KILLED) && !state.has_stopped_as_requested(status) {
                    self.record_crash(state, status);
                }
                Ok(())
            }
            Err(error) => {
                state.down -= 1;
                state.start_at = Some(Instant::now() + RESTART_AFTER);
                Err(error)
            }
        }
    }

    fn record_crash(&self, state: &mut NodeState, status: ExitStatus) {
        let now = Instant::now();
        self.note(&format!("the node exited unexpectedly: {status}"));
        let disk_full = state.is_explained_by_full_disk(status, now);
        state.crashes.push(Crash {
            node: self.index,
            at: now,
            status: status.to_string(),
            disk_full,
            last_output: self.line.lock().last_output(),
        });
    }

    pub(super) fn restart(&self) -> Result<()> {
        let mut state = self.state.lock();
        state.down = state.down.saturating_sub(1);
        self.start_if_due(&mut state)
    }

    fn start_if_due(&self, state: &mut NodeState) -> Result<()> {
        if state.down == 0 && !state.has_no_power && state.process.is_none() {
            self.note("the harness is starting the node");
            state.process = Some(self.line.lock().start()?);
            state.is_stopping = false;
            state.start_at = None;
        }
        Ok(())
    }

    /// Kills the node, deletes its data, and starts it again. If [`terminate`](Self::terminate) is already
    /// stopping the node, it stays down until [`restart`](Self::restart).
    ///
    /// # Errors
    ///
    /// Returns an error if the node is already down, or if its data cannot be deleted.
    pub(super) fn wipe(&self) -> Result<()> {
        // Hold the lock until the data is deleted. Otherwise, another fault could end in the meantime and
        // start the node too early.
        let mut state = self.state.lock();
        if state.process.is_none() {
            return Err(self.was_down());
        }
        self.kill_now(&mut state)?;
        self.note("the harness is deleting the node's data");
        let wiped = self.disk.wipe();
        state.down = state.down.saturating_sub(1);
        wiped.and(self.start_if_due(&mut state))
    }

    fn was_down(&self) -> HarnessError {
        HarnessError::was_down(self.index)
    }

    pub(super) fn cut_power(&self) -> Result<()> {
        // Kill the node first, so that it never sees I/O errors. Hold the lock until the power is off.
        // Otherwise, another fault could end in the meantime and restart the node.
        let mut state = self.state.lock();
        self.kill_now(&mut state)?;
        if let Err(error) = self.disk.cut_power() {
            state.down = state.down.saturating_sub(1);
            state.start_at = Some(Instant::now() + RESTART_AFTER);
            return Err(error);
        }
        state.has_no_power = true;
        Ok(())
    }

    /// Restores the power after [`cut_power`](Self::cut_power), and starts the node unless another fault
    /// keeps it down. `seed` determines how much of the unsynced data is kept.
    pub(super) fn restore_power(&self, seed: u64) -> Result<()> {
        // Hold the lock until the disk is ready, so that the end of another fault cannot start the node too
        // early.
        let mut state = self.state.lock();
        self.disk.restore_power(seed)?;
        state.has_no_power = false;
        state.down = state.down.saturating_sub(1);
        self.start_if_due(&mut state)
    }

    /// Suspends the process.
    ///
    /// # Errors
    ///
    /// Returns an error if the node is down. In this case, the fault is not counted.
    pub(super) fn pause(&self) -> Result<()> {
        let mut state = self.state.lock();
        let process = state.process.as_ref().ok_or_else(|| self.was_down())?;
        process.pause()?;
        state.paused += 1;
        Ok(())
    }

    /// Waits until all threads of a paused process have stopped.
    pub(super) fn wait_suspended(&self) -> Result<()> {
        self.state
            .lock()
            .process
            .as_ref()
            .ok_or_else(|| self.was_down())?
            .wait_stopped(SUSPEND_TIMEOUT)
    }

    pub(super) fn resume(&self) -> Result<()> {
        let mut state = self.state.lock();
        state.paused = state.paused.saturating_sub(1);
        match &state.process {
            Some(process) if state.paused == 0 => process.resume(),
            _ => Ok(()),
        }
    }

    pub(super) fn clock(&self) -> Result<&FakeClock> {
        self.clock.as_ref().ok_or_else(|| {
            HarnessError::Other(
                "clocks cannot be changed: libfaketime is missing or was not requested".into(),
            )
        })
    }

    pub(super) fn fill_disk(&self) -> Result<()> {
        let mut state = self.state.lock();
        let stopped = match &state.process {
            Some(process) => process
                .pause()
                .and_then(|()| process.wait_stopped(SUSPEND_TIMEOUT)),
            None => Ok(()),
        };
        let filled = stopped.and_then(|()| self.disk.fill());
        // Resume the process, unless another fault suspends it. An error means that the process has just
        // exited, which the next call of `restart_crashed` detects.
        if state.paused == 0 {
            let _ = state.process.as_ref().map(HostProcess::resume);
        }
        match filled {
            Ok(()) => state.full += 1,
            // The disk may be partially filled. Free it, unless another fault keeps it full.
            Err(_) if state.full == 0 => drop(self.disk.free()),
            Err(_) => {}
        }
        filled
    }

    pub(super) fn free_disk(&self) -> Result<()> {
        let mut state = self.state.lock();
        state.full = state.full.saturating_sub(1);
        if state.full > 0 {
            Ok(())
        } else {
            self.free_space(&mut state)
        }
    }

    /// Frees the disk. If the node exited because the disk was full, restarts the node after
    /// [`RESTART_AFTER`].
    fn free_space(&self, state: &mut NodeState) -> Result<()> {
        let now = Instant::now();
        state.freed_at = Some(now);
        if state.process.is_none() && state.down == 0 && !state.has_no_power {
            self.note("the disk has free space again; the node will be restarted");
            state.start_at = Some(now + RESTART_AFTER);
        }
        self.disk.free()
    }

    pub(super) fn heal(&self) -> Result<()> {
        let mut state = self.state.lock();
        state.down = 0;
        state.paused = 0;
        self.disk.thaw();
        let power_restored = if std::mem::take(&mut state.has_no_power) {
            self.disk.restore_power(0)
        } else {
            Ok(())
        };
        let freed = match std::mem::take(&mut state.full) {
            0 => Ok(()),
            _ => self.free_space(&mut state),
        };
        let set = self.clock.as_ref().map_or(Ok(()), FakeClock::reset);
        // An error means that the process has just exited. The next call of `restart_crashed` detects this.
        let _ = state.process.as_ref().map(HostProcess::resume);
        let started = self.start_if_due(&mut state);
        power_restored.and(freed).and(set).and(started)
    }

    /// Restarts the node if a restart is due. If the node has exited, schedules a restart, and records the
    /// exit if it was unexpected. If the disk is full, the node is restarted when there is free space.
    pub(super) fn restart_crashed(&self) -> Result<()> {
        let mut state = self.state.lock();
        let now = Instant::now();
        if state.start_at.is_some_and(|start_at| start_at <= now) {
            self.start_if_due(&mut state)?;
        }
        let Some(status) = state.process.as_mut().and_then(HostProcess::ended) else {
            return Ok(());
        };
        state.process = None;
        if state.has_stopped_as_requested(status) {
            state.start_at = Some(now);
            return Ok(());
        }
        self.record_crash(&mut state, status);
        let is_disk_full = state.full > 0;
        if is_disk_full {
            self.note("the disk is full; the node will be restarted when there is free space");
        }
        state.start_at = (!is_disk_full).then_some(now + RESTART_AFTER);
        Ok(())
    }

    pub(super) fn crashes(&self) -> Vec<Crash> {
        self.state.lock().crashes.clone()
    }

    pub(super) fn is_running(&self) -> bool {
        self.state
            .lock()
            .process
            .as_mut()
            .is_some_and(|process| process.ended().is_none())
    }

    /// Sends SIGTERM, and keeps the node down until [`restart`](Self::restart).
    ///
    /// # Errors
    ///
    /// Returns an error if the node is down. In this case, the fault is not counted.
    pub(super) fn terminate(&self) -> Result<()> {
        let mut state = self.state.lock();
        let process = state.process.as_ref().ok_or_else(|| self.was_down())?;
        self.note("the harness is stopping the node");
        process.terminate()?;
        state.is_stopping = true;
        state.down += 1;
        Ok(())
    }

    /// Ends a node after `terminate`: kills the process if it is still running, or records a crash if it
    /// exited with an error.
    pub(super) fn end(&self) {
        self.disk.thaw();
        let mut state = self.state.lock();
        // An error means that the process has already exited.
        let Some(status) = state.process.take().and_then(|process| process.kill().ok()) else {
            return;
        };
        // Ignore two signals. SIGKILL means that the node did not stop in time, which is reported separately.
        // SIGTERM means that the node had not installed its signal handler yet.
        if !status.success() && !matches!(status.signal(), Some(KILLED | TERMINATED)) {
            self.record_crash(&mut state, status);
        }
    }
}

impl Drop for NodeHarness {
    fn drop(&mut self) {
        // Dropping the process waits until it has exited. A process that waits for a frozen disk cannot exit.
        self.disk.thaw();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::DiskKind;
    use crate::manifest::CleanupManifest;

    /// Returns a node that runs a shell script instead of the server.
    fn node(script: &str, home: &std::path::Path) -> NodeHarness {
        let words = ["sh", "-c", script].map(str::to_owned).to_vec();
        let manifest = std::sync::Arc::new(CleanupManifest::none());
        let disk = Disk::make(DiskKind::Directory, home, 1, &manifest).unwrap();
        let line = CommandLine {
            words,
            environment: Vec::new(),
            log: home.join("1.log"),
            manifest,
        };
        NodeHarness::start(0, line, disk, None).unwrap()
    }

    fn wait(what: impl Fn() -> bool) {
        let until = Instant::now() + Duration::from_secs(10);
        while !what() {
            assert!(Instant::now() < until, "the condition did not become true");
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    fn exited(code: i32) -> ExitStatus {
        ExitStatus::from_raw(code << 8)
    }

    #[test]
    fn only_nodes_that_exit_before_they_are_killed_have_crashed() {
        let home = tempfile::tempdir().unwrap();
        let ended = node("exit 7", home.path());
        wait(|| !ended.is_running());
        ended.kill().unwrap();
        assert_eq!(ended.crashes().len(), 1);
        assert!(ended.crashes()[0].status.contains('7') && !ended.crashes()[0].disk_full);
        let killed = node("sleep 60", home.path());
        killed.kill().unwrap();
        assert_eq!(killed.crashes().len(), 0);
    }

    #[test]
    fn a_node_that_exits_with_an_error_on_shutdown_has_crashed() {
        let home = tempfile::tempdir().unwrap();
        for (script, crashes) in [
            (
                "trap 'exit 9' TERM; touch ready; while :; do sleep 0.01; done",
                1,
            ),
            (
                "trap 'exit 0' TERM; touch ready; while :; do sleep 0.01; done",
                0,
            ),
        ] {
            let ready = home.path().join("ready");
            let node = node(
                &script.replace("ready", &ready.to_string_lossy()),
                home.path(),
            );
            wait(|| ready.exists());
            std::fs::remove_file(&ready).unwrap();
            node.terminate().unwrap();
            wait(|| !node.is_running());
            node.end();
            assert_eq!(
                node.crashes().len(),
                crashes,
                "{script}: {:?}",
                node.crashes()
            );
        }
    }

    #[test]
    fn a_node_that_stops_as_requested_has_not_crashed_and_can_be_restarted() {
        let home = tempfile::tempdir().unwrap();
        let ready = home.path().join("ready");
        let script = format!(
            "trap 'exit 0' TERM; touch {}; while :; do sleep 0.01; done",
            ready.display()
        );
        let node = node(&script, home.path());
        wait(|| ready.exists());
        node.terminate().unwrap();
        wait(|| !node.is_running());
        for _ in 0..2 {
            node.restart_crashed().unwrap();
            assert!(!node.is_running() && node.crashes().is_empty());
        }
        assert!(
            node.terminate()
                .unwrap_err()
                .to_string()
                .contains("node 1 was down")
        );
        node.restart().unwrap();
        assert!(node.is_running() && !node.state.lock().is_stopping);
    }

    /// A fault may call `terminate` and then `restart` before the harness notices that the process has
    /// exited.
    #[test]
    fn a_stopped_node_is_restarted_even_if_its_exit_is_noticed_late() {
        let home = tempfile::tempdir().unwrap();
        let node = node("sleep 60", home.path());
        node.terminate().unwrap();
        node.restart().unwrap();
        wait(|| !node.is_running());
        wait(|| node.restart_crashed().is_ok() && node.is_running());
        assert!(node.crashes().is_empty());
    }

    #[test]
    fn a_wiped_node_restarts_without_its_data() {
        let home = tempfile::tempdir().unwrap();
        let node = node("sleep 60", home.path());
        let data = node.disk.data();
        std::fs::create_dir_all(data.join("store")).unwrap();
        std::fs::write(data.join("store/rows"), "rows").unwrap();
        std::fs::write(data.join("node.json"), "{}").unwrap();
        node.wipe().unwrap();
        assert!(node.is_running() && node.crashes().is_empty());
        assert_eq!(std::fs::read_dir(data).unwrap().count(), 0);
        node.kill().unwrap();
        assert!(
            node.wipe()
                .unwrap_err()
                .to_string()
                .contains("node 1 was down")
        );
        assert_eq!(node.state.lock().down, 1);
    }

    #[test]
    fn a_full_disk_explains_exits_until_shortly_after_it_was_freed() {
        let now = Instant::now();
        let mut state = NodeState {
            full: 1,
            ..NodeState::default()
        };
        assert!(state.is_explained_by_full_disk(exited(3), now));
        assert!(
            !state.is_explained_by_full_disk(exited(PANICKED), now)
                && !state.is_explained_by_full_disk(ExitStatus::from_raw(6), now)
        );
        (state.full, state.freed_at) = (0, Some(now));
        assert!(state.is_explained_by_full_disk(exited(3), now + Duration::from_secs(1)));
        assert!(!state.is_explained_by_full_disk(exited(3), now + FULL_DISK_GRACE));
        assert!(!NodeState::default().is_explained_by_full_disk(exited(3), now));
    }

    #[test]
    fn faults_that_fail_to_start_are_not_counted() {
        let home = tempfile::tempdir().unwrap();
        let node = node("sleep 60", home.path());
        assert!(node.fill_disk().is_err());
        assert_eq!(node.state.lock().full, 0);
        assert!(node.is_running());
        node.pause().unwrap();
        node.resume().unwrap();
        node.kill().unwrap();
        assert!(
            node.pause()
                .unwrap_err()
                .to_string()
                .contains("node 1 was down")
        );
        assert_eq!(node.state.lock().paused, 0);
    }
}
