//! Collects the next batch while the target writes the previous one.

use tokio::sync::watch;

use super::target::TargetOptions;
use crate::{ChangeEvent, ChangeStream, Delivery};
use kvorum_types::{Error, Result, Timestamp};

pub(super) struct ReadAhead {
    stream: ChangeStream,
    /// The highest timestamp that a caller waits for.
    requested: watch::Receiver<Timestamp>,
    limits: TargetOptions,
    queue: Vec<Delivery>,
    size_bytes: usize,
    /// The error that ended the stream. It is returned after the events before it.
    error: Option<Error>,
}

impl ReadAhead {
    pub(super) fn new(
        stream: ChangeStream,
        mut requested: watch::Receiver<Timestamp>,
        limits: TargetOptions,
    ) -> Self {
        stream.request_progress(*requested.borrow_and_update());
        Self {
            stream,
            requested,
            limits,
            queue: Vec::new(),
            size_bytes: 0,
            error: None,
        }
    }

    /// Waits for an event, and returns those that have arrived, up to the limits.
    pub(super) async fn take(&mut self) -> Result<Vec<Delivery>> {
        while self.queue.is_empty() {
            if let Some(error) = self.error.take() {
                return Err(error);
            }
            self.receive().await;
        }
        while self.has_room()
            && let Some(received) = self.stream.try_recv()
        {
            self.push(received);
        }
        self.size_bytes = 0;
        Ok(std::mem::take(&mut self.queue))
    }

    /// Receives events up to the limits. Never returns, and is cancel-safe.
    pub(super) async fn fill(&mut self) -> ! {
        while self.has_room() {
            self.receive().await;
        }
        std::future::pending().await
    }

    fn has_room(&self) -> bool {
        self.error.is_none()
            && self.queue.len() < self.limits.batch_events
            && self.size_bytes < self.limits.batch_bytes
    }

    async fn receive(&mut self) {
        tokio::select! {
            received = self.stream.recv() => self.push(received),
            Ok(()) = self.requested.changed() => self.stream.request_progress(*self.requested.borrow_and_update()),
        }
    }

    fn push(&mut self, received: Result<Delivery>) {
        match received {
            Ok(delivery) => {
                self.size_bytes += match &delivery.event {
                    ChangeEvent::Row(row) => row.key.len() + row.record.value.len(),
                    ChangeEvent::Changes(changes) => changes.encoded_bytes(),
                    ChangeEvent::Progress(_) => 0,
                };
                self.queue.push(delivery);
            }
            Err(error) => self.error = Some(error),
        }
    }
}
