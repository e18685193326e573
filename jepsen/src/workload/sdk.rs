//! Runs the Python program of a workload, and exchanges requests and responses with it.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{BufRead, BufReader, Lines, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anstream::eprintln;
use parking_lot::Mutex;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::sync::oneshot;

use crate::hosts::{HarnessError, IoContext, Result, TestCluster, run_program};
use crate::workload::{RequestOutcome, WorkloadRequest};

const SDK: &str = "temporalio==1.39.0";

/// The requests that wait for a response, by their IDs.
type PendingRequests = Arc<Mutex<HashMap<u64, oneshot::Sender<SdkOutcome>>>>;

#[derive(Deserialize)]
struct SdkResponse {
    id: u64,
    outcome: SdkOutcome,
}

#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum SdkOutcome {
    Ok(Value),
    Fail(String),
    Info(String),
    /// An exception that no fault explains.
    Unexpected(String),
}

/// The running program. It is killed when this value is dropped, and its workers then exit.
pub struct SdkProgram {
    child: Child,
    input: Mutex<ChildStdin>,
    pending: PendingRequests,
    next_id: AtomicU64,
    deadline: Duration,
}

impl SdkProgram {
    /// Starts the program, and blocks until it prints its first line.
    pub fn start(
        name: &str,
        source: &str,
        arguments: &[String],
        cluster: &TestCluster,
        deadline: Duration,
    ) -> Result<Self> {
        let [script, log] =
            ["py", "log"].map(|extension| cluster.directory().join(name).with_extension(extension));
        fs::write(&script, source).context(|| format!("write {}", script.display()))?;
        let errors = File::create(&log).context(|| format!("create {}", log.display()))?;
        let mut command = Command::new(install()?);
        command.arg(&script).args(arguments);
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(errors);
        let mut child = command
            .spawn()
            .context(|| format!("start {}", script.display()))?;
        let not_ready =
            || HarnessError::Other(format!("the Python program failed: see {}", log.display()));
        let (input, output) = child
            .stdin
            .take()
            .zip(child.stdout.take())
            .ok_or_else(not_ready)?;
        let program = Self {
            child,
            input: input.into(),
            pending: Arc::default(),
            next_id: AtomicU64::new(0),
            deadline,
        };
        let mut lines = BufReader::new(output).lines();
        lines
            .next()
            .ok_or_else(not_ready)?
            .context(|| format!("read the output of {}", script.display()))?;
        let pending = Arc::clone(&program.pending);
        std::thread::spawn(move || deliver(lines, &pending));
        Ok(program)
    }

    /// Returns the result of the request, or its outcome if it has not succeeded. `value` is its value as JSON.
    pub async fn execute<T: DeserializeOwned>(
        &self,
        request: &WorkloadRequest,
        value: Value,
    ) -> std::result::Result<T, RequestOutcome> {
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        let (sender, response) = oneshot::channel();
        self.pending.lock().insert(id, sender);
        let deadline_ms = self.deadline.as_millis();
        let line = json!({"id": id, "f": request.f, "key": request.key, "value": value, "deadline_ms": deadline_ms});
        let sent = self.input.lock().write_all(format!("{line}\n").as_bytes());
        if let Err(error) = sent {
            return Err(RequestOutcome::Fail(format!(
                "the Python program has exited: {error}"
            )));
        }
        let corrupt = |why| RequestOutcome::Corrupt {
            why,
            may_have_effect: !request.is_read_only(),
        };
        match response.await {
            Ok(SdkOutcome::Ok(value)) => T::deserialize(&value)
                .map_err(|error| corrupt(format!("the result {value} is invalid: {error}"))),
            Ok(SdkOutcome::Fail(why)) => Err(RequestOutcome::Fail(why)),
            Ok(SdkOutcome::Info(why)) => Err(RequestOutcome::abandoned(request, &why)),
            Ok(SdkOutcome::Unexpected(why)) => Err(corrupt(why)),
            Err(_) => Err(RequestOutcome::abandoned(
                request,
                "the Python program has exited",
            )),
        }
    }
}

impl Drop for SdkProgram {
    fn drop(&mut self) {
        // These calls fail if the process has already ended.
        let _ = (self.child.kill(), self.child.wait());
    }
}

/// Passes each response to its request, until the program exits.
fn deliver(lines: Lines<BufReader<ChildStdout>>, pending: &PendingRequests) {
    for line in lines.map_while(std::io::Result::ok) {
        match serde_json::from_str::<SdkResponse>(&line) {
            // The client may have abandoned the request.
            Ok(response) => drop(
                pending
                    .lock()
                    .remove(&response.id)
                    .map(|to| to.send(response.outcome)),
            ),
            Err(error) => eprintln!("the Python program's response {line:?} is invalid: {error}"),
        }
    }
    pending.lock().clear();
}

/// Returns the directory of this program.
pub fn build_directory() -> Result<PathBuf> {
    let own = std::env::current_exe().context(|| "find this program".into())?;
    Ok(own.parent().unwrap_or(Path::new(".")).to_owned())
}

/// Returns a Python interpreter that has Temporal's SDK. The first call installs the SDK next to this program.
pub fn install() -> Result<PathBuf> {
    let directory = build_directory()?.join("python/jepsen");
    fs::create_dir_all(&directory).context(|| format!("create {}", directory.display()))?;
    let lock = File::create(directory.join("lock")).and_then(|file| file.lock().map(|()| file));
    let _lock = lock.context(|| format!("lock {}", directory.display()))?;
    let venv = directory.join("venv");
    let marker = directory.join("installed");
    let python = venv.join("bin/python");
    if !(python.exists() && fs::read_to_string(&marker).is_ok_and(|installed| installed == SDK)) {
        let pip = [
            "-m",
            "pip",
            "install",
            "--quiet",
            "--disable-pip-version-check",
            SDK,
        ];
        run_program("python3", &["-m", "venv", "--clear", &venv.to_string_lossy()])
            .and_then(|_| run_program(&python.to_string_lossy(), &pip))
            .map_err(|error| {
                HarnessError::Other(format!(
                    "this workload needs Python with the module venv (run scripts/setup --test-all), and {SDK} from PyPI: {error}"
                ))
            })?;
        fs::write(&marker, SDK).context(|| format!("write {}", marker.display()))?;
    }
    Ok(python)
}
