//! The clients of a run. They send the opening requests, then the requests of the workload, and at the end
//! the final reads.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::RunProgress;
use super::corruption::Corruption;
use super::target::{LoadTarget, Session};
use crate::check::Anomaly;
use crate::history::{Op, OpType, Recorder};
use crate::hosts::{HarnessError, Result};
use crate::nemesis::ClockFaults;
use crate::report::Parameters;
use crate::workload::{RequestOutcome, Workload, WorkloadReadLevel, WorkloadRequest, served_by};

/// How long a client still waits for a response after the deadline of a request. It then abandons the
/// request. The outcome of an abandoned write is unknown.
const GRACE: Duration = Duration::from_secs(5);
/// The minimum and maximum time after which a client replaces its connections. It then no longer knows which
/// nodes are leaders, and connects to a random node. Requests therefore also reach nodes that wrongly believe
/// that they are leaders.
const CONNECTION_LIFETIME: (Duration, Duration) =
    (Duration::from_millis(500), Duration::from_secs(5));
/// The number of sessions with [`Parameters::shares_connections`].
const SHARED_SESSIONS: usize = 8;
/// How long a client tries to open new connections. If it does not succeed, it keeps its old connections.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(1500);
/// The fixed part of the time limit for all final reads. [`TIMEOUT_PER_FINAL_READ`] is added for each read.
const FINAL_READS_BASE_TIMEOUT: Duration = Duration::from_secs(60);
const TIMEOUT_PER_FINAL_READ: Duration = Duration::from_millis(100);
/// A final read that never succeeds counts as failed if it was attempted for at least this long, or
/// [`MAX_FINAL_READ_ATTEMPTS`] times. Otherwise, it counts as out of time.
const FAILED_AFTER: Duration = Duration::from_secs(30);
const MAX_FINAL_READ_ATTEMPTS: u32 = 20;

pub(super) struct ClientLoad {
    inner: Arc<LoadShared>,
}

struct LoadShared {
    target: LoadTarget,
    workload: Arc<dyn Workload>,
    recorder: Arc<Recorder>,
    level: WorkloadReadLevel,
    deadline: Duration,
    clients: usize,
    /// Empty if each client has a session of its own.
    shared_sessions: Vec<tokio::sync::Mutex<Option<OpenSession>>>,
    seed: u64,
    /// The time between two consecutive requests, no matter which clients send them.
    pace: Duration,
    next_slot: Mutex<Instant>,
    corruption: Corruption,
    clock_faults: Arc<ClockFaults>,
    /// Makes the clients of the workload stop after their current request.
    interrupt: CancellationToken,
}

#[derive(Clone)]
struct OpenSession {
    session: Session,
    /// The node that the session contacts first.
    node: usize,
    renew_at: Instant,
}

impl OpenSession {
    fn is_current(&self) -> bool {
        Instant::now() < self.renew_at
    }
}

/// A client. It uses a new process number after each request with an unknown outcome.
struct LoadClient {
    inner: Arc<LoadShared>,
    number: usize,
    process: u64,
    /// Chooses the requests. It is used for nothing else, so that the requests do not depend on how often
    /// connections fail.
    requests: SmallRng,
    /// Chooses the node for each new connection, and how long the connection is used.
    connections: SmallRng,
    open: Option<OpenSession>,
    level: WorkloadReadLevel,
    /// The latest commit timestamp of the writes through `open`.
    own_commit: Option<u64>,
}

impl ClientLoad {
    pub(super) fn new(
        parameters: &Parameters,
        target: LoadTarget,
        workload: &Arc<dyn Workload>,
        recorder: &Arc<Recorder>,
        interrupt: CancellationToken,
    ) -> Self {
        let shared_sessions = if parameters.shares_connections {
            SHARED_SESSIONS
        } else {
            0
        };
        let inner = LoadShared {
            target,
            workload: Arc::clone(workload),
            recorder: Arc::clone(recorder),
            level: parameters.read_level,
            deadline: Duration::from_millis(parameters.deadline_ms),
            clients: parameters.clients,
            shared_sessions: (0..shared_sessions)
                .map(|_| tokio::sync::Mutex::default())
                .collect(),
            seed: parameters.seed,
            pace: Duration::from_secs(1) / parameters.rate.max(1),
            next_slot: Mutex::new(Instant::now()),
            corruption: Corruption::default(),
            clock_faults: Arc::default(),
            interrupt,
        };
        Self {
            inner: Arc::new(inner),
        }
    }

    pub(super) fn clock_faults(&self) -> Arc<ClockFaults> {
        Arc::clone(&self.inner.clock_faults)
    }

    pub(super) fn corruption(&self) -> Vec<Anomaly> {
        self.inner.corruption.findings()
    }

    /// Executes the workload's opening requests, before any fault is injected.
    ///
    /// # Errors
    ///
    /// Returns an error if one of these requests fails.
    pub(super) async fn open(&self) -> Result<()> {
        let mut worker = LoadClient::new(&self.inner, 0);
        for request in self.inner.workload.opening() {
            let outcome = worker.execute(&request).await?;
            if outcome.kind() != OpType::Ok {
                return Err(HarnessError::Other(format!(
                    "the opening request {request:?} failed: {outcome:?}"
                )));
            }
        }
        Ok(())
    }

    /// Runs the workload for `seconds`. Each `round` has its own random requests.
    pub(super) async fn run(
        &self,
        round: usize,
        seconds: u64,
        progress: &RunProgress,
    ) -> Result<()> {
        let until = Instant::now() + Duration::from_secs(seconds);
        let mut working = JoinSet::new();
        for number in 0..self.inner.clients {
            // The final reads use the numbers that follow those of round 0.
            let mut worker = LoadClient::new(&self.inner, 2 * round * self.inner.clients + number);
            working.spawn(async move { worker.work(until).await });
        }
        let mut tick = tokio::time::interval(Duration::from_millis(250));
        loop {
            tokio::select! {
                done = working.join_next() => match done {
                    Some(done) => joined(done)?,
                    None => return Ok(()),
                },
                _ = tick.tick() => {
                    progress.requests(self.inner.recorder.len() / 2);
                    self.inner.recorder.flush().map_err(unwritten)?;
                }
            }
        }
    }

    pub(super) async fn perform_final_reads(&self) -> Result<FinalReads> {
        // A session from the time of the faults may know only addresses that no node has any more.
        for shared in &self.inner.shared_sessions {
            *shared.lock().await = None;
        }

        let requests = Arc::new(self.inner.workload.final_reads());
        let next = Arc::new(AtomicUsize::new(0));
        let final_reads = Arc::new(Mutex::new(FinalReads::default()));
        let until = Instant::now() + final_reads_timeout(requests.len());
        let mut working = JoinSet::new();
        for number in 0..self.inner.clients {
            let mut worker = LoadClient::new(&self.inner, self.inner.clients + number);
            let requests = Arc::clone(&requests);
            let next = Arc::clone(&next);
            let final_reads = Arc::clone(&final_reads);
            working.spawn(async move {
                while let Some(request) = requests.get(next.fetch_add(1, Ordering::Relaxed)) {
                    if let Some(missing) = worker.retry_read(request, until).await? {
                        final_reads.lock().add(missing);
                    }
                }
                Ok(())
            });
        }
        while let Some(done) = working.join_next().await {
            joined(done)?;
        }
        Ok(std::mem::take(&mut final_reads.lock()))
    }
}

fn final_reads_timeout(requests: usize) -> Duration {
    FINAL_READS_BASE_TIMEOUT + TIMEOUT_PER_FINAL_READ * u32::try_from(requests).unwrap_or(u32::MAX)
}

#[derive(Default)]
pub(super) struct FinalReads {
    /// For each final read that failed, its last error.
    pub(super) failed: Vec<String>,
    /// The number of final reads for which there was not enough time.
    pub(super) out_of_time: usize,
}

struct UnsuccessfulRead {
    tries: u32,
    tried_for: Duration,
    why: String,
}

impl FinalReads {
    fn add(
        &mut self,
        UnsuccessfulRead {
            tries,
            tried_for,
            why,
        }: UnsuccessfulRead,
    ) {
        if tries >= MAX_FINAL_READ_ATTEMPTS || tried_for >= FAILED_AFTER {
            self.failed.push(why);
        } else {
            self.out_of_time += 1;
        }
    }
}

/// Returns the two random number generators of a client: the first for requests, and the second for
/// connections.
fn generators(seed: u64, number: usize) -> [SmallRng; 2] {
    let own = seed.wrapping_mul(1_000_003).wrapping_add(number as u64);
    [own, own ^ 0x636f_6e6e_6563_7400].map(SmallRng::seed_from_u64)
}

fn joined(done: std::result::Result<Result<()>, tokio::task::JoinError>) -> Result<()> {
    match done {
        Ok(done) => done,
        Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
        Err(error) => Err(HarnessError::Other(format!(
            "a client was cancelled: {error}"
        ))),
    }
}

fn unwritten(source: std::io::Error) -> HarnessError {
    HarnessError::Io {
        what: "write the history".into(),
        source,
    }
}

impl LoadShared {
    /// Returns the time of the next request. If the clients fall behind the requested rate, they do not catch
    /// up by sending later requests faster.
    fn slot(&self) -> Instant {
        let mut next = self.next_slot.lock();
        let slot = (*next).max(Instant::now());
        *next = slot + self.pace;
        slot
    }
}

impl LoadClient {
    fn new(inner: &Arc<LoadShared>, number: usize) -> Self {
        let [requests, connections] = generators(inner.seed, number);
        Self {
            inner: Arc::clone(inner),
            number,
            process: inner.recorder.new_process(),
            requests,
            connections,
            open: None,
            level: inner.level,
            own_commit: None,
        }
    }

    async fn work(&mut self, until: Instant) -> Result<()> {
        loop {
            let slot = self.inner.slot();
            if slot >= until {
                return Ok(());
            }
            let wait = tokio::time::sleep(left(slot));
            if self
                .inner
                .interrupt
                .run_until_cancelled(wait)
                .await
                .is_none()
            {
                return Ok(());
            }
            let shared = Arc::clone(&self.inner);
            let _admitted = shared.target.admit_request().await;
            if self.connected().await.is_err() {
                continue;
            }
            let request = self.inner.workload.next(&mut self.requests);
            self.execute(&request).await?;
        }
    }

    /// Repeats a read until it succeeds, and then returns `None`. Gives up after [`MAX_FINAL_READ_ATTEMPTS`]
    /// attempts or at the time `until`, whichever comes first, and then returns the last error.
    async fn retry_read(
        &mut self,
        request: &WorkloadRequest,
        until: Instant,
    ) -> Result<Option<UnsuccessfulRead>> {
        // Final reads must return the current state.
        if !self.level.is_linearizable() {
            self.level = WorkloadReadLevel::LinearizableBalanced;
        }
        let began = Instant::now();
        let mut missing = UnsuccessfulRead {
            tries: 0,
            tried_for: Duration::ZERO,
            why: String::new(),
        };
        while missing.tries < MAX_FINAL_READ_ATTEMPTS && Instant::now() < until {
            missing.why = match self.execute(request).await {
                Ok(RequestOutcome::Ok(..)) => return Ok(None),
                Ok(
                    RequestOutcome::Fail(why)
                    | RequestOutcome::Info(why)
                    | RequestOutcome::Corrupt { why, .. },
                ) => why,
                Err(HarnessError::Store(error)) => error.to_string(),
                Err(error) => return Err(error),
            };
            missing.tries += 1;
            missing.tried_for = began.elapsed();
            tokio::time::sleep(Duration::from_millis(250)).await;
        }
        Ok(Some(missing))
    }

    /// Executes a request and records it.
    async fn execute(&mut self, request: &WorkloadRequest) -> Result<RequestOutcome> {
        let OpenSession { session, node, .. } = self.connected().await?;
        let request = &self
            .inner
            .workload
            .with_last_commit(request.clone(), self.own_commit);
        let level = self.level;
        let invoke = Op {
            key: request.key.clone(),
            staleness_ms: level.staleness_ms(request, &self.inner.clock_faults),
            node: matches!(session, Session::Kvorum(_)).then(|| format!("n{}", node + 1)),
            ..Op::invoke(self.process, request.f, request.value.clone())
        };
        let began = self
            .inner
            .recorder
            .record(invoke.clone())
            .map_err(unwritten)?;
        let invoked_at = tokio::time::Instant::now();
        let performed = match &session {
            Session::Kvorum(client) => self.inner.workload.perform(client, request, level),
            Session::Etcd(workload) => Box::pin(workload.perform_request(request)),
        };
        let performed = tokio::time::timeout(self.inner.deadline + GRACE, performed);
        let served = served_by::observe(performed).await;
        let outcome = match served.result {
            Ok(outcome) => outcome,
            Err(_) => RequestOutcome::abandoned(request, "no response long after the deadline"),
        };
        let clock_gain = self
            .inner
            .clock_faults
            .gain(invoked_at..tokio::time::Instant::now());
        let outcome = self
            .inner
            .workload
            .with_clock_gain(request, outcome, clock_gain);
        let completion = Op {
            node: served.nodes,
            ..outcome.clone().complete(&invoke)
        };
        let ended = self.inner.recorder.record(completion).map_err(unwritten)?;
        self.inner
            .corruption
            .note(request, &outcome, [began, ended]);
        if let (RequestOutcome::Ok(_, Some(at)), false) = (&outcome, request.is_read_only()) {
            self.own_commit = self.own_commit.max(Some(*at));
        }

        if outcome.kind() == OpType::Info {
            self.process = self.inner.recorder.new_process();
        }
        let ends_session = outcome.kind() != OpType::Ok && self.inner.shared_sessions.is_empty();
        if ends_session && let Some(open) = &mut self.open {
            open.renew_at = Instant::now();
        }
        Ok(outcome)
    }

    /// Returns the current session, or a new one if its lifetime is over.
    async fn connected(&mut self) -> Result<OpenSession> {
        if let Some(open) = &self.open
            && open.is_current()
        {
            return Ok(open.clone());
        }

        let inner = Arc::clone(&self.inner);
        let sessions = &inner.shared_sessions;
        if sessions.is_empty() {
            return self.reconnect().await;
        }

        // One client renews a shared session, and the others wait for it.
        let mut shared = sessions[self.number % sessions.len()].lock().await;
        if let Some(open) = &*shared
            && open.is_current()
        {
            return Ok(self.adopt(open.clone()));
        }
        let open = self.reconnect().await?;
        *shared = Some(open.clone());
        Ok(open)
    }

    async fn reconnect(&mut self) -> Result<OpenSession> {
        let target = &self.inner.target;
        let first = self.connections.random_range(0..target.entry_points());
        let mut session = match target.connect(first, CONNECT_TIMEOUT).await {
            Ok(session) => session,
            // Keep the old session, because it may still reach some nodes.
            Err(error) => return self.open.clone().ok_or(error.into()),
        };
        if let Session::Kvorum(client) = &mut session {
            *client = client
                .with_deadline(self.inner.deadline)
                .with_read_policy(self.inner.level.policy());
        }

        let lifetime = self
            .connections
            .random_range(CONNECTION_LIFETIME.0..CONNECTION_LIFETIME.1);
        Ok(self.adopt(OpenSession {
            session,
            node: first,
            renew_at: Instant::now() + lifetime,
        }))
    }

    /// Uses this session from now on, and returns it.
    fn adopt(&mut self, open: OpenSession) -> OpenSession {
        self.own_commit = None;
        self.open = Some(open.clone());
        open
    }
}

/// Returns how much time is left before `until`. Returns zero if `until` has passed.
fn left(until: Instant) -> Duration {
    until.saturating_duration_since(Instant::now())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_do_not_depend_on_connections() {
        let workload = crate::workload::WorkloadKind::Register.make();
        let [mut requests, mut connections] = generators(7, 1);
        let [mut same, _] = generators(7, 1);
        let other = crate::workload::WorkloadKind::Register.make();
        for _ in 0..50 {
            let _: u64 = connections.random();
            assert_eq!(workload.next(&mut requests), other.next(&mut same));
        }
        assert_ne!(requests.random::<u64>(), connections.random::<u64>());
    }

    #[test]
    fn the_time_limit_increases_with_the_number_of_reads() {
        assert_eq!(final_reads_timeout(0), Duration::from_secs(60));
        assert_eq!(final_reads_timeout(6000), Duration::from_secs(660));
    }

    #[test]
    fn a_read_without_enough_time_does_not_count_as_failed() {
        let mut final_reads = FinalReads::default();
        let missing = |tries, s| UnsuccessfulRead {
            tries,
            tried_for: Duration::from_secs(s),
            why: "no reply".into(),
        };
        final_reads.add(missing(0, 0));
        final_reads.add(missing(3, 12));
        assert_eq!((final_reads.failed.len(), final_reads.out_of_time), (0, 2));
        final_reads.add(missing(MAX_FINAL_READ_ATTEMPTS, 5));
        final_reads.add(missing(7, 31));
        assert_eq!(
            (final_reads.failed, final_reads.out_of_time),
            (vec!["no reply".to_owned(); 2], 2)
        );
    }
}
