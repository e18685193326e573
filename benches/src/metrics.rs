//! The names and parameters that the sections share with their targets.

/// The setups of the section `delay`, named after the round trip between the nodes.
pub const NEAR: &str = "2 ms";
pub const FAR: &str = "20 ms";
pub const FAR_SHARDED: &str = "20 ms, 6 shards";

// The section `growth`.
pub const LOG_MIB: &str = "Raft log after the import, MiB";
pub const MEMORY_MIB: &str = "peak memory, MiB";
pub const MEMORY_LIMIT_MIB: u32 = 384;
pub const CLIENTS: usize = 256;

/// The names of the metrics for one fault in the section `failover`.
pub struct FailoverMetrics {
    pub kvorum_ms: &'static str,
    pub etcd_ms: &'static str,
    pub ratio: &'static str,
}

pub const KILLED_LEADER: FailoverMetrics = FailoverMetrics {
    kvorum_ms: "killed leader: longest time without a put, kvorum, ms",
    etcd_ms: "killed leader: longest time without a put, etcd, ms",
    ratio: "killed leader: longest time without a put, ratio to etcd",
};
pub const STOPPED_LEADER: FailoverMetrics = FailoverMetrics {
    kvorum_ms: "stopped leader: longest time without a put, kvorum, ms",
    etcd_ms: "stopped leader: longest time without a put, etcd, ms",
    ratio: "stopped leader: longest time without a put, ratio to etcd",
};
pub const CUT_LEADER: FailoverMetrics = FailoverMetrics {
    kvorum_ms: "isolated leader: longest time without a put, kvorum, ms",
    etcd_ms: "isolated leader: longest time without a put, etcd, ms",
    ratio: "isolated leader: longest time without a put, ratio to etcd",
};
pub const LOCKED_KEYS_MS: &str =
    "killed coordinator: time until all its keys are written again, ms";

// The section `operations`.
pub const IDLE_PERCENT: &str = "CPU time of three idle nodes, % of one core";

// The section `scale`. Its other setups are named after their shapes.
pub const EVEN_RATE: &str = "3x1, fixed rate";

// The section `resize`.
pub const GROWN: &str = "grown";
pub const NEW: &str = "new";
pub const RESIZE_MEMORY_MIB: u32 = 512;
pub const FAILED_WRITES: &str = "failed requests";
pub const LOST_ROWS: &str = "missing or wrong rows";
pub const RESENT_PERCENT: &str = "bytes of an interrupted copy that were sent again, %";
/// These have one name for six nodes, and one for three.
pub const IMBALANCE_PERCENT: [&str; 2] = [
    "six nodes: largest deviation from equal data, %",
    "three nodes: largest deviation from equal data, %",
];
pub const MOST_LED: [&str; 2] = [
    "six nodes: most shards that a node leads",
    "three nodes: most shards that a node leads",
];
