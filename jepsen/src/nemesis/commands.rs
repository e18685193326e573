//! Faults that a user defines as shell commands, for a cluster that the run has not started.
//!
//! ```toml
//! [[fault]]
//! name = "stop node 2"
//! start = "ssh db2 systemctl stop kvorum"
//! undo = "ssh db2 systemctl start kvorum"
//! seconds = 10
//! ```
//!
//! One fault is active at a time. Once `start` has been run, `undo` is run too, even if `start` has failed or the run
//! was interrupted.

use std::fs::File;
use std::io::Write;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use rand::SeedableRng;
use rand::rngs::SmallRng;
use rand::seq::SliceRandom;
use rustix::process::{Pid, Signal, kill_process_group};
use serde::Deserialize;
use tokio::process::Command;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::{InjectedFault, Nemesis};
use crate::history::Recorder;
use crate::hosts::{HarnessError, Result};

/// The time without faults before each fault.
const PAUSE: Duration = Duration::from_secs(3);
const MAX_SECONDS: u64 = 86_400;
const UNDO_ATTEMPTS: u32 = 3;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct FaultFile {
    fault: Vec<CommandFault>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CommandFault {
    name: String,
    start: String,
    undo: String,
    /// The time between the end of `start` and the beginning of `undo`.
    #[serde(default = "default_seconds")]
    seconds: u64,
    /// The time limit for each command.
    #[serde(default = "default_timeout_seconds")]
    timeout_seconds: u64,
}

fn default_seconds() -> u64 {
    5
}

fn default_timeout_seconds() -> u64 {
    120
}

impl CommandFault {
    /// Reads a file with at least one fault.
    pub fn read_file(path: &Path) -> Result<Vec<Self>> {
        let text = crate::read_text(path)?;
        Self::parse(&text).map_err(|why| {
            HarnessError::Other(format!(
                "{} is invalid, so nothing was run: {}\nEach [[fault]] needs a name, and the commands start and undo.",
                path.display(),
                why.trim_end()
            ))
        })
    }

    fn parse(text: &str) -> Result<Vec<Self>, String> {
        let file: FaultFile = toml::from_str(text).map_err(|error| error.to_string())?;
        if file.fault.is_empty() {
            return Err("it has no fault".to_owned());
        }
        for fault in &file.fault {
            let name = &fault.name;
            if fault.start.trim().is_empty() || fault.undo.trim().is_empty() {
                return Err(format!("a command of the fault {name:?} is empty"));
            }
            for seconds in [fault.seconds, fault.timeout_seconds] {
                if !(1..=MAX_SECONDS).contains(&seconds) {
                    return Err(format!(
                        "the fault {name:?} has a time of {seconds} s, but it must be from 1 to {MAX_SECONDS}"
                    ));
                }
            }
        }
        Ok(file.fault)
    }
}

/// The faults of a run, and the problems that keep it from being valid.
#[derive(Default)]
pub struct CommandResults {
    pub faults: Vec<InjectedFault>,
    pub caveats: Vec<String>,
    pub notes: Vec<String>,
}

/// Runs the commands of faults.
pub struct CommandInjector<'a> {
    pub faults: &'a [CommandFault],
    pub recorder: &'a Recorder,
    /// Receives the output of the commands.
    pub log: File,
    /// Ends the active fault early, and prevents further ones.
    pub stop: &'a CancellationToken,
}

impl CommandInjector<'_> {
    /// Injects the faults in rounds, each in a random order, until `stop` is cancelled or a fault can't be undone.
    ///
    /// Don't drop the future: the active fault would not be undone.
    pub async fn run(&self, seed: u64) -> CommandResults {
        let mut results = CommandResults::default();
        let mut rng = SmallRng::seed_from_u64(seed);
        let mut round: Vec<&CommandFault> = Vec::new();

        while self.stop.run_until_cancelled(sleep(PAUSE)).await.is_some() {
            if round.is_empty() {
                round.extend(self.faults);
                round.shuffle(&mut rng);
            }
            let Some(fault) = round.pop() else { break };

            // A second fault on top of one that is still active could do lasting damage.
            if let Err(why) = self.inject(fault, &mut results.faults).await {
                results.caveats.push(format!(
                    "THE FAULT {:?} MAY STILL BE ACTIVE, because its undo command has failed {UNDO_ATTEMPTS} times \
                     ({why}; see faults.log). No further fault was injected. Undo it yourself: {}",
                    fault.name, fault.undo
                ));
                break;
            }
        }
        self.report_missing(&mut results);
        results
    }

    /// Starts and undoes a fault. Returns an error if it could not be undone.
    async fn inject(
        &self,
        fault: &CommandFault,
        injected: &mut Vec<InjectedFault>,
    ) -> Result<(), String> {
        let begin_ns = self.record("start-command", fault);
        let started = self.execute(fault, &fault.start).await;
        if started.is_ok() {
            let active = sleep(Duration::from_secs(fault.seconds));
            self.stop.run_until_cancelled(active).await;
        }

        // A command that has failed may have done a part of its work.
        let undone = self.undo(fault).await;
        injected.push(InjectedFault {
            nemesis: Nemesis::Command,
            what: fault.name.clone(),
            begin_ns,
            end_ns: self.record("stop-command", fault),
            error: started.err(),
            not_recovered: None,
            no_progress: None,
        });
        undone
    }

    async fn undo(&self, fault: &CommandFault) -> Result<(), String> {
        for _ in 1..UNDO_ATTEMPTS {
            if self.execute(fault, &fault.undo).await.is_ok() {
                return Ok(());
            }
            sleep(Duration::from_secs(1)).await;
        }
        self.execute(fault, &fault.undo).await
    }

    /// Adds an entry to the history, and returns its time in nanoseconds.
    fn record(&self, event: &str, fault: &CommandFault) -> u64 {
        // If the history can't be written, the clients report it. The fault must still be undone.
        let _ = self.recorder.record_fault(event, &fault.name);
        self.recorder.began().elapsed().as_nanos() as u64
    }

    async fn execute(&self, fault: &CommandFault, script: &str) -> Result<(), String> {
        // A full disk must not keep a fault from being undone, so errors of the log are ignored.
        let at_s = self.recorder.began().elapsed().as_secs_f64();
        let _ = writeln!(&self.log, "[{at_s:.3} s] $ {script}");
        let output = || self.log.try_clone().map_or(Stdio::null(), Stdio::from);

        // In its own process group, the command doesn't receive the terminal's Ctrl-C.
        let mut command = Command::new("sh");
        command.args(["-c", script]).process_group(0);
        command
            .stdin(Stdio::null())
            .stdout(output())
            .stderr(output());
        let mut child = command
            .spawn()
            .map_err(|error| format!("can't start sh: {error}"))?;

        let limit_s = fault.timeout_seconds;
        match timeout(Duration::from_secs(limit_s), child.wait()).await {
            Ok(Ok(status)) if status.success() => Ok(()),
            Ok(Ok(status)) => Err(format!("the command ended with {status}")),
            Ok(Err(error)) => Err(format!("can't wait for the command: {error}")),
            Err(_) => {
                if let Some(group) = child.id().and_then(|id| Pid::from_raw(id.cast_signed())) {
                    // An error means that the command has just ended.
                    let _ = kill_process_group(group, Signal::KILL);
                }
                Err(format!(
                    "the command was killed after {limit_s} s; raise timeout_seconds if it needs longer"
                ))
            }
        }
    }

    /// Reports the faults that never happened. A run must not seem to have tested them.
    fn report_missing(&self, results: &mut CommandResults) {
        if results.faults.is_empty() && !self.faults.is_empty() {
            results
                .caveats
                .push("no fault was injected; increase --seconds".to_owned());
            return;
        }
        for CommandFault { name, .. } in self.faults {
            let attempts: Vec<&InjectedFault> = results
                .faults
                .iter()
                .filter(|fault| fault.what == *name)
                .collect();
            if attempts.iter().any(|attempt| attempt.error.is_none()) {
                continue;
            }
            match attempts.last().and_then(|attempt| attempt.error.as_ref()) {
                Some(why) => results.caveats.push(format!(
                    "the fault {name:?} never started: {why} (see faults.log)"
                )),
                None => results.notes.push(format!(
                    "there was no time for the fault {name:?}; increase --seconds"
                )),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Injects one fault, and stops the run once the commands have printed `stop_at`. Returns the results and the output.
    async fn inject(start: &str, undo: &str, stop_at: &str) -> (CommandResults, Vec<String>) {
        let file = format!(
            "[[fault]]\nname = 'f'\nstart = '{start}'\nundo = '{undo}'\nseconds = 3600\ntimeout_seconds = 5"
        );
        let log = tempfile::NamedTempFile::new().unwrap();
        let output = || -> Vec<String> {
            let text = std::fs::read_to_string(log.path()).unwrap();
            text.lines()
                .filter(|line| !line.starts_with('['))
                .map(str::to_owned)
                .collect()
        };
        let stop = CancellationToken::new();
        let injector = CommandInjector {
            faults: &CommandFault::parse(&file).unwrap(),
            recorder: &Recorder::in_memory(),
            log: log.reopen().unwrap(),
            stop: &stop,
        };
        let stopper = async {
            while !output().iter().any(|line| line == stop_at) {
                sleep(Duration::from_millis(10)).await;
            }
            stop.cancel();
        };
        let (results, ()) = tokio::join!(injector.run(1), stopper);
        (results, output())
    }

    #[tokio::test]
    async fn an_interrupted_start_runs_to_its_end_and_is_undone() {
        let (results, output) =
            inject("echo began; sleep 0.2; echo ended", "echo undone", "began").await;
        assert_eq!(output, ["began", "ended", "undone"]);
        assert_eq!(results.caveats, [""; 0]);
    }

    #[tokio::test]
    async fn a_start_that_fails_or_hangs_is_undone_and_is_a_caveat() {
        let (failed, hung) = tokio::join!(
            inject("exit 3", "echo undone", "undone"),
            inject("sleep 600", "echo undone", "undone")
        );
        assert!(
            failed.0.caveats[0].contains("exit status: 3"),
            "{:?}",
            failed.0.caveats
        );
        assert!(
            hung.0.caveats[0].contains("killed after 5 s"),
            "{:?}",
            hung.0.caveats
        );
    }

    #[tokio::test]
    async fn an_undo_that_fails_is_repeated_and_reported_with_its_command() {
        let (results, output) = inject("echo began", "echo tried; false", "began").await;
        assert_eq!(output, ["began", "tried", "tried", "tried"]);
        assert!(results.caveats[0].ends_with("Undo it yourself: echo tried; false"));
    }

    #[test]
    fn a_fault_needs_both_commands_and_no_unknown_settings() {
        let complete = "[[fault]]\nname = 'f'\nstart = 'true'\nundo = 'true'\n";
        assert!(CommandFault::parse(complete).is_ok());
        for text in [
            String::new(),
            "fault = []".to_owned(),
            complete.replace("undo = 'true'", ""),
            complete.replace("undo = 'true'", "undo = ' '"),
            format!("{complete}second = 3"),
            format!("{complete}seconds = 0"),
        ] {
            assert!(CommandFault::parse(&text).is_err(), "{text}");
        }
    }
}
