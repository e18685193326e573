//! The tuning constants of this crate.

// --- Hedged reads ---
/// The number of replies that are needed to compute the delay of `HedgeAfter::Auto`.
pub(crate) const MIN_HEDGE_REPLIES: u64 = 64;
/// The delay of `HedgeAfter::Auto` is this percentile of the recent latencies.
pub(crate) const AUTO_HEDGE_PERCENT: u64 = 95;
/// When the histogram contains this number of latencies, all counts are halved, so that old latencies lose weight.
pub(crate) const HALVE_AFTER: u64 = 1024;
/// The maximum credit for hedged reads. A hedged read costs 100, so up to 10 hedged reads can be sent at once.
pub(crate) const MAX_CREDIT_PERCENT: u64 = 1000;

// --- Latencies and queues ---
/// The period over which a node's latency is averaged. Older replies have little weight.
pub(crate) const LATENCY_WINDOW_US: f64 = 1e6;
/// The maximum weight of one reply in the mean latency. Without this limit, the first reply after a long
/// break would replace the mean.
pub(crate) const MAX_REPLY_WEIGHT: f64 = 0.3;
/// The minimum number of replies before a node's mean latency is used.
pub(crate) const MIN_LATENCY_REPLIES: u32 = 3;
/// A node's mean latency is ignored for this time after the node's first reply, and again after it was
/// readmitted. The node has little load at first, so its first replies are faster than later ones.
pub(crate) const SETTLED_US: u64 = 1_000_000;
/// The first replies of a node have a higher weight in its mean latency: the n-th reply has a weight of at
/// least 1/n. This is the number of these replies.
pub(crate) const INITIAL_REPLIES: u32 = 10;
/// The half-life of old measurements. When nodes are compared, a node's measured latency and load are halved
/// for each period of this length since its last reply.
pub(crate) const HALF_LIFE_US: f64 = 2e6;
/// The number of a node's slow replies is halved for each period of this length since the last slow reply.
pub(crate) const SLOW_HALF_LIFE_US: f64 = 20e6;
/// The constants of `queue_bound`. A queue is clearly longer than another queue of length `q` if it exceeds
/// `1.5q + min(1.5q, 32) + 8`. This is `3q + 8` for short queues, and `1.5q + 40` for long ones.
///
/// The constant 8 allows for random differences between short queues. The factor 3 allows for followers: a
/// read takes twice as long at a follower, so a follower has about twice as many reads in flight as an
/// equally busy leader. With long queues, this difference disappears, because reads then spend most of their
/// time waiting for each other. So a factor of 1.5 is enough.
pub(crate) const QUEUE_FACTOR: f64 = 1.5;
pub(crate) const QUEUE_EXCESS: f64 = 8.0;
pub(crate) const MAX_QUEUE_EXCESS: f64 = 32.0;

// --- Ejection ---
/// The constants of `outlier_bound`. If the other replicas have a latency of `x`, a node is an outlier
/// above `2x + min(2x + 2 ms, 6 ms)`. Differences of up to 2 ms don't matter.
pub(crate) const OUTLIER_FACTOR: f64 = 2.0;
pub(crate) const OUTLIER_EXCESS_US: f64 = 2_000.0;
pub(crate) const MAX_EXCESS_US: f64 = 6_000.0;
/// The recorded minimum latency of a node rises slowly towards its current latency. This is the time in which
/// the difference shrinks to about a third.
pub(crate) const MIN_LATENCY_WINDOW_US: f64 = 60e6;
/// A node is ejected if its number of slow replies reaches this limit and its mean latency is high too. The
/// number can be a fraction, because old slow replies count less; see [`SLOW_HALF_LIFE_US`].
pub(crate) const SLOW_REPLIES_TO_EJECT: f64 = 2.5;
/// A node is ejected if it has not replied to any read for this time, while other nodes have.
pub(crate) const SILENT_US: u64 = 1_000_000;
/// A node is ejected after this many failures in a row.
pub(crate) const FAILURES_TO_EJECT: u32 = 3;
/// A node is ejected if at least this share of its recent reads has failed.
pub(crate) const FAILURE_RATIO_TO_EJECT: f64 = 0.5;
/// The weight of one read in the share of failed reads. With 0.05, about the last 20 reads count.
pub(crate) const FAILURE_RATIO_WEIGHT: f64 = 0.05;
/// A node is avoided for this time after a failure. The time doubles with the second and the third failure in a row.
pub(crate) const AVOIDED_US: u64 = 1_000_000;
/// The minimum number of reads per second at which a client ejects slow nodes. A client with fewer reads would send too few
/// probes to readmit an ejected node soon. Such a client still avoids nodes whose recent replies were slow.
pub(crate) const MIN_READS_FOR_EJECTION: f64 = 10.0;
/// The period over which the number of reads per second is averaged.
pub(crate) const READ_RATE_WINDOW_S: f64 = 2.0;

// --- Probes and readmission ---
/// The minimum load ratio in `PeerStats::probe_bound_us`: the load of a probed node, divided by the load of
/// another replica. A node with less load should reply faster, so a lower ratio means a lower latency limit.
pub(crate) const MIN_LOAD_SHARE: f64 = 0.25;
/// The number of good probes that readmit a slow node after its first ejection.
pub(crate) const SLOW_PROBES: u32 = 12;
/// Each further ejection raises the required number of good probes by this number.
pub(crate) const SLOW_PROBES_STEP: u32 = 6;
/// The number of ejections after which the required number of good probes no longer increases.
pub(crate) const MAX_EJECTION_LEVEL: u32 = 3;
/// For each period of this length without an ejection, one earlier ejection of a node is forgotten.
pub(crate) const LEVEL_DECAY_US: u64 = 30_000_000;
/// The number of good probes that a bad probe cancels out.
pub(crate) const BAD_PROBE_PENALTY: u32 = 8;
/// A slow node is readmitted early if it had no bad probe for this time, and at least
/// [`QUICK_READMIT_PROBES`] good probes since its ejection.
pub(crate) const QUICK_READMIT_US: u64 = 3_000_000;
pub(crate) const QUICK_READMIT_PROBES: u32 = 5;
/// The minimum time between two probes of a node.
pub(crate) const PROBE_GAP_US: u64 = 25_000;
/// The maximum random time that is added to [`PROBE_GAP_US`]. Without it, all probes could fall between the
/// regular pauses of a node.
pub(crate) const PROBE_JITTER_US: u64 = 150_000;
/// A probe is due after this number of reads. A probe is a copy of a read, so this limits the additional
/// load. If the client makes few reads, a probe is due after [`PROBE_FAILING_US`] or [`PROBE_SLOW_US`].
pub(crate) const PROBE_READS: u32 = 12;
/// The time after which a probe of a failing node is due. It is shorter than for a slow or overloaded node,
/// because a probe of a failing node causes less load.
pub(crate) const PROBE_FAILING_US: u64 = 4_000_000;
/// The time after which a probe of a slow or overloaded node is due.
pub(crate) const PROBE_SLOW_US: u64 = 10_000_000;
/// After this time, a probe without a result is ignored, and another probe can be sent.
pub(crate) const PROBE_TIMEOUT_US: u64 = 10_000_000;

// --- Reports of slow nodes ---
/// Each reply lists the nodes that the cluster considers slow. A node no longer counts as slow if no reply
/// has listed it for this time.
pub(crate) const SLOW_REPORT_US: u64 = 10_000_000;
/// A node counts as slow if more than this share of the recent replies report it as slow. So if one of three
/// nodes sends false reports about a healthy node, the healthy node is still used.
pub(crate) const SLOW_REPORT_SHARE: f64 = 0.7;
/// The weight of a report about slow nodes is halved in this time. A client that reads once per second therefore acts on
/// the latest report alone. A client that reads often acts only if most of the recent replies agree.
pub(crate) const REPORT_HALF_LIFE_US: f64 = 250e3;
