//! Clients that write during a test, to show that no write fails or is lost.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use kvorum::Client;
use tokio::task::JoinHandle;
use tokio::time::Instant;

const WRITERS: usize = 64;

/// Clients that write without interruption. Each one increments the values of its own keys.
pub struct Writers {
    stop: Arc<AtomicBool>,
    /// The tasks return the last value of each key, and the duration of the slowest write.
    running: Vec<JoinHandle<(Vec<u64>, Duration)>>,
}

impl Writers {
    pub fn start(client: &Client) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let write = |writer| {
            let client = client.clone();
            let stop = stop.clone();
            tokio::spawn(async move {
                // The last values of this writer's four keys. The keys begin with different characters, so
                // that they are in different shards.
                let mut written = vec![0_u64; 4];
                let mut next = 0;
                let mut slowest = Duration::ZERO;
                while !stop.load(Ordering::Relaxed) {
                    let at = next % written.len();
                    let value = (written[at] + 1).to_string();
                    let began = Instant::now();
                    client
                        .put(key(writer, at), value)
                        .await
                        .expect("no write fails");
                    slowest = slowest.max(began.elapsed());
                    written[at] += 1;
                    next += 1;
                }
                (written, slowest)
            })
        };
        Self {
            running: (0..WRITERS).map(write).collect(),
            stop,
        }
    }

    /// Stops the writers, and checks that each key still has its last acknowledged value. Returns the
    /// duration of the slowest write.
    pub async fn stop_and_check(self, client: &Client) -> Duration {
        self.stop.store(true, Ordering::Relaxed);
        let mut longest = Duration::ZERO;
        for (writer, running) in self.running.into_iter().enumerate() {
            let (written, slowest) = running.await.expect("no write has failed");
            longest = longest.max(slowest);
            for (at, value) in written.into_iter().enumerate() {
                let found = client
                    .get(key(writer, at))
                    .await
                    .expect("read")
                    .map(|record| record.value);
                assert_eq!(
                    found,
                    (value > 0).then(|| value.to_string().into()),
                    "{}",
                    key(writer, at)
                );
            }
        }
        longest
    }
}

fn key(writer: usize, at: usize) -> String {
    format!("{}{writer}", ["1", "a", "j", "z"][at])
}
