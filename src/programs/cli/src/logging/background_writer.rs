//! Writes the log of a node on its own thread. A full pipe or a hanging disk behind standard error must not stop the node.
//!
//! An event is normally written before the call that logs it returns, so that a crash loses none. If that takes too
//! long, callers stop waiting, and events are queued or dropped until the thread has caught up.

use std::collections::VecDeque;
use std::io::{self, Write};
use std::time::Instant;

use parking_lot::{Condvar, Mutex, MutexGuard};

use crate::tuning::{LOG_FLUSH_TIMEOUT, LOG_SLOW_PERIOD, MAX_LOG_DELAY, MAX_QUEUED_LOG_BYTES};

struct LogQueue {
    events: VecDeque<Vec<u8>>,
    /// Includes the event that is being written.
    queued_bytes: usize,
    dropped_events: u64,
    slow_until: Option<Instant>,
}

static QUEUE: Mutex<LogQueue> = Mutex::new(LogQueue {
    events: VecDeque::new(),
    queued_bytes: 0,
    dropped_events: 0,
    slow_until: None,
});
static EVENT_ADDED: Condvar = Condvar::new();
static QUEUE_EMPTIED: Condvar = Condvar::new();

/// Each call of `write` must contain one complete event.
pub struct BackgroundWriter;

pub fn start() -> io::Result<()> {
    std::thread::Builder::new()
        .name("stderr-writer".to_owned())
        .spawn(write_events)
        .map(drop)
}

/// Waits for up to a second until all events have been written.
pub fn flush() {
    QUEUE_EMPTIED.wait_while_for(
        &mut QUEUE.lock(),
        |queue| queue.queued_bytes > 0,
        LOG_FLUSH_TIMEOUT,
    );
}

fn write_events() {
    let mut queue = QUEUE.lock();
    loop {
        while let Some(event) = queue.events.pop_front() {
            // There is no other place to report a failure.
            MutexGuard::unlocked(&mut queue, || drop(io::stderr().write_all(&event)));
            queue.queued_bytes -= event.len();
        }
        QUEUE_EMPTIED.notify_all();
        match std::mem::take(&mut queue.dropped_events) {
            0 => EVENT_ADDED.wait(&mut queue),
            count => MutexGuard::unlocked(&mut queue, || {
                tracing::warn!(
                    count,
                    "log events were dropped, because standard error was too slow"
                );
            }),
        }
    }
}

impl Write for BackgroundWriter {
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        let mut queue = QUEUE.lock();
        if queue.queued_bytes + event.len() > MAX_QUEUED_LOG_BYTES {
            queue.dropped_events += 1;
            return Ok(event.len());
        }
        queue.queued_bytes += event.len();
        queue.events.push_back(event.to_vec());
        EVENT_ADDED.notify_one();

        // Wait until the event is written, unless the destination has recently been slow.
        let is_slow = queue.slow_until.is_some_and(|until| until > Instant::now());
        if !is_slow {
            let wait = QUEUE_EMPTIED.wait_while_for(
                &mut queue,
                |queue| queue.queued_bytes > 0,
                MAX_LOG_DELAY,
            );
            if wait.timed_out() {
                queue.slow_until = Some(Instant::now() + LOG_SLOW_PERIOD);
            }
        }
        Ok(event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
