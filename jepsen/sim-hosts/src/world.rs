//! The state of the simulation, apart from the tasks of its processes.
//!
//! A process can crash in the middle of a function, where it can't be stopped. It then runs until the end of the tick,
//! but nothing that it does reaches its disk or the network. The same holds for its destructors.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use futures::future::LocalBoxFuture;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::disk::MachineDisk;
use crate::network::TcpNetwork;
use kvorum_platform::thread::{DelayCause, LocalJob};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CrashKind {
    /// The operating system keeps the unsynced writes, and closes the connections.
    Kill,
    /// Unsynced writes are lost or torn. The machine doesn't answer until its next process starts.
    PowerCut,
}

#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub enum MachineMode {
    #[default]
    Running,
    Paused,
    Suspended,
}

/// A crash at the `remaining`-th next marker with this name, or without a name at any effect.
pub struct ArmedCrash {
    pub marker: Option<String>,
    pub remaining: u64,
    pub kind: CrashKind,
}

pub struct LiveProcess {
    pub id: u32,
    /// The scheduler takes this when it starts the process.
    pub main: Option<LocalBoxFuture<'static, ()>>,
    pub jobs: mpsc::UnboundedSender<LocalJob>,
    pub terminated: CancellationToken,
    pub cpu_time: Duration,
}

#[derive(Default)]
pub struct MachineState {
    pub process: Option<LiveProcess>,
    pub exit: Option<Result<(), String>>,
    pub mode: MachineMode,
    pub disk: MachineDisk,
    pub crashes: Vec<ArmedCrash>,
    /// Descriptions of the armed crashes that have happened.
    pub past_crashes: Vec<String>,
    /// The nanoseconds that the clocks gain in each millisecond.
    pub drift_ppm: i64,
    /// The wall clock is set whenever its drift exceeds this.
    pub wall_step_ns: Option<i64>,
    /// The part of `skew_ns` that has been removed from the wall clock.
    pub stepped_ns: i64,
    /// How far the monotonic clock is ahead of the true time.
    pub skew_ns: i64,
    /// How long the monotonic clock has stood still.
    pub suspended_for: Duration,
    /// How much faster the clocks run at present, apart from their drift.
    pub gain_percent: i64,
    /// How far the monotonic clock is ahead because of `gain_percent`.
    pub gained_ns: i64,
    pub wall_correction_ms: i64,
    pub wall_offset_ms: i64,
    pub work: BTreeMap<&'static str, u64>,
}

/// The process whose code is running, and the times at which its tick began.
#[derive(Clone, Copy, Default)]
pub struct TimeSlice {
    pub machine: usize,
    pub process: u32,
    pub true_time: Duration,
    pub monotonic: Duration,
    pub instant: Option<Instant>,
}

impl TimeSlice {
    pub fn elapsed(self) -> Duration {
        self.instant.map_or(Duration::ZERO, |began| began.elapsed())
    }
}

#[derive(Default)]
pub struct SimulatedWorld {
    pub tunables: BTreeMap<String, u64>,
    pub machines: Vec<MachineState>,
    pub network: TcpNetwork,
    pub last_process: u32,
    pub trace_hash: u64,
    pub reached: BTreeMap<&'static str, u64>,
    pub crashed_at: BTreeMap<&'static str, u64>,
}

thread_local! {
    pub static WORLD: RefCell<SimulatedWorld> = RefCell::default();
    pub static TIME_SLICE: Cell<TimeSlice> = Cell::default();
}

pub fn with<T>(act: impl FnOnce(&mut SimulatedWorld) -> T) -> T {
    WORLD.with_borrow_mut(act)
}

/// Returns the true time since the start of the simulation.
pub fn elapsed() -> Duration {
    let time_slice = TIME_SLICE.get();
    time_slice.true_time + time_slice.elapsed()
}

/// Adds bytes to the hash by which runs are compared.
pub fn trace(bytes: &[u8]) {
    with(|world| world.trace("note", bytes));
}

/// Sets the value of a [`kvorum_platform::tunable`] on all machines.
pub fn tune(name: &str, value: u64) {
    with(|world| world.tunables.insert(name.to_owned(), value));
}

impl SimulatedWorld {
    pub fn current(&mut self) -> &mut MachineState {
        &mut self.machines[TIME_SLICE.get().machine]
    }

    /// Returns the current process, or an error if it has crashed.
    pub fn process(&mut self) -> io::Result<&mut LiveProcess> {
        let process = self
            .current()
            .process
            .as_mut()
            .filter(|process| process.id == TIME_SLICE.get().process);
        process.ok_or_else(|| io::Error::other("the process has crashed"))
    }

    fn trace(&mut self, event: &str, bytes: &[u8]) {
        let time_slice = TIME_SLICE.get();
        let place = (u64::from(time_slice.process) << 40) ^ time_slice.true_time.as_millis() as u64;
        self.trace_hash = xxh3_64_with_seed(
            bytes,
            xxh3_64_with_seed(event.as_bytes(), self.trace_hash ^ place),
        );
        tracing::trace!(event, size_bytes = bytes.len(), hash = self.trace_hash);
    }

    /// Must precede each action that is visible outside of the process. The process may crash instead.
    pub fn effect(&mut self, event: &str, bytes: &[u8]) -> io::Result<()> {
        self.process()?;
        self.trace(event, bytes);
        self.count_down(None);
        self.process().map(drop)
    }

    /// Like [`effect`](Self::effect), for a change of the disk that needs `added_bytes` of space.
    pub fn disk_effect(
        &mut self,
        event: &str,
        bytes: &[u8],
        added_bytes: u64,
    ) -> io::Result<&mut MachineDisk> {
        self.effect(event, bytes)?;
        let disk = &mut self.current().disk;
        disk.check_write(added_bytes)?;
        Ok(disk)
    }

    pub fn count_work(&mut self, kind: &'static str, amount: u64) {
        *self.current().work.entry(kind).or_default() += amount;
    }

    pub fn reach(&mut self, marker: &'static str) {
        if self.process().is_ok() {
            self.trace(marker, &[]);
            *self.reached.entry(marker).or_default() += 1;
            if self.count_down(Some(marker)) {
                *self.crashed_at.entry(marker).or_default() += 1;
            }
        }
    }

    /// Returns whether the process has crashed.
    fn count_down(&mut self, marker: Option<&str>) -> bool {
        let mut due = None;
        self.current().crashes.retain_mut(|crash| {
            crash.remaining -= u64::from(crash.marker.as_deref() == marker);
            if crash.remaining == 0 {
                due = Some(crash.kind);
            }
            crash.remaining > 0
        });
        if let Some(kind) = due {
            tracing::warn!(marker, ?kind, "crashing");
            let how = if kind == CrashKind::Kill {
                "killed"
            } else {
                "lost power"
            };
            self.current()
                .past_crashes
                .push(format!("{how} at {}", marker.unwrap_or("a random place")));
            self.end_process(TIME_SLICE.get().machine, kind);
        }
        due.is_some()
    }

    /// The caller must drop the result after it has released the world, because destructors may need the world.
    pub fn end_process(&mut self, machine: usize, kind: CrashKind) -> Option<LiveProcess> {
        self.network.close_all(machine, kind == CrashKind::Kill);
        let state = &mut self.machines[machine];
        if kind == CrashKind::PowerCut {
            state.disk.cut_power();
        }
        state.mode = MachineMode::Running;
        state.process.take()
    }
}

/// Waits for the disk of the current machine.
pub async fn disk_delay(cause: DelayCause) {
    let behavior = || with(|world| world.current().disk.behavior);
    random_delay(behavior().max_latency).await;
    let is_stalled = || {
        if cause == DelayCause::Log {
            behavior().is_log_stalled
        } else {
            behavior().is_store_stalled
        }
    };
    while is_stalled() {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    if with(|world| world.effect("blocking work", &[])).is_err() {
        std::future::pending::<()>().await;
    }
}

pub async fn random_delay(limit: Duration) {
    match rand::random_range(0..=limit.as_millis() as u64) {
        0 => {}
        delay_ms => tokio::time::sleep(Duration::from_millis(delay_ms)).await,
    }
}
