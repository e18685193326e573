//! The recent traffic, keys and lag that a node has measured.

mod commits;
pub mod hot_keys;
mod traffic;

mod lag;

pub use commits::RunningCommits;
pub use kvorum_replica::clocks::now_unix_ms;
pub use lag::{LagHistory, LagPoint, LagSource};
pub use traffic::{TrafficClass, TrafficInterval, TrafficRecorder};
