//! Connects `kvorum_platform` to the simulated world.

use std::any::Any;
use std::io;
use std::path::Path;
use std::time::{Duration, SystemTime};

use futures::future::BoxFuture;

use crate::files::SimulatedFileSystem;
use crate::world::{self, TIME_SLICE};
use crate::{engine, sockets};
use kvorum_platform::Simulator;
use kvorum_platform::fs::FileSystem;
use kvorum_platform::net::{TcpListener, TcpStream};
use kvorum_platform::thread::{DelayCause, LocalJob};

/// The Unix time at which the monotonic clocks were zero.
const BOOT_TIME_MS: u64 = 1_800_000_000_000;
/// The CPU time between two readings of the CPU clock.
const CPU_STEP: Duration = Duration::from_micros(20);

pub struct WorldHooks;

impl Simulator for WorldHooks {
    fn wall_time(&self) -> SystemTime {
        let time_slice = TIME_SLICE.get();
        world::with(|world| {
            let machine = world.current();
            let boot = Duration::from_millis(BOOT_TIME_MS.saturating_add_signed(
                machine.wall_offset_ms + machine.wall_correction_ms
                    - machine.stepped_ns / 1_000_000,
            ));
            SystemTime::UNIX_EPOCH
                + (boot + machine.suspended_for + time_slice.monotonic + time_slice.elapsed())
        })
    }

    fn thread_cpu_time(&self) -> Duration {
        world::with(|world| {
            let Ok(process) = world.process() else {
                return Duration::ZERO;
            };
            process.cpu_time += CPU_STEP;
            process.cpu_time
        })
    }

    fn process_id(&self) -> u32 {
        TIME_SLICE.get().process
    }

    fn listen(&self, address: &str) -> io::Result<TcpListener> {
        sockets::listen(address)
    }

    fn connect(&self, address: &str) -> BoxFuture<'static, io::Result<TcpStream>> {
        Box::pin(sockets::connect(address.to_owned()))
    }

    fn file_system(&self) -> &'static dyn FileSystem {
        &SimulatedFileSystem
    }

    fn open_engine(&self, directory: &Path) -> io::Result<Box<dyn Any>> {
        Ok(Box::new(engine::open(directory)?))
    }

    fn delay(&self, cause: DelayCause) -> BoxFuture<'static, ()> {
        match cause {
            DelayCause::Disk | DelayCause::Log => Box::pin(world::disk_delay(cause)),
            DelayCause::Scheduler => Box::pin(world::random_delay(Duration::from_millis(1))),
        }
    }

    fn spawn_local(&self, job: LocalJob) {
        if let Ok(jobs) = world::with(|world| world.process().map(|process| process.jobs.clone())) {
            assert!(jobs.send(job).is_ok(), "a running process accepts jobs");
        }
    }

    fn reached(&self, marker: &'static str) {
        world::with(|world| world.reach(marker));
    }

    fn count_work(&self, kind: &'static str, amount: u64) {
        world::with(|world| world.count_work(kind, amount));
    }

    fn tunable(&self, name: &'static str, default: u64) -> u64 {
        world::with(|world| world.tunables.get(name).copied().unwrap_or(default))
    }
}
