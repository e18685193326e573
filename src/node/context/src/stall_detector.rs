//! Detects nodes that stall, so that clients can avoid them.
//!
//! If a node is paused repeatedly, or runs on an overloaded machine, most reads are fast, but some are very
//! slow. A client that reads rarely can't detect this, but the node itself can: its timers fire late. Nodes
//! send each other their measurements. Each reply to a read tells the client which nodes are slow.
//!
//! ```text
//! timer due    0 ms   10 ms   20 ms   30 ms
//! timer fires  0 ms   10 ms   20 ms             85 ms: a stall of 55 ms
//! ```
//!
//! A *report* is the share of the last two seconds for which one node was stalled. A node sends its own report, and
//! forwards the *direct* ones: those that it has received from the nodes that they describe.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::tuning;
use kvorum_types::NodeId;

/// Measures the stalls of this process. The caller passes the current time, so that tests can simulate it.
#[derive(Default, Debug)]
struct StallDetector {
    /// The time for which the next tick is planned.
    due: Option<Instant>,
    /// When each recent stall ended, and how long it was.
    recent: VecDeque<(Instant, Duration)>,
}

impl StallDetector {
    /// Records how late the timer has fired, and returns the time of the next tick. The interval until then
    /// is `quiet_tick` if there are no recent stalls, otherwise `STALL_TICK`.
    fn tick(&mut self, now: Instant, quiet_tick: Duration) -> Instant {
        if let Some(due) = self.due {
            let late = now.saturating_duration_since(due);
            if late > tuning::MIN_STALL {
                self.recent.push_back((now, late));
            }
        }

        while let Some((ended_at, _)) = self.recent.front()
            && now.saturating_duration_since(*ended_at) > tuning::STALL_WINDOW
        {
            self.recent.pop_front();
        }

        let interval = if self.recent.is_empty() {
            quiet_tick
        } else {
            tuning::STALL_TICK
        };
        let due = now + interval;
        self.due = Some(due);
        due
    }

    /// The share of the window for which the process was stalled, in permille.
    fn permille(&self, now: Instant) -> u32 {
        let mut stalled = Duration::ZERO;
        for (ended_at, stall) in &self.recent {
            if now.saturating_duration_since(*ended_at) <= tuning::STALL_WINDOW {
                stalled += *stall;
            }
        }
        let permille =
            stalled.min(tuning::STALL_WINDOW).as_millis() * 1000 / tuning::STALL_WINDOW.as_millis();
        u32::try_from(permille).unwrap_or(1000)
    }
}

/// For each node, the share of the last `STALL_WINDOW` for which it was stalled, in permille.
pub type StallReports = Vec<(NodeId, u32)>;

#[derive(Clone, Copy)]
struct StallReport {
    permille: u32,
    received_at: Instant,
    /// Whether the report came directly from the node that it describes. Only direct reports are forwarded.
    /// Otherwise, nodes would forward an old report to each other forever.
    is_direct: bool,
}

impl StallReport {
    fn is_fresh(&self, now: Instant) -> bool {
        now.saturating_duration_since(self.received_at) <= tuning::STALL_REPORT_TTL
    }
}

/// The stalls of this node and its peers.
#[derive(Default)]
pub struct NodeHealth {
    own: NodeId,
    stalls: Mutex<StallDetector>,
    others: Mutex<BTreeMap<NodeId, StallReport>>,
    /// The ids of the slow nodes, as of the last `refresh`.
    slow: Mutex<Arc<[u64]>>,
    /// When the last reports were sent.
    reports_sent_at: Mutex<Option<Instant>>,
}

impl NodeHealth {
    pub fn new(own: NodeId) -> Self {
        Self {
            own,
            ..Self::default()
        }
    }

    /// Returns the reports to send to peers: the measurement of this node, and the reports that peers have
    /// sent about themselves. Also records that reports are in use, which keeps the timer from slowing to `IDLE_TICK`.
    pub fn reports(&self) -> StallReports {
        *self.reports_sent_at.lock() = Some(Instant::now());
        self.valid_reports(|report| report.is_direct)
    }

    /// Returns the interval of the timer if there are no recent stalls.
    fn quiet_tick(&self) -> Duration {
        match *self.reports_sent_at.lock() {
            Some(sent_at) if sent_at.elapsed() <= tuning::STALL_REPORT_TTL => {
                Duration::from_millis(rand::random_range(tuning::QUIET_TICK_MS))
            }
            _ => tuning::IDLE_TICK,
        }
    }

    fn valid_reports(&self, filter: impl Fn(&StallReport) -> bool) -> StallReports {
        let now = Instant::now();
        let others = self.others.lock();
        let mut reports = StallReports::new();
        for (node, report) in others.iter() {
            if report.is_fresh(now) && filter(report) {
                reports.push((*node, report.permille));
            }
        }
        reports.push((self.own, self.stalls.lock().permille(now)));
        reports
    }

    /// Stores the reports from the peer `from`. A report about a third node is ignored if there is a recent
    /// report from that node itself.
    pub fn receive(&self, from: NodeId, reports: &StallReports) {
        let now = Instant::now();
        let mut others = self.others.lock();
        for &(node, permille) in reports {
            if node == self.own {
                continue;
            }
            let is_direct = node == from;
            let known = others.get(&node);
            let has_direct = known.is_some_and(|report| report.is_direct && report.is_fresh(now));
            if is_direct || !has_direct {
                let report = StallReport {
                    permille,
                    received_at: now,
                    is_direct,
                };
                others.insert(node, report);
            }
        }
        others.retain(|_, report| report.is_fresh(now));
        drop(others);

        self.refresh();
    }

    /// Determines the slow nodes again. This is necessary even without new reports, because old reports
    /// expire.
    pub fn refresh(&self) {
        let slow = slow_among(&self.valid_reports(|_| true));
        *self.slow.lock() = slow.iter().map(|node| node.0).collect();
    }

    /// The nodes that clients should avoid at the moment.
    pub fn slow_nodes(&self) -> Arc<[u64]> {
        Arc::clone(&self.slow.lock())
    }
}

/// Returns the slow nodes. A slow node exceeds `SLOW_PERMILLE`, and was stalled at least `BETTER_FACTOR`
/// times as long as the best node.
fn slow_among(reports: &StallReports) -> Vec<NodeId> {
    let shares = reports.iter().map(|(_, permille)| *permille);
    let best = shares.min().unwrap_or(0);

    let mut slow = Vec::new();
    for &(node, permille) in reports {
        if permille > tuning::SLOW_PERMILLE && best <= permille / tuning::BETTER_FACTOR {
            slow.push(node);
        }
    }
    slow
}

/// Measures the stalls of this process. Never returns.
pub async fn run(health: Arc<NodeHealth>) {
    let mut due = Instant::now();
    loop {
        tokio::time::sleep_until(due).await;
        let quiet_tick = health.quiet_tick();
        due = health.stalls.lock().tick(Instant::now(), quiet_tick);
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::SmallRng;
    use rand::{RngExt, SeedableRng};

    use super::*;
    use crate::tuning::{QUIET_TICK_MS, SLOW_PERMILLE, STALL_TICK, STALL_WINDOW};

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    #[tokio::test]
    async fn pauses_are_measured_and_scheduler_delays_are_ignored() {
        let start = Instant::now();
        let mut paused = StallDetector::default();
        let mut busy = StallDetector::default();
        for round in 0..40 {
            for tick in 0..5 {
                paused.tick(start + ms(round * 100 + tick * 10), STALL_TICK);
            }
            for tick in 0..10 {
                busy.tick(
                    start + ms(round * 100 + tick * 10 + tick % 2 * 7),
                    STALL_TICK,
                );
            }
        }
        let now = start + ms(4_000);
        assert!(
            (400..=600).contains(&paused.permille(now)),
            "{}",
            paused.permille(now)
        );
        assert_eq!(busy.permille(now), 0);
        assert_eq!(
            paused.permille(now + STALL_WINDOW * 2),
            0,
            "old stalls are forgotten"
        );
    }

    /// Simulates a process that is paused in the second half of every period. Returns the time after which it
    /// counts as slow, in milliseconds.
    fn time_until_slow(period_ms: u64, mut random: SmallRng) -> u64 {
        let start = Instant::now();
        let mut detector = StallDetector::default();
        let mut now_ms = 0;
        while detector.permille(start + ms(now_ms)) <= SLOW_PERMILLE {
            assert!(
                now_ms < 10_000,
                "pauses with a period of {period_ms} ms are never detected"
            );
            let quiet_tick = ms(random.random_range(QUIET_TICK_MS));
            let due = detector.tick(start + ms(now_ms), quiet_tick);
            let due_ms = due.duration_since(start).as_millis() as u64;
            // If the timer is due during a pause, it fires only when the process is resumed.
            let is_paused = due_ms % period_ms >= period_ms / 2;
            now_ms = if is_paused {
                due_ms.next_multiple_of(period_ms)
            } else {
                due_ms
            };
        }
        now_ms
    }

    #[tokio::test]
    async fn regular_pauses_are_detected_although_the_timer_is_slow_at_first() {
        for period_ms in [60, 75, 100, 150, 400] {
            for seed in 0..100 {
                let detected_ms = time_until_slow(period_ms, SmallRng::seed_from_u64(seed));
                assert!(
                    detected_ms <= 2_500,
                    "period of {period_ms} ms, seed {seed}: {detected_ms} ms"
                );
            }
        }
    }

    #[tokio::test]
    async fn the_timer_is_slow_until_there_is_a_stall() {
        let start = Instant::now();
        let mut detector = StallDetector::default();
        let quiet_tick = ms(80);
        assert_eq!(detector.tick(start, quiet_tick), start + ms(80));
        assert_eq!(detector.tick(start + ms(81), quiet_tick), start + ms(161));
        assert_eq!(
            detector.tick(start + ms(200), quiet_tick),
            start + ms(210),
            "39 ms late"
        );
        let later = start + ms(200) + STALL_WINDOW + ms(1);
        detector.due = Some(later);
        assert_eq!(
            detector.tick(later, quiet_tick),
            later + ms(80),
            "the stall is no longer recent"
        );
    }

    #[test]
    fn a_node_is_slow_only_in_comparison_with_others() {
        let a = NodeId(1);
        let b = NodeId(2);
        let c = NodeId(3);
        assert_eq!(slow_among(&vec![(a, 10), (b, 500), (c, 20)]), [b]);
        assert!(
            slow_among(&vec![(a, 400), (b, 500), (c, 450)]).is_empty(),
            "all are equally slow"
        );
        assert!(
            slow_among(&vec![(a, 0), (b, 150)]).is_empty(),
            "not slow enough"
        );
        assert!(slow_among(&Vec::new()).is_empty());
    }

    #[tokio::test]
    async fn direct_reports_take_precedence_over_forwarded_ones() {
        let health = NodeHealth::new(NodeId(1));
        health.receive(NodeId(2), &vec![(NodeId(2), 0), (NodeId(3), 600)]);
        assert_eq!(*health.slow_nodes(), [3], "a forwarded report");
        health.receive(NodeId(3), &vec![(NodeId(3), 0), (NodeId(2), 600)]);
        assert!(
            health.slow_nodes().is_empty(),
            "both nodes have sent direct reports"
        );
        health.receive(NodeId(2), &vec![(NodeId(1), 900)]);
        assert!(
            health.slow_nodes().is_empty(),
            "this node knows its own stalls"
        );
        health.receive(NodeId(2), &vec![(NodeId(4), 700)]);
        assert!(
            health.reports().iter().all(|(node, _)| *node != NodeId(4)),
            "forwarded only once"
        );
    }
}
