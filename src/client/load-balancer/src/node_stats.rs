//! Statistics about one node, and the decision whether it is ejected. This module does no I/O and reads no
//! clock.
//!
//! This is *outlier ejection*, as in Envoy's [outlier detection]. Envoy readmits a host after a time that
//! grows with each ejection. We readmit a node after enough good probes.
//!
//! ```text
//!            failures, or slow for some time
//! in use  --------------------------------->  ejected: gets copies of reads as probes
//!         <---------------------------------
//!            enough good probes
//! ```
//!
//! Three mechanisms keep reads away from a node. It is *ejected* as shown above. It is *avoided* for a few seconds after
//! a failure, even without an ejection. And it is *reported slow* if most recent replies say that the cluster considers
//! it slow. A node's *peers* are the other replicas with which it is compared.
//!
//! There are three counts of reads in flight. `in_flight` has only those of this client. The *load* is the number from
//! all clients, which the node reports with each reply. The *queue* is the larger of the two.
//!
//! A *probe* is a copy of a read whose result only goes into these statistics. It is *good* if it succeeds, and for a
//! node that was ejected for its latency, if it is also fast. An ejected node still gets real reads if there is no
//! better replica. Their results count as probes too.
//!
//! [outlier detection]: https://www.envoyproxy.io/docs/envoy/latest/intro/arch_overview/upstream/outlier

use crate::tuning;

#[derive(Clone, Copy, PartialEq, Eq, Debug, derive_more::Display)]
pub enum ReadFailure {
    /// The read never reached the node.
    #[display("the node was unreachable")]
    Unreachable,
    /// The node rejected the read because it was overloaded.
    #[display("the node was overloaded")]
    Overloaded,
    /// There was no reply. The read may have reached the node.
    #[display("the node did not reply")]
    NoReply,
    /// The node could not serve reads, because its data was too old or it knew no leader.
    #[display("the node could not serve reads")]
    Stale,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReadOutcome {
    Answered {
        /// `None` for reads that take longer at every node, such as a page with many rows. Such a probe counts as fast.
        latency_us: Option<u64>,
        /// The number of reads in flight that the node reported, or 0 if it reported none.
        load: u32,
    },
    Failed(ReadFailure),
    /// The read was not sent, the client stopped waiting, or the result says nothing about the node. Not a failure.
    Cancelled {
        waited_us: u64,
    },
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum EjectionCause {
    /// Too many reads failed, the last one for this reason.
    Failures(ReadFailure),
    Slow {
        latency_us: u64,
        /// The maximum latency of a healthy node, derived from the latency of the other replicas.
        bound_us: u64,
    },
    /// The node did not reply to any read, while other nodes did.
    Silent { waited_us: u64 },
}

#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) struct Ejection {
    pub(super) cause: EjectionCause,
    pub(super) since_us: u64,
    pub(super) good_probes: u32,
    pub(super) needed_probes: u32,
    /// The time of the last bad probe. Before the first bad probe, this is the time of the ejection.
    last_bad_us: u64,
    /// The time of the last good probe that was counted. Before the first good probe, this is the time of the
    /// ejection.
    last_counted_us: u64,
}

impl Ejection {
    pub(super) fn is_for_latency(&self) -> bool {
        !matches!(self.cause, EjectionCause::Failures(_))
    }

    /// Returns whether a probe is good. A node that was ejected for its latency must not only reply, but also be about as
    /// fast as `peers`, if those are known.
    fn is_good(&self, probe: ProbeResult, peers: Option<PeerStats>) -> bool {
        let ProbeResult::Answered { latency_us, load } = probe else {
            return false;
        };
        match peers {
            Some(peers) if self.is_for_latency() => {
                latency_us as f64 <= peers.probe_bound_us(f64::from(load))
            }
            _ => true,
        }
    }

    /// A failing node loses all its good probes, and a slow node only some.
    fn count_bad_probe(&mut self, now_us: u64) {
        self.last_bad_us = now_us;
        self.good_probes = if self.is_for_latency() {
            self.good_probes.saturating_sub(tuning::BAD_PROBE_PENALTY)
        } else {
            0
        };
    }

    /// Returns whether the node has had enough good probes. A slow node needs fewer if it had no recent bad one.
    fn may_end(&self, now_us: u64) -> bool {
        if self.good_probes >= self.needed_probes {
            return true;
        }
        self.is_for_latency()
            && self.good_probes >= tuning::QUICK_READMIT_PROBES
            && now_us.saturating_sub(self.last_bad_us) >= tuning::QUICK_READMIT_US
    }
}

/// The result of a probe, or of a real read that counts as one.
#[derive(Clone, Copy)]
enum ProbeResult {
    Answered { latency_us: u64, load: u32 },
    Failed,
}

/// The part of a node's statistics that is needed to compare other nodes with it.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) struct PeerStats {
    pub(super) mean_latency_us: f64,
    pub(super) min_latency_us: f64,
    pub(super) load: f64,
}

impl PeerStats {
    /// Returns the maximum latency at which a probe counts as good. This limit is based on the latency of
    /// another replica (`self`). It is lower if the probed node has less load (`load`) than that replica.
    fn probe_bound_us(&self, load: f64) -> f64 {
        // Treat the peer's latency above its minimum as time in its queue. A node with a share of the peer's load should
        // need only that share of this time.
        let share = if self.load > load {
            (load / self.load).max(tuning::MIN_LOAD_SHARE)
        } else {
            1.0
        };
        outlier_bound(self.min_latency_us + (self.mean_latency_us - self.min_latency_us) * share)
    }
}

/// A count of reports. The weight of each report decreases with its age.
#[derive(Clone, Debug, Default)]
pub(super) struct DecayingCount {
    count: f64,
    at_us: u64,
}

impl DecayingCount {
    fn at(&self, now_us: u64) -> f64 {
        decayed(
            self.count,
            now_us.saturating_sub(self.at_us),
            tuning::REPORT_HALF_LIFE_US,
        )
    }

    pub(super) fn add(&mut self, now_us: u64) -> f64 {
        self.count = self.at(now_us) + 1.0;
        self.at_us = now_us;
        self.count
    }
}

/// The statistics of one node. All times are in microseconds of the caller's clock.
#[derive(Clone, Debug, Default)]
pub(super) struct NodeStats {
    pub(super) in_flight: u32,
    /// The time since which the node has not replied, although reads were in flight. Only valid while
    /// `in_flight` is not zero.
    unanswered_since_us: u64,
    pub(super) last_reply_us: u64,
    reply_count: u32,
    mean_latency_us: f64,
    min_latency_us: f64,
    /// The smoothed number of reads in flight that the node has reported, from all clients.
    load: f64,
    /// The number of replies above [`bound_us`](Self::bound_us), as of `last_slow_us`. Older ones count less. These are
    /// the client's own measurements, whereas `slow_reports` counts what other nodes say.
    slow_replies: f64,
    last_slow_us: u64,
    /// The number of consecutive failures.
    pub(super) failures: u32,
    last_failure_us: u64,
    failure_ratio: f64,
    /// The statistics of the replica with which this node was last compared.
    pub(super) peers: Option<PeerStats>,
    pub(super) ejected: Option<Ejection>,
    /// The number of recent ejections, up to `MAX_EJECTION_LEVEL`. A higher level needs more good probes for a readmission.
    ejection_level: u32,
    /// The time of the first reply after the node was first used or readmitted. As long as there is no reply
    /// after a readmission, this is the time of the readmission.
    in_use_since_us: u64,
    /// When the probe in flight was sent, if there is one.
    probe_sent_us: Option<u64>,
    /// When the last probe was sent. Before the first one, this is the time of the ejection.
    last_probe_us: u64,
    /// No probe is sent before this time, even if one is due.
    next_probe_us: u64,
    reads_since_probe: u32,
    /// The number of recent replies that reported this node as slow.
    slow_reports: DecayingCount,
    last_slow_report_us: u64,
    /// The time until which the node counts as slow. Further reports can change this time.
    pub(super) reported_slow_until_us: u64,
}

/// Returns `value` after exponential decay: it halves with every `half_life_us` of its age.
fn decayed(value: f64, age_us: u64, half_life_us: f64) -> f64 {
    value * (-(age_us as f64) / half_life_us).exp2()
}

impl NodeStats {
    pub(super) fn sent(&mut self, now_us: u64) {
        if self.in_flight == 0 {
            self.unanswered_since_us = now_us;
        }
        self.in_flight = self.in_flight.saturating_add(1);
    }

    pub(super) fn read_ended(&mut self, now_us: u64, outcome: ReadOutcome) {
        self.in_flight = self.in_flight.saturating_sub(1);
        match outcome {
            ReadOutcome::Answered { latency_us, load } => self.answered(now_us, latency_us, load),
            ReadOutcome::Failed(kind) => self.failed(now_us, kind),
            ReadOutcome::Cancelled { waited_us } => self.cancelled(now_us, waited_us),
        }
    }

    fn answered(&mut self, now_us: u64, latency_us: Option<u64>, load: u32) {
        self.unanswered_since_us = now_us;
        self.failures = 0;
        self.failure_ratio -= self.failure_ratio * tuning::FAILURE_RATIO_WEIGHT;
        if let Some(latency_us) = latency_us {
            self.record_reply(now_us, latency_us, load);
            self.record_probe(
                now_us,
                now_us.saturating_sub(latency_us),
                ProbeResult::Answered { latency_us, load },
            );
        }
    }

    fn cancelled(&mut self, now_us: u64, waited_us: u64) {
        // The latency of a cancelled read is unknown, but it is at least `waited_us`. Record this value only
        // if it is above the mean. Otherwise, it could wrongly lower the mean.
        if self.reply_count > 0 && waited_us as f64 > self.mean_latency_us {
            self.record_latency(now_us, waited_us);
        }
    }

    fn failed(&mut self, now_us: u64, kind: ReadFailure) {
        self.unanswered_since_us = now_us;
        self.record_failure(now_us);
        self.failure_ratio += (1.0 - self.failure_ratio) * tuning::FAILURE_RATIO_WEIGHT;
        if self.ejected.is_none()
            && (self.failures >= tuning::FAILURES_TO_EJECT
                || self.failure_ratio >= tuning::FAILURE_RATIO_TO_EJECT)
        {
            self.eject(now_us, EjectionCause::Failures(kind));
        }
        self.record_probe(now_us, now_us, ProbeResult::Failed);
    }

    fn record_failure(&mut self, now_us: u64) {
        self.failures = self.failures.saturating_add(1);
        self.last_failure_us = now_us;
    }

    pub(super) fn probe_ended(&mut self, now_us: u64, outcome: ReadOutcome) {
        let Some(sent_us) = self.probe_sent_us.take() else {
            return;
        };
        match outcome {
            ReadOutcome::Answered { latency_us, load } => {
                // A probe whose latency can't be compared counts as fast.
                let latency_us = latency_us.unwrap_or(0);
                self.failures = 0;
                self.record_reply(now_us, latency_us, load);
                self.record_probe(now_us, sent_us, ProbeResult::Answered { latency_us, load });
            }
            ReadOutcome::Failed(_) => {
                self.record_failure(now_us);
                self.record_probe(now_us, sent_us, ProbeResult::Failed);
            }
            ReadOutcome::Cancelled { .. } => {}
        }
    }

    fn record_reply(&mut self, now_us: u64, latency_us: u64, load: u32) {
        let load = f64::from(load);
        let before = self.decayed_load(now_us);
        // Follow a rising load at once, but a falling load only halfway.
        self.load = if load > before {
            load
        } else {
            (before + load) / 2.0
        };
        self.record_latency(now_us, latency_us);
    }

    /// Updates the mean latency, which is a mean over time: each reply is weighted by the time since the
    /// previous reply.
    fn record_latency(&mut self, now_us: u64, latency_us: u64) {
        let latency = latency_us as f64;
        let since = now_us.saturating_sub(self.last_reply_us) as f64;
        let mut weight =
            (1.0 - (-since / tuning::LATENCY_WINDOW_US).exp()).min(tuning::MAX_REPLY_WEIGHT);
        if self.reply_count < tuning::INITIAL_REPLIES {
            weight = weight.max(1.0 / f64::from(self.reply_count + 1));
        }

        self.mean_latency_us += (latency - self.mean_latency_us) * weight;
        // The minimum follows a faster reply at once, and drifts slowly towards slower ones.
        let rise = (since / tuning::MIN_LATENCY_WINDOW_US).min(tuning::MAX_REPLY_WEIGHT);
        self.min_latency_us = if self.reply_count == 0 {
            latency
        } else {
            latency.min(self.min_latency_us + (latency - self.min_latency_us) * rise)
        };

        // If several reads are in flight while the node stalls, they count as one slow reply.
        let sent_us = now_us.saturating_sub(latency_us);
        if self.bound_us().is_some_and(|bound| latency > bound) && sent_us >= self.last_slow_us {
            let age_us = now_us.saturating_sub(self.last_slow_us);
            self.slow_replies = decayed(self.slow_replies, age_us, tuning::SLOW_HALF_LIFE_US) + 1.0;
            self.last_slow_us = now_us;
        }

        if self.reply_count == 0 {
            self.in_use_since_us = now_us;
        }
        self.reply_count = self.reply_count.saturating_add(1);
        self.last_reply_us = now_us;
    }

    /// Counts the result of a read as a good or bad probe, if the node is ejected. Readmits the node after
    /// enough good probes. The read was sent at `sent_us`, and is ignored if that was before the ejection.
    fn record_probe(&mut self, now_us: u64, sent_us: u64, probe: ProbeResult) {
        let Some(ejection) = &mut self.ejected else {
            return;
        };
        if sent_us < ejection.since_us {
            return;
        }
        if !ejection.is_good(probe, self.peers) {
            ejection.count_bad_probe(now_us);
            return;
        }

        // Good replies that arrive at almost the same time count as one probe.
        if now_us.saturating_sub(ejection.last_counted_us) < tuning::PROBE_GAP_US {
            return;
        }
        ejection.last_counted_us = now_us;
        ejection.good_probes += 1;
        if ejection.may_end(now_us) {
            self.readmit(now_us);
        }
    }

    fn readmit(&mut self, now_us: u64) {
        self.ejected = None;
        self.in_use_since_us = now_us;
        self.failure_ratio = 0.0;
        self.reply_count = 0;
        // Keep a part of the history, but so little that one more slow reply is needed for another ejection.
        self.slow_replies = self.slow_replies.min(tuning::SLOW_REPLIES_TO_EJECT - 1.0);
    }

    pub(super) fn eject(&mut self, now_us: u64, cause: EjectionCause) {
        // Each ejection raises the level, and a long time in use lowers it. A higher level needs more good probes.
        let forgotten = now_us.saturating_sub(self.in_use_since_us) / tuning::LEVEL_DECAY_US;
        let level = self
            .ejection_level
            .saturating_sub(u32::try_from(forgotten).unwrap_or(u32::MAX));
        self.ejection_level = (level + 1).min(tuning::MAX_EJECTION_LEVEL);
        let needed_probes = match cause {
            EjectionCause::Failures(_) => 1 << (self.ejection_level - 1),
            EjectionCause::Slow { .. } | EjectionCause::Silent { .. } => {
                tuning::SLOW_PROBES + tuning::SLOW_PROBES_STEP * (self.ejection_level - 1)
            }
        };
        self.ejected = Some(Ejection {
            cause,
            since_us: now_us,
            good_probes: 0,
            needed_probes,
            last_bad_us: now_us,
            last_counted_us: now_us,
        });
        self.last_probe_us = now_us;
        self.next_probe_us = now_us + tuning::PROBE_GAP_US;
        self.reads_since_probe = 0;
    }

    /// Records whether a reply listed this node as slow, and updates whether the node counts as slow.
    /// `reports` is the number of recent replies, including this one.
    pub(super) fn update_slow_reports(&mut self, now_us: u64, is_listed: bool, reports: f64) {
        if is_listed {
            self.slow_reports.add(now_us);
            self.last_slow_report_us = now_us;
        } else if !self.is_reported_slow(now_us) {
            return;
        }
        let is_slow = self.slow_reports.at(now_us) > reports * tuning::SLOW_REPORT_SHARE;
        self.reported_slow_until_us = if is_slow {
            self.last_slow_report_us + tuning::SLOW_REPORT_US
        } else {
            0
        };
    }

    pub(super) fn is_reported_slow(&self, now_us: u64) -> bool {
        now_us < self.reported_slow_until_us
    }

    /// Returns the latency above which a reply counts as slow. It depends on the latency of the other replicas.
    fn bound_us(&self) -> Option<f64> {
        self.peers.map(|peers| outlier_bound(peers.mean_latency_us))
    }

    /// Returns this node's statistics for comparison with another replica. Returns `None` if the statistics
    /// are based on too few replies; see [`is_settled`](Self::is_settled).
    pub(super) fn as_peer(&self, now_us: u64) -> Option<PeerStats> {
        let Self {
            mean_latency_us,
            min_latency_us,
            load,
            ..
        } = *self;
        self.is_settled(now_us).then_some(PeerStats {
            mean_latency_us,
            min_latency_us,
            load,
        })
    }

    /// Returns a reason to eject this node if it replies much more slowly than other nodes, or not at all.
    /// `peers_replied_us` is the time of the last reply from any other replica.
    pub(super) fn outlier(&self, now_us: u64, peers_replied_us: u64) -> Option<EjectionCause> {
        let bound_us = self.bound_us()?;
        let slow = decayed(
            self.slow_replies,
            now_us.saturating_sub(self.last_slow_us),
            tuning::SLOW_HALF_LIFE_US,
        );
        if slow >= tuning::SLOW_REPLIES_TO_EJECT && self.decayed_latency_us(now_us) > bound_us {
            return Some(EjectionCause::Slow {
                latency_us: self.mean_latency_us as u64,
                bound_us: bound_us as u64,
            });
        }
        let waited_us = self.unanswered_us(now_us);

        // If no other node replies either, the problem is probably on the client's side.
        let peers_reply = now_us.saturating_sub(peers_replied_us) < tuning::SILENT_US / 4;
        (waited_us >= tuning::SILENT_US && peers_reply)
            .then_some(EjectionCause::Silent { waited_us })
    }

    /// Returns whether this node is ejected and a probe is due. If so, records that a probe is in flight.
    /// When the probe has ended, call [`probe_ended`](Self::probe_ended).
    pub(super) fn take_probe(&mut self, now_us: u64, random: u64) -> bool {
        let Some(ejected) = &self.ejected else {
            return false;
        };
        self.reads_since_probe = self.reads_since_probe.saturating_add(1);
        if self
            .probe_sent_us
            .is_some_and(|sent_us| now_us.saturating_sub(sent_us) < tuning::PROBE_TIMEOUT_US)
        {
            return false;
        }

        let interval_us = match ejected.cause {
            EjectionCause::Failures(ReadFailure::Overloaded)
            | EjectionCause::Slow { .. }
            | EjectionCause::Silent { .. } => tuning::PROBE_SLOW_US,
            EjectionCause::Failures(_) => tuning::PROBE_FAILING_US,
        };
        let jitter_us = (random % interval_us) / 4;
        let is_due = self.reads_since_probe >= tuning::PROBE_READS
            || now_us.saturating_sub(self.last_probe_us) >= interval_us + jitter_us;
        if !is_due || now_us < self.next_probe_us {
            return false;
        }

        self.probe_sent_us = Some(now_us);
        self.last_probe_us = now_us;
        self.next_probe_us = now_us + tuning::PROBE_GAP_US + random % tuning::PROBE_JITTER_US;
        self.reads_since_probe = 0;
        true
    }

    /// Returns the mean latency. Returns `None` if it is based on too few replies; see
    /// [`is_settled`](Self::is_settled).
    pub(super) fn latency_us(&self, now_us: u64) -> Option<f64> {
        self.is_settled(now_us).then_some(self.mean_latency_us)
    }

    /// Returns whether at least three replies have arrived, the first of them at least a second ago. Replies
    /// before the node's last readmission don't count.
    fn is_settled(&self, now_us: u64) -> bool {
        self.reply_count >= tuning::MIN_LATENCY_REPLIES
            && now_us.saturating_sub(self.in_use_since_us) >= tuning::SETTLED_US
    }

    /// Returns the mean latency. It is halved for every two seconds since the last reply.
    pub(super) fn decayed_latency_us(&self, now_us: u64) -> f64 {
        decayed(
            self.mean_latency_us,
            now_us.saturating_sub(self.last_reply_us),
            tuning::HALF_LIFE_US,
        )
    }

    /// Returns how long reads have been in flight without any reply from this node, or 0 if no reads are in
    /// flight.
    pub(super) fn unanswered_us(&self, now_us: u64) -> u64 {
        if self.in_flight == 0 {
            0
        } else {
            now_us.saturating_sub(self.unanswered_since_us)
        }
    }

    /// Returns whether the node has left reads unanswered for longer than a healthy node needs to reply.
    pub(super) fn is_overdue(&self, now_us: u64) -> bool {
        self.bound_us()
            .is_some_and(|bound| self.unanswered_us(now_us) as f64 > bound)
    }

    /// Returns the time until which the node is avoided because of failures, or 0 if its last read succeeded.
    pub(super) fn avoided_until_us(&self) -> u64 {
        match self.failures {
            0 => 0,
            failures => self.last_failure_us + (tuning::AVOIDED_US << (failures - 1).min(2)),
        }
    }

    /// Returns the estimated number of reads in flight at the node, from all clients.
    pub(super) fn queue(&self) -> f64 {
        self.load.max(f64::from(self.in_flight))
    }

    /// Returns the estimated number of reads in flight at the node, from all clients. The number that the
    /// node reported is halved for every two seconds since its last reply.
    pub(super) fn decayed_queue(&self, now_us: u64) -> f64 {
        self.decayed_load(now_us).max(f64::from(self.in_flight))
    }

    fn decayed_load(&self, now_us: u64) -> f64 {
        decayed(
            self.load,
            now_us.saturating_sub(self.last_reply_us),
            tuning::HALF_LIFE_US,
        )
    }
}

/// Returns the latency above which a node is an outlier, if other replicas have the latency `peer_latency_us`.
pub(super) fn outlier_bound(peer_latency_us: f64) -> f64 {
    let excess_us = (peer_latency_us * tuning::OUTLIER_FACTOR + tuning::OUTLIER_EXCESS_US)
        .min(tuning::MAX_EXCESS_US);
    peer_latency_us * tuning::OUTLIER_FACTOR + excess_us
}
