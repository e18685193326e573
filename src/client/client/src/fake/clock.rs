//! A clock that advances with the work of a test, so that no deadline or ping expires because the machine is busy.
//!
//! Pausing tokio's clock isn't enough: it would jump to the next deadline while a reply is still in a socket.

use std::cell::RefCell;
use std::time::Duration;

use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::task::JoinHandle;

const TICK: Duration = Duration::from_millis(1);

/// How often the runtime polls its sockets and tasks between two ticks. This is enough for several round trips.
const POLLS_PER_TICK: usize = 32;

thread_local! {
    static TICKER: RefCell<Option<JoinHandle<()>>> = const { RefCell::new(None) };
}

/// Drives the clock of the current runtime until the runtime ends. Further calls do nothing.
///
/// A runtime with several threads keeps the real clock, because tokio can't pause it.
pub(super) fn start() {
    let is_running =
        TICKER.with_borrow(|ticker| ticker.as_ref().is_some_and(|task| !task.is_finished()));
    if !is_running && Handle::current().runtime_flavor() == RuntimeFlavor::CurrentThread {
        tokio::time::pause();
        TICKER.set(Some(tokio::spawn(tick())));
    }
}

async fn tick() {
    loop {
        let began = std::time::Instant::now();
        for _ in 0..POLLS_PER_TICK {
            tokio::task::yield_now().await;
        }
        // Never run faster than real time, which the kernel's TCP timers use.
        std::thread::sleep(TICK.saturating_sub(began.elapsed()));
        tokio::time::advance(TICK).await;
    }
}

#[tokio::test]
async fn a_stalled_thread_misses_no_deadline() {
    let cluster = super::FakeCluster::start().await;
    let client = cluster.client().await.with_deadline(20 * TICK);
    let (put, ()) =
        tokio::join!(biased; client.put("a", "1"), async { std::thread::sleep(100 * TICK) });
    put.expect("the stall doesn't count");
}
