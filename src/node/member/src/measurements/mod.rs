//! The recent traffic and lag that a node has measured.

mod traffic;

mod lag;

pub use kvorum_replica::clocks::now_unix_ms;
pub use lag::{LagHistory, LagPoint, LagSource};
pub use traffic::{HISTORY_S, INTERVAL_MS, TrafficClass, TrafficInterval, TrafficRecorder};
