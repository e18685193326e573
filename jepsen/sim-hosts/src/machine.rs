//! The controls of a machine.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::panic::AssertUnwindSafe;
use std::path::Path;
use std::time::Duration;

use futures::FutureExt;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use crate::disk::{DiskBehavior, DiskImage, DiskInode};
use crate::network::{LinkBehavior, ip_of};
use crate::world::{
    self, ArmedCrash, CrashKind, LiveProcess, MachineMode, MachineState, TIME_SLICE,
};
use kvorum_platform::thread::LocalJob;
use kvorum_server::{FEATURES, Node, NodeConfig, needs_restart};

const DATA_DIR: &str = "/data";

/// A machine with a disk, an address, clocks and at most one process. Any task of the simulation can control it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Machine(pub usize);

impl Machine {
    /// The machine that runs the main function of the simulation.
    pub const CONTROLLER: Self = Self(0);

    pub fn add() -> Self {
        world::with(|world| {
            world.machines.push(MachineState::default());
            Self(world.machines.len() - 1)
        })
    }

    pub fn current() -> Self {
        Self(TIME_SLICE.get().machine)
    }

    fn with<T>(self, act: impl FnOnce(&mut MachineState) -> T) -> T {
        world::with(|world| act(&mut world.machines[self.0]))
    }

    pub fn ip(self) -> IpAddr {
        ip_of(self.0)
    }

    pub fn addr(self, port: u16) -> String {
        format!("{}:{port}", self.ip())
    }

    pub fn node_config(self) -> NodeConfig {
        NodeConfig {
            listen: self.addr(7400),
            insecure: true,
            ..NodeConfig::new(DATA_DIR)
        }
    }

    /// Starts a process that behaves like `kvorum serve`: it restarts for a rebuild, and exits after other failures.
    pub fn start_node(self, config: NodeConfig) {
        let terminated = CancellationToken::new();
        self.start_process(terminated.clone(), async move {
            let was_restarted = needs_restart(&config.data_dir);
            let started = Node::start(config.clone(), FEATURES).await;
            let may_restart = started.is_ok() || !was_restarted;
            let served = async { serve(started?, terminated).await }.await;
            let is_alive = world::with(|world| world.process().is_ok());
            if served.is_err() && may_restart && is_alive && needs_restart(&config.data_dir) {
                self.crash(CrashKind::Kill);
                self.start_node(config);
            }
            served.map_err(|error| error.to_string())
        });
    }

    /// Starts a process, unless one is running.
    pub fn start<F: Future<Output = Result<(), String>> + 'static>(
        self,
        program: impl FnOnce() -> F + 'static,
    ) {
        let terminated = CancellationToken::new();
        self.start_process(terminated.clone(), async move {
            terminated
                .run_until_cancelled(Box::pin(program()))
                .await
                .unwrap_or(Ok(()))
        });
    }

    fn start_process(
        self,
        terminated: CancellationToken,
        program: impl Future<Output = Result<(), String>> + 'static,
    ) {
        if self.is_running() {
            return;
        }
        let (jobs, mut queued) = mpsc::unbounded_channel::<LocalJob>();
        let main = async move {
            tokio::task::spawn_local(async move {
                while let Some(job) = queued.recv().await {
                    tokio::task::spawn_local(job());
                }
            });
            let exit = AssertUnwindSafe(program).catch_unwind().await;
            if world::with(|world| world.process().is_ok()) {
                let exit = exit.unwrap_or_else(|_| Err("the process has panicked".to_owned()));
                tracing::info!(?exit, "the process has ended");
                self.with(|state| state.exit = Some(exit));
                self.crash(CrashKind::Kill);
            }
        };
        world::with(|world| {
            world.last_process += 1;
            world.network.silent.remove(&self.0);
            let id = world.last_process;
            let main = Some(main.boxed_local());
            let state = &mut world.machines[self.0];
            state.process = Some(LiveProcess {
                id,
                main,
                jobs,
                terminated,
                cpu_time: Duration::ZERO,
            });
            state.exit = None;
            state.mode = MachineMode::Running;
        });
    }

    pub fn is_running(self) -> bool {
        self.with(|state| state.process.is_some())
    }

    /// Returns the result of a process that has ended without a crash.
    pub fn take_exit(self) -> Option<Result<(), String>> {
        self.with(|state| state.exit.take())
    }

    /// Asks the process to shut down, like SIGTERM.
    pub fn terminate(self) {
        self.with(|state| {
            if let Some(process) = &state.process {
                process.terminated.cancel();
            }
        });
    }

    pub fn crash(self, kind: CrashKind) {
        drop(world::with(|world| world.end_process(self.0, kind)));
    }

    /// Crashes once, when the processes of this machine have [reached](kvorum_platform::reached) a marker `hits` times.
    pub fn crash_at(self, marker: &str, hits: u64, kind: CrashKind) {
        let crash = ArmedCrash {
            marker: Some(marker.to_owned()),
            remaining: hits.max(1),
            kind,
        };
        self.with(|state| state.crashes.push(crash));
    }

    /// Crashes once, before the `count`-th next packet, change of the disk, or blocking work. A crash anywhere between
    /// two such effects has the same result.
    pub fn crash_after_effects(self, count: u64, kind: CrashKind) {
        self.with(|state| {
            state.crashes.push(ArmedCrash {
                marker: None,
                remaining: count.max(1),
                kind,
            })
        });
    }

    /// Cancels the crashes that have not happened yet, and describes those that have happened since the last call.
    pub fn disarm(self) -> Vec<String> {
        self.with(|state| {
            state.crashes.clear();
            std::mem::take(&mut state.past_crashes)
        })
    }

    /// Stops the process while its clocks continue, like SIGSTOP.
    pub fn pause(self) {
        self.with(|state| state.mode = MachineMode::Paused);
    }

    /// Stops the process and its monotonic clock, like the suspension of a laptop.
    pub fn suspend(self) {
        self.with(|state| state.mode = MachineMode::Suspended);
    }

    /// Sets the speed of all clocks, in addition to their drift. The true speed is 100. With 0, the process stops
    /// together with its clocks, as under a hypervisor.
    pub fn set_clock_speed(self, percent: u32) {
        self.with(|state| state.gain_percent = i64::from(percent) - 100);
    }

    /// Removes the error of the wall clock that [`set_clock_speed`](Self::set_clock_speed) has caused.
    pub fn correct_wall_clock(self) {
        self.with(|state| state.wall_correction_ms = -state.gained_ns / 1_000_000);
    }

    pub fn resume(self) {
        self.with(|state| state.mode = MachineMode::Running);
    }

    /// Shifts the wall clock.
    pub fn set_clock_offset_ms(self, offset_ms: i64) {
        self.with(|state| state.wall_offset_ms = offset_ms);
    }

    /// Removes the drift of the wall clock whenever it exceeds `step_ms`. The monotonic clock keeps its drift.
    pub fn step_wall_clock_at(self, step_ms: u32) {
        self.with(|state| state.wall_step_ns = Some(i64::from(step_ms) * 1_000_000));
    }

    /// Returns how far the wall clock is ahead because of its speed.
    pub fn wall_drift_ms(self) -> i64 {
        self.with(|state| (state.skew_ns - state.stepped_ns) / 1_000_000)
    }

    /// Sets the speed of all clocks and timers. The true speed is 1.
    pub fn set_clock_rate(self, rate: f64) {
        self.with(|state| state.drift_ppm = ((rate - 1.0) * 1e6) as i64);
    }

    /// Returns and resets the counters of [`kvorum_platform::count_work`], and those of the sent `messages` and `bytes`.
    pub fn take_work(self) -> BTreeMap<&'static str, u64> {
        self.with(|state| std::mem::take(&mut state.work))
    }

    pub fn set_disk(self, behavior: DiskBehavior) {
        self.with(|state| state.disk.set_behavior(behavior));
    }

    pub fn copy_disk(self) -> DiskImage {
        self.with(|state| state.disk.image())
    }

    pub fn restore_disk(self, image: &DiskImage) {
        self.with(|state| state.disk.restore(image));
    }

    pub fn wipe_disk(self) {
        self.restore_disk(&DiskImage::default());
    }

    /// Makes a durable row unreadable. Returns `false` if there is none.
    pub fn corrupt_rows(self) -> bool {
        let directory = Path::new(DATA_DIR).join("store");
        self.with(|state| {
            let mut inodes = state
                .disk
                .inodes
                .iter()
                .filter(|(path, _)| path.starts_with(&directory));
            inodes.any(|(_, inode)| match inode {
                DiskInode::Directory => false,
                DiskInode::File(file) => file.lock().flip_bit(),
                DiskInode::Store(rows) => rows.lock().damage(),
            })
        })
    }

    /// Changes the link from this machine to another. The opposite direction stays as it is.
    pub fn set_link(self, to: Self, behavior: LinkBehavior) {
        world::with(|world| world.network.links.insert((self.0, to.0), behavior));
    }

    /// Makes this machine's new connections to `dialled` arrive at `to`, as with a stale DNS record or a forwarded port.
    pub fn redirect(self, dialled: Self, to: Self) {
        world::with(|world| world.network.redirects.insert((self.0, dialled.0), to.0));
    }

    /// Resets all connections between two machines. Data in flight is lost.
    pub fn reset_connections(self, with: Self) {
        world::with(|world| world.network.reset(self.0, with.0));
    }
}

async fn serve(node: Node, terminated: CancellationToken) -> kvorum_types::Result<()> {
    let failure = terminated.run_until_cancelled(node.failed()).await;
    let stopped = node.shutdown().await;
    failure.map_or(stopped, Err)
}
