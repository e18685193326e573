//! The parts of the operating system that nodes and clients use: sockets, files, threads, the wall clock and randomness.
//!
//! A [`Simulator`] can replace them. In a release build, or without the cargo feature `sim`, [`simulator`] is the
//! constant `None`, so the compiler removes the other branch of each function.
//!
//! The simulation replaces monotonic clocks, timers and the source of [`random`] below the standard library.
//!
//! The crate also has helpers for asynchronous code, such as [`task`], [`AlignedTimer`] and [`ByteSemaphore`].

#![allow(missing_docs)] // An internal crate: only items that need an explanation have one.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)] // This crate wraps the operating system.

mod aligned_timer;
mod byte_semaphore;
mod erased_box;
#[cfg(feature = "server")]
pub mod fs;
mod future_set;
mod gathering;
mod keyed_locks;
pub mod net;
#[cfg(feature = "server")]
pub mod private;
mod random;
#[cfg(feature = "server")]
mod range_index;
#[cfg(feature = "server")]
pub mod sync_mark;
pub mod task;
mod task_group;
pub mod thread;
mod tuning;
#[cfg(feature = "server")]
pub mod usage;

use std::any::Any;
use std::io;
use std::path::Path;
use std::time::{Duration, SystemTime};

use futures::future::BoxFuture;

pub use aligned_timer::AlignedTimer;
pub use byte_semaphore::{BytePermit, ByteSemaphore};
pub use erased_box::ErasedBox;
pub use future_set::{FutureSet, run_concurrently};
pub use gathering::Gathering;
pub use keyed_locks::KeyedLocks;
pub use random::{random, rng};
#[cfg(feature = "server")]
pub use range_index::RangeIndex;
pub use task_group::TaskGroup;
pub use thread::spawn_blocking;

/// Whether this build contains failpoints. A release build has none.
pub const HAS_FAILPOINTS: bool = cfg!(debug_assertions);

/// A simulated operating system. Each method acts for the simulated process that is running.
pub trait Simulator: Sync {
    fn wall_time(&self) -> SystemTime;
    fn thread_cpu_time(&self) -> Duration;
    fn process_id(&self) -> u32;
    fn listen(&self, address: &str) -> io::Result<net::TcpListener>;
    fn connect(&self, address: &str) -> BoxFuture<'static, io::Result<net::TcpStream>>;
    #[cfg(feature = "server")]
    fn file_system(&self) -> &'static dyn fs::FileSystem;
    /// Returns the `SharedEngine` that replaces RocksDB. This crate can't name the type.
    fn open_engine(&self, directory: &Path) -> io::Result<Box<dyn Any>>;
    fn delay(&self, cause: thread::DelayCause) -> BoxFuture<'static, ()>;
    fn spawn_local(&self, job: thread::LocalJob);
    fn reached(&self, marker: &'static str);
    fn count_work(&self, kind: &'static str, amount: u64);
    fn tunable(&self, name: &'static str, default: u64) -> u64;
}

#[cfg(feature = "sim")]
thread_local! {
    static SIMULATOR: std::cell::Cell<Option<&'static dyn Simulator>> = const { std::cell::Cell::new(None) };
}

/// Replaces the operating system for this thread.
#[cfg(feature = "sim")]
pub fn install(simulator: &'static dyn Simulator) {
    SIMULATOR.set(Some(simulator));
    assert!(
        self::simulator().is_some(),
        "a release build can't be simulated: use the profile `optimised`"
    );
}

#[cfg(all(feature = "sim", debug_assertions))]
#[inline]
pub fn simulator() -> Option<&'static dyn Simulator> {
    SIMULATOR.get()
}

#[cfg(not(all(feature = "sim", debug_assertions)))]
#[inline]
pub fn simulator() -> Option<&'static dyn Simulator> {
    None
}

#[inline]
pub fn wall_time() -> SystemTime {
    simulator().map_or_else(SystemTime::now, Simulator::wall_time)
}

/// Returns the wall clock's time since 1970, or zero if the clock is set to an earlier date.
#[inline]
pub fn unix_time() -> Duration {
    wall_time()
        .duration_since(SystemTime::UNIX_EPOCH)
        .unwrap_or_default()
}

pub fn process_id() -> u32 {
    simulator().map_or_else(std::process::id, Simulator::process_id)
}

/// Returns `default`. A simulator may choose another value, so that rare cases become frequent.
#[inline]
pub fn tunable(name: &'static str, default: u64) -> u64 {
    simulator().map_or(default, |simulator| simulator.tunable(name, default))
}

/// Adds to a counter of the simulated machine, because all simulated nodes share one set of metrics. Does nothing in a
/// real process.
#[inline]
pub fn count_work(kind: &'static str, amount: u64) {
    if let Some(simulator) = simulator() {
        simulator.count_work(kind, amount);
    }
}

/// Marks a step at which tests can crash the process. Does nothing in a release build.
///
/// The simulation counts the markers, and crashes nodes at them. A real process with `KVORUM_FAILPOINT=NAME:N` aborts
/// when it reaches the marker `NAME` for the N-th time, or without `:N` for the first time.
#[inline]
pub fn reached(marker: &'static str) {
    if let Some(simulator) = simulator() {
        simulator.reached(marker);
    } else if HAS_FAILPOINTS {
        abort_if_selected(marker);
    }
}

fn abort_if_selected(marker: &str) {
    use std::sync::LazyLock;
    use std::sync::atomic::{AtomicU64, Ordering};

    static HITS: AtomicU64 = AtomicU64::new(0);
    static FAILPOINT: LazyLock<Option<(String, u64)>> = LazyLock::new(|| {
        let text = std::env::var("KVORUM_FAILPOINT").ok()?;
        let (name, hits) = text.split_once(':').unwrap_or((&text, "1"));
        Some((name.to_string(), hits.parse().ok()?))
    });
    if let Some((selected, hits)) = &*FAILPOINT
        && selected == marker
        && HITS.fetch_add(1, Ordering::Relaxed) + 1 == *hits
    {
        tracing::warn!(failpoint = marker, "aborting the process at a failpoint");
        std::process::abort();
    }
}
