//! The tuning constants of this crate.

use std::time::Duration;

/// The interval of requests for closed timestamps. Bounded-staleness reads usually return data of about this age.
pub(crate) const CLOSED_TS_REQUEST_INTERVAL: Duration = Duration::from_millis(200);
/// How often a node checks whether it must request closed timestamps again, while all of its shards hibernate.
pub(crate) const CLOSED_TS_IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// The time for which the leader waits for concurrent writes in a shard. If these writes take longer, the
/// reply omits the shard.
pub(crate) const CLOSED_TS_BARRIER_TIMEOUT: Duration = Duration::from_millis(100);
pub(crate) const CLOSED_TS_ORACLE_TIMEOUT: Duration = Duration::from_millis(500);
/// How long the request and the reply may take on the network. The time limits for the leader are added to this time.
pub(crate) const CLOSED_TS_NETWORK_TIMEOUT: Duration = Duration::from_millis(300);
/// The time limit for getting a new timestamp for a bounded-staleness read. Such a read needs a new timestamp
/// only if no closed timestamp of the replica is recent enough. The limit is short, because another replica
/// may be able to serve the read.
pub(crate) const FRESH_TIMEOUT: Duration = Duration::from_millis(500);
/// The maximum number of replicas that one request reads.
pub(crate) const MAX_READ_SHARDS: usize = 16;
