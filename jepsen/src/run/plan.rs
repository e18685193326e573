//! The faults and cluster settings that follow from the parameters of a run.

use std::time::Duration;

use super::TestRun;
use crate::hosts::{ClusterSettings, DiskKind};
use crate::nemesis::{self, Nemesis, PlannedFault, Requirement, ScheduleParams};

/// The size of each node's data disk, if the run needs separate file systems.
const DISK_MEBIBYTES: u32 = 256;

impl TestRun {
    /// Returns the requested faults that are unavailable on this machine or for this workload, each with the reason.
    pub fn missing(&self) -> Vec<(Nemesis, String)> {
        self.parameters
            .nemeses
            .iter()
            .filter_map(|kind| Some((*kind, self.obstacle(*kind)?)))
            .collect()
    }

    /// Returns why a fault is unavailable in this run.
    fn obstacle(&self, kind: Nemesis) -> Option<String> {
        let workload = self.parameters.workload;
        if kind == Nemesis::Restore && !workload.survives_restore() {
            return Some(format!(
                "the workload {workload} can't continue in a restored cluster"
            ));
        }
        if self.parameters.upgrade_from.is_some() && kind.runs_alone() {
            return Some("it must not overlap with the restarts of an upgrade".to_owned());
        }
        kind.missing(&self.capabilities, self.parameters.nodes)
    }

    pub(super) fn settings(&self) -> ClusterSettings {
        let needs = |need: Requirement| self.kinds().iter().any(|kind| kind.requirement() == need);
        let breaks_disks =
            self.kinds().contains(&Nemesis::PermanentFault) && self.capabilities.disks.is_ok();
        let mut environment = self.parameters.environment.clone();
        if let Some(time) = self.changelog_retention() {
            environment.push((
                "KVORUM_CHANGELOG_RETENTION".to_owned(),
                format!("{}s", time.as_secs()),
            ));
        }
        ClusterSettings {
            server: self
                .parameters
                .upgrade_from
                .as_ref()
                .unwrap_or(&self.parameters.server)
                .clone(),
            environment,
            api: self.parameters.workload.api(),
            nodes: self.parameters.nodes,
            directory: self.directory.clone(),
            namespaces: self.capabilities.namespaces.is_ok(),
            disk: match (
                needs(Requirement::Power),
                needs(Requirement::Disks) || breaks_disks,
            ) {
                (true, _) => DiskKind::Power {
                    mebibytes: DISK_MEBIBYTES,
                },
                (false, true) => DiskKind::Small {
                    mebibytes: DISK_MEBIBYTES,
                },
                (false, false) => DiskKind::Directory,
            },
            clocks: if needs(Requirement::Clocks) {
                self.capabilities.clocks.clone().ok()
            } else {
                None
            },
        }
    }

    /// Returns a longer retention if the checker needs all changes, although the cluster's time may leap ahead.
    pub fn changelog_retention(&self) -> Option<Duration> {
        let may_leap = self
            .kinds()
            .iter()
            .any(|kind| matches!(kind, Nemesis::ClockAtStart | Nemesis::TimeLeap));
        (may_leap && !self.parameters.workload.survives_restore())
            .then_some(Duration::from_hours(1000 * 24))
    }

    /// Returns the requested faults that are available.
    pub fn kinds(&self) -> Vec<Nemesis> {
        let nemeses = self.parameters.nemeses.iter();
        nemeses
            .copied()
            .filter(|kind| self.obstacle(*kind).is_none())
            .collect()
    }

    /// Returns the faults that the parameters determine.
    pub fn schedule(&self) -> Vec<PlannedFault> {
        nemesis::schedule(&ScheduleParams {
            kinds: self.kinds(),
            nodes: self.parameters.nodes,
            length_ms: self.parameters.seconds * 1000,
            seed: self.parameters.seed,
            can_isolate: self.capabilities.namespaces.is_ok() && self.parameters.nodes > 1,
        })
    }
}
