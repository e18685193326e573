//! Runs the processes in time slices of one tick.
//!
//! Each process is the only host of its own `turmoil::Sim`, because the hosts of one `Sim` can't be paused, and their
//! clocks can't drift. A paused process misses its time slices, and one with a fast clock gets additional ones.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::LocalBoxFuture;
use rand::SeedableRng;
use rand::rngs::StdRng;
use rustix::time::{ClockId, clock_gettime};
use tokio::runtime::Handle;
use tokio::time::Instant;
use tracing_subscriber::filter::{Targets, filter_fn};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::prelude::*;

use crate::hooks::WorldHooks;
use crate::machine::Machine;
use crate::world::{self, MachineMode, MachineState, TIME_SLICE, TimeSlice, WORLD};

/// The monotonic clocks at the start of the simulation.
const UPTIME: Duration = Duration::from_secs(3600);
const STACK_BYTES: usize = 64 << 20;

#[derive(Clone, Debug)]
pub struct WorldOptions {
    pub seed: u64,
    /// Whole milliseconds. Packets are delivered between ticks. Timers are exact to a millisecond with any tick.
    pub tick: Duration,
    pub time_limit: Duration,
    /// Selects the log lines that are written to stderr, such as `info,openraft=warn`. This doesn't change the run.
    pub log: Option<String>,
}

#[derive(Debug)]
pub struct WorldReport<T> {
    /// `None` if the main function has panicked, or has not returned within the time limit.
    pub output: Option<T>,
    pub elapsed: Duration,
    /// A hash of all packets, file writes and markers, with their times.
    pub trace_hash: u64,
    /// How often each marker was reached.
    pub reached: BTreeMap<String, u64>,
    /// How often a process has crashed at each marker.
    pub crashed_at: BTreeMap<String, u64>,
    pub panics: Vec<String>,
}

thread_local! {
    static PANICS: RefCell<Vec<String>> = RefCell::default();
}

/// Runs `main` on [`Machine::CONTROLLER`], and all other machines until it returns.
///
/// # Panics
///
/// If it is called twice. The statics of the first run would change the second, so each run needs its own process.
pub fn simulate<T: Send + 'static, F: Future<Output = T> + 'static>(
    options: WorldOptions,
    main: impl FnOnce() -> F + Send + 'static,
) -> WorldReport<T> {
    if let Some(filter) = &options.log {
        start_logging(filter);
    }
    record_panics();
    mad_turmoil::rand::set_rng(StdRng::seed_from_u64(options.seed));
    // A new thread takes new seeds for `rand` and for hash maps, and Tokio derives its seeds from the latter.
    let thread = std::thread::Builder::new()
        .stack_size(STACK_BYTES)
        .spawn(move || {
            let _clocks = mad_turmoil::time::SimClocksGuard::init();
            kvorum_platform::install(&WorldHooks);
            world::tune("disk_probe_bytes", 4096);
            let output = Rc::new(Cell::new(None));
            let result = output.clone();
            Machine::add().start(move || async move {
                result.set(Some(main().await));
                Ok(())
            });
            let elapsed = run(&options);
            // Destructors can't use the world while the thread ends.
            let world = std::mem::ManuallyDrop::new(WORLD.take());
            let [reached, crashed_at] = [&world.reached, &world.crashed_at].map(|counts| {
                counts
                    .iter()
                    .map(|(marker, count)| (marker.to_string(), *count))
                    .collect()
            });
            let output = output.take();
            let trace_hash = world.trace_hash;
            let panics = PANICS.take();
            WorldReport {
                output,
                elapsed,
                trace_hash,
                reached,
                crashed_at,
                panics,
            }
        });
    thread
        .expect("a thread can be started")
        .join()
        .expect("the simulator has panicked")
}

/// Returns the simulated time.
fn run(options: &WorldOptions) -> Duration {
    // The program ends soon after the run, so it would be a waste of time to free the processes.
    let mut runtimes = std::mem::ManuallyDrop::new(Vec::new());
    let mut now = Duration::ZERO;
    while now < options.time_limit && Machine::CONTROLLER.is_running() {
        world::with(|world| {
            world.network.advance(now);
            runtimes.resize_with(world.machines.len(), || None);
        });
        for (machine, runtime) in runtimes.iter_mut().enumerate() {
            run_machine(machine, runtime, now, options.tick);
        }
        now += options.tick;
    }
    now
}

fn run_machine(machine: usize, slot: &mut Option<ProcessRuntime>, now: Duration, tick: Duration) {
    let (id, main, mode, monotonic) = world::with(|world| {
        let state = &mut world.machines[machine];
        let (id, main) = state
            .process
            .as_mut()
            .map(|process| (process.id, process.main.take()))
            .unzip();
        (
            id,
            main.flatten(),
            state.mode,
            advance_clocks(state, now, tick),
        )
    });
    if let Some(ended) = slot.take_if(|runtime| Some(runtime.time_slice.process) != id) {
        TIME_SLICE.set(ended.time_slice);
        let _context = ended.handle.enter();
        drop(ended.host);
    }
    if let (Some(process), Some(main)) = (id, main) {
        *slot = Some(ProcessRuntime::start(machine, process, main, tick));
    }
    let Some(runtime) = slot else { return };
    if mode != MachineMode::Running {
        runtime.has_missed_time_slices = true;
        return;
    }
    if std::mem::take(&mut runtime.has_missed_time_slices) {
        runtime.skip_to(monotonic);
    }
    while runtime.time_slice.monotonic <= monotonic {
        runtime.time_slice.true_time = now;
        TIME_SLICE.set(runtime.time_slice);
        runtime
            .host
            .step()
            .expect("the main function of a process never fails");
        runtime.count_time(tick);
    }
}

/// Returns the machine's monotonic clock, in whole milliseconds.
fn advance_clocks(state: &mut MachineState, now: Duration, tick: Duration) -> Duration {
    if state.mode == MachineMode::Suspended {
        state.suspended_for += tick;
    } else {
        state.gained_ns += state.gain_percent * tick.as_nanos() as i64 / 100;
        state.skew_ns += state.drift_ppm * tick.as_millis() as i64;
        if state
            .wall_step_ns
            .is_some_and(|step_ns| (state.skew_ns - state.stepped_ns).abs() > step_ns)
        {
            state.stepped_ns = state.skew_ns;
        }
    }
    let true_ms = (UPTIME + now - state.suspended_for).as_millis() as u64;
    Duration::from_millis(
        true_ms.saturating_add_signed((state.skew_ns + state.gained_ns) / 1_000_000),
    )
}

struct ProcessRuntime {
    host: turmoil::Sim<'static>,
    handle: Handle,
    /// The next time slice.
    time_slice: TimeSlice,
    has_missed_time_slices: bool,
}

impl ProcessRuntime {
    fn start(
        machine: usize,
        process: u32,
        main: LocalBoxFuture<'static, ()>,
        tick: Duration,
    ) -> Self {
        let mut host = turmoil::Builder::new()
            .tick_duration(tick)
            .rng_seed(rand::random())
            .build();
        let main = Cell::new(Some(main));
        let context = Rc::new(Cell::new(None));
        let found = context.clone();
        host.host("process", move || {
            found.set(Some((Handle::current(), Instant::now())));
            main.take().expect("a process starts only once").map(Ok)
        });
        let (handle, instant) = context.take().expect("turmoil starts a host immediately");
        let time_slice = TimeSlice {
            machine,
            process,
            instant: Some(instant),
            ..TimeSlice::default()
        };
        Self {
            host,
            handle,
            time_slice,
            has_missed_time_slices: true,
        }
    }

    /// Advances the clock without running any task.
    fn skip_to(&mut self, monotonic: Duration) {
        let missed = monotonic.saturating_sub(self.time_slice.monotonic);
        self.count_time(missed);
        let _context = self.handle.enter();
        // The first poll moves the clock. The rest of the future only yields.
        tokio::time::advance(missed).now_or_never();
    }

    fn count_time(&mut self, passed: Duration) {
        self.time_slice.monotonic += passed;
        self.time_slice.instant = self.time_slice.instant.map(|instant| instant + passed);
    }
}

fn place() -> String {
    format!(
        "{:9.3} machine {}",
        world::elapsed().as_secs_f64(),
        TIME_SLICE.get().machine
    )
}

/// Whether the running code belongs to a process that has crashed. Its log lines and panics don't count.
fn has_crashed() -> bool {
    TIME_SLICE.get().process != 0
        && WORLD.with(|world| {
            world
                .try_borrow_mut()
                .is_ok_and(|mut world| world.process().is_err())
        })
}

fn start_logging(filter: &str) {
    let targets: Targets = filter
        .parse()
        .expect("a log filter such as `info,openraft=warn`");
    let timer: fn(&mut Writer<'_>) -> std::fmt::Result = |writer| writer.write_str(&place());
    let output = || -> Box<dyn std::io::Write> {
        if has_crashed() {
            Box::new(std::io::sink())
        } else {
            Box::new(std::io::stderr())
        }
    };
    let lines = tracing_subscriber::fmt::layer()
        .with_ansi(false)
        .with_timer(timer)
        .with_writer(output);
    tracing_subscriber::registry()
        .with(lines)
        .with(targets)
        .with(filter_fn(|metadata| !metadata.is_span()))
        .init();
}

fn record_panics() {
    let print = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        if !has_crashed() {
            PANICS.with_borrow_mut(|panics| {
                panics.push(format!("{}: {panic}", place().trim_start()))
            });
            print(panic);
        }
    }));
}

/// Returns the real monotonic clock.
pub fn real_time() -> Duration {
    read_clock(ClockId::Monotonic)
}

/// Returns the CPU time that this program has used.
pub fn cpu_time() -> Duration {
    read_clock(ClockId::ProcessCPUTime)
}

fn read_clock(clock: ClockId) -> Duration {
    let time = clock_gettime(clock);
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}
