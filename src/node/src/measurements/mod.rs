//! The recent traffic and lag that a node has measured.

// In order of dependency: a module may only import modules above it. `tests/layers` checks this.

mod clock;
mod lag;
mod traffic;

pub use clock::{HISTORY_S, now_unix_ms};
pub use lag::{LagHistory, LagPoint, LagSource};
pub use traffic::{INTERVAL_MS, TrafficClass, TrafficInterval, TrafficRecorder};
