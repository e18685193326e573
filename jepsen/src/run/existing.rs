//! A run on a cluster that exists already, and may have other data and other clients.
//!
//! ```text
//! claim the prefix -> run clients and the user's faults -> undo the active fault -> final reads
//!    -> delete the prefix -> check the history -> write the report
//! ```
//!
//! The run changes nothing but keys under its prefix, and for etcd's API short leases. It begins only if the prefix has no
//! keys, so the deletion at the end removes only its own.

use std::fs::{self, File};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use kvorum::client::{ClientBuilder, ScanOptions};
use kvorum::types::KeyRange;
use kvorum::{Client, ErrorKind};
use tokio_util::sync::CancellationToken;

use super::load::ClientLoad;
use super::load_phase::extend_workload;
use super::observations::Observations;
use super::output::{
    INTERRUPTED, RunOutput, check_output, finish_history, initial_results, open_recorder,
};
use super::result_files::write_results;
use super::target::{LoadTarget, Session};
use super::{RunProgress, write};
use crate::history::Recorder;
use crate::hosts::{HarnessError, IoContext, Result};
use crate::nemesis::{CommandFault, CommandInjector, InjectedFault};
use crate::report::{ExistingCluster, Parameters, RunResults};
use crate::workload::{EtcdOptions, EtcdWorkload, KeySpace, Workload, WorkloadKind};

/// The deadline for connecting, and for the calls before and after the workload.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the deletion of the prefix is retried. The cluster may still be recovering from the last fault.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(60);

/// The API of a cluster, with the certificates and credentials for it.
#[derive(Clone)]
pub enum Access {
    /// The builder has no endpoints.
    Kvorum(Box<ClientBuilder>),
    Etcd(Box<EtcdOptions>),
}

pub struct ExistingRun {
    /// `parameters.existing` repeats `cluster`, for the report.
    pub parameters: Parameters,
    pub cluster: ExistingCluster,
    pub access: Access,
    pub faults: Vec<CommandFault>,
    /// The directory for all results. It is new or empty.
    pub directory: PathBuf,
}

/// A workload, and the cluster on which it runs.
struct Connected {
    target: LoadTarget,
    workload: Arc<dyn Workload>,
    /// For the calls before and after the workload.
    session: Session,
}

impl ExistingRun {
    /// Executes the run, and writes all results to its directory.
    ///
    /// To end the run early, cancel `interrupt`, and keep waiting. The run then undoes its fault, deletes its keys, and checks
    /// the history so far.
    ///
    /// # Errors
    ///
    /// Returns an error if the run could not begin, or if its results can't be written.
    pub async fn execute(
        &self,
        progress: &RunProgress,
        interrupt: &CancellationToken,
    ) -> Result<RunResults> {
        fs::create_dir_all(&self.directory)
            .context(|| format!("create {}", self.directory.display()))?;
        let initial = initial_results(&self.parameters);
        write_results(&self.directory, &initial)?;
        let recorder = Arc::new(open_recorder(&self.directory)?);
        let log_path = self.directory.join("faults.log");
        let fault_log =
            File::create(&log_path).context(|| format!("create {}", log_path.display()))?;

        progress.phase("connecting");
        let connected = self.connect().await?;
        self.claim_prefix(&connected.session).await?;

        // From here on, no error may skip the cleanup.
        let mut observations = Observations::default();
        if let Session::Kvorum(client) = &connected.session {
            observations.notes.push(self.describe_shards(client).await);
        }
        let load = ClientLoad::new(
            &self.parameters,
            connected.target,
            &connected.workload,
            &recorder,
            interrupt.clone(),
        );
        let faults = self
            .run_workload(
                &load,
                &recorder,
                fault_log,
                progress,
                interrupt,
                &mut observations,
            )
            .await;
        Self::read_everything(&load, progress, interrupt, &mut observations).await;
        observations.findings.extend(load.corruption());
        drop(load);

        progress.phase("deleting the keys of the run");
        if let Err(error) = self.delete_prefix(&connected.session).await {
            observations.caveats.push(format!(
                "the keys of the run were not deleted: {error}. {}",
                self.cleanup_advice()
            ));
        }

        progress.phase("checking the history");
        let history = finish_history(recorder, &mut observations)?;
        let output = RunOutput {
            history,
            faults,
            crashes: Vec::new(),
            observations,
        };
        let (results, history) = check_output(initial, output).await?;
        write(&self.directory, &results, &history)?;
        Ok(results)
    }

    async fn connect(&self) -> Result<Connected> {
        let kind = self.parameters.workload;
        let keys = KeySpace::under(&self.cluster.prefix);
        let workload: Arc<dyn Workload>;
        let target;
        match &self.access {
            Access::Kvorum(builder) => {
                workload = kind.make_in(keys).into();
                target = LoadTarget::Kvorum {
                    endpoints: self.cluster.endpoints.clone(),
                    builder: builder.clone(),
                };
            }
            Access::Etcd(options) => {
                let etcd = Arc::new(if kind == WorkloadKind::Register {
                    EtcdWorkload::registers(keys)
                } else {
                    EtcdWorkload::new(keys)
                });
                let deadline = Duration::from_millis(self.parameters.deadline_ms);
                etcd.connect_to(EtcdOptions::clone(options), deadline)?;
                workload = etcd.clone();
                target = LoadTarget::Etcd(etcd);
            }
        }
        let session = target.connect(0, CALL_TIMEOUT).await.map_err(|error| {
            HarnessError::Other(format!("can't connect, so nothing was written: {error}"))
        })?;
        Ok(Connected {
            target,
            workload,
            session,
        })
    }

    /// Writes a first key if the prefix is empty. This tests the permissions, and keeps other runs away.
    async fn claim_prefix(&self, session: &Session) -> Result<()> {
        let prefix = &self.cluster.prefix;
        let claim = format!("{prefix}claim");
        let claimed = match session {
            Session::Kvorum(client) => claim_if_empty(client, prefix, &claim).await,
            Session::Etcd(workload) => workload.claim(&claim).await,
        };
        let message = match claimed {
            Ok(true) => return Ok(()),
            Ok(false) => format!(
                "the prefix {prefix:?} already has keys, so nothing was written. Choose another one with --prefix, or \
                 wait for the run that uses it. If a killed run has left these keys: {}",
                self.cleanup_advice()
            ),
            Err(error) if error.kind == ErrorKind::Undetermined => {
                format!("the run has not begun, but may have written the key {claim:?}: {error}")
            }
            Err(error) => format!(
                "can't write under the prefix {prefix:?}, so the run has not begun: {error}"
            ),
        };
        Err(HarnessError::Other(message))
    }

    fn cleanup_advice(&self) -> String {
        let prefix = &self.cluster.prefix;
        match self.access {
            Access::Kvorum(_) => format!("Delete them with `kvorum delete --prefix {prefix}`."),
            Access::Etcd(_) => format!("Delete them with `etcdctl del --prefix {prefix}`."),
        }
    }

    /// Says whether the run tests transactions over several shards.
    async fn describe_shards(&self, client: &Client) -> String {
        let prefix = &self.cluster.prefix;
        let shards = match client.cluster().shards().all().await {
            Ok(shards) => shards,
            Err(error) => {
                return format!("the number of shards under the prefix is unknown: {error}");
            }
        };
        let range = KeyRange::prefix(prefix.clone());
        let overlaps = |keys: &KeyRange| keys.intersect(&range).is_some();
        let used: Vec<_> = shards
            .iter()
            .filter(|shard| shard.keys.as_ref().is_some_and(overlaps))
            .collect();
        match used[..] {
            [only] => format!(
                "all keys were in one shard; to test two-phase commit, first run `kvorum cluster split {} --at {prefix}80`",
                only.id
            ),
            _ => format!("the prefix spans {} shards", used.len()),
        }
    }

    /// Runs the clients and the faults. When this returns, the last fault has been undone.
    async fn run_workload(
        &self,
        load: &ClientLoad,
        recorder: &Recorder,
        fault_log: File,
        progress: &RunProgress,
        interrupt: &CancellationToken,
        observations: &mut Observations,
    ) -> Vec<InjectedFault> {
        if let Err(error) = load.open().await {
            observations
                .caveats
                .push(format!("the workload has not begun: {error}"));
            return Vec::new();
        }

        let seconds = self.parameters.seconds;
        progress.load(seconds);
        let stop = interrupt.child_token();
        let clients = async {
            let ran = load.run(0, seconds, progress).await;
            stop.cancel();
            ran
        };
        let injector = CommandInjector {
            faults: &self.faults,
            recorder,
            log: fault_log,
            stop: &stop,
        };
        let (ran, injected) = tokio::join!(clients, injector.run(self.parameters.seed));

        // The last fault has been undone, so the clients can make up for a slow start.
        let extended = match ran {
            Ok(()) => extend_workload(self.parameters.workload, load, 0, recorder, progress).await,
            Err(error) => Err(error),
        };
        match extended {
            Ok(_) if interrupt.is_cancelled() => {}
            Ok(note) => observations.notes.extend(note),
            Err(error) => observations
                .caveats
                .push(format!("the workload was interrupted: {error}")),
        }
        observations.caveats.extend(injected.caveats);
        observations.notes.extend(injected.notes);
        injected.faults
    }

    /// Performs the final reads. The run can't know whether the cluster has recovered, so a failure is not an anomaly.
    async fn read_everything(
        load: &ClientLoad,
        progress: &RunProgress,
        interrupt: &CancellationToken,
        observations: &mut Observations,
    ) {
        let reads = async {
            progress.phase("performing the final reads");
            load.perform_final_reads().await
        };
        let caveat = match interrupt.run_until_cancelled(reads).await {
            None => INTERRUPTED.to_owned(),
            Some(Err(error)) => format!("the final reads have failed: {error}"),
            Some(Ok(reads)) => {
                let missing = reads.failed.len() + reads.out_of_time;
                if missing == 0 {
                    return;
                }
                let why = reads
                    .failed
                    .last()
                    .map_or("there was not enough time", String::as_str);
                format!(
                    "{missing} of the final reads have failed, so lost writes may have gone unnoticed: {why}"
                )
            }
        };
        observations.caveats.push(caveat);
    }

    async fn delete_prefix(&self, session: &Session) -> kvorum::Result<()> {
        let give_up_at = Instant::now() + CLEANUP_TIMEOUT;
        loop {
            let deleted = match session {
                Session::Kvorum(client) => {
                    client.delete_prefix(&self.cluster.prefix).await.map(drop)
                }
                Session::Etcd(workload) => workload.delete_all().await,
            };
            if deleted.is_ok() || Instant::now() >= give_up_at {
                return deleted;
            }
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    }
}

/// Returns whether the prefix was empty.
async fn claim_if_empty(client: &Client, prefix: &str, claim: &str) -> kvorum::Result<bool> {
    let claimed = client.transact(|txn| async move {
        let first_key = ScanOptions::prefix(prefix).limit_rows(1);
        if !txn.scan(first_key).collect_rows().await?.is_empty() {
            return Ok(false);
        }
        txn.put(claim, "0")?;
        Ok(true)
    });
    Ok(claimed.await?.value)
}
