//! Caveats and notes about requested faults that were not injected.

use std::collections::BTreeMap;

use crate::nemesis::{InjectedFault, Nemesis, had_no_target};
use crate::report::Parameters;

/// Returns a caveat for each of these problems:
///
/// - No fault was injected at all.
/// - A fault was requested by name, but is unavailable on this machine.
/// - All attempts to inject a fault failed. If the reason was always that there was no suitable node, a
///   caveat is returned only for faults that were requested by name.
///
/// `missing` contains the faults that are unavailable on this machine, each with the reason.
pub(super) fn caveats(
    parameters: &Parameters,
    missing: &[(Nemesis, String)],
    faults: &[InjectedFault],
) -> Vec<String> {
    let mut caveats = Vec::new();
    if faults.iter().all(|fault| fault.error.is_some()) && !parameters.nemeses.is_empty() {
        caveats.push("none of the requested faults was injected; increase --seconds".to_owned());
    }
    let mut tries: BTreeMap<Nemesis, Vec<Option<&str>>> = BTreeMap::new();
    for fault in faults {
        tries
            .entry(fault.nemesis)
            .or_default()
            .push(fault.error.as_deref());
    }
    for (kind, errors) in tries {
        // `Some` with all errors if every attempt failed, and `None` if at least one succeeded.
        let failed: Option<Vec<&str>> = errors.iter().copied().collect();
        // A fault may have found no target: other faults had stopped the node, or there was no leader. This
        // is acceptable if the fault was requested only as part of a group, such as `all`.
        let excused = !parameters.named.contains(&kind)
            && failed.iter().flatten().all(|why| had_no_target(why));
        if let Some(last) = failed.as_ref().and_then(|failed| failed.last())
            && !excused
        {
            caveats.push(format!(
                "{kind} was attempted {} times but never injected: {last}",
                errors.len()
            ));
        }
    }
    let named = missing
        .iter()
        .filter(|(kind, _)| parameters.named.contains(kind));
    caveats
        .extend(named.map(|(kind, why)| format!("{kind} was requested but is unavailable: {why}")));
    caveats
}

/// Returns remarks about requested faults that did not occur. Either the run was too short for a fault, or
/// the fault is unavailable on this machine. If an unavailable fault was requested by name, [`caveats`]
/// reports it instead.
pub(super) fn notes(
    parameters: &Parameters,
    missing: &[(Nemesis, String)],
    faults: &[InjectedFault],
) -> Vec<String> {
    let of_group = missing
        .iter()
        .filter(|(kind, _)| !parameters.named.contains(kind));
    let mut notes: Vec<String> = of_group
        .map(|(kind, why)| format!("{kind} is unavailable: {why}"))
        .collect();
    let had_no_time = |kind: &&Nemesis| {
        !missing.iter().any(|(missing, _)| missing == *kind)
            && !faults.iter().any(|fault| fault.nemesis == **kind)
    };
    let late: Vec<&str> = parameters
        .nemeses
        .iter()
        .filter(had_no_time)
        .map(|kind| kind.name())
        .collect();
    if !late.is_empty() {
        notes.push(format!(
            "the run was too short for these faults: {}",
            late.join(", ")
        ));
    }
    notes
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::sample;

    fn fault(nemesis: Nemesis, error: Option<&str>) -> InjectedFault {
        InjectedFault {
            nemesis,
            what: String::new(),
            begin_ns: 0,
            end_ns: 1,
            error: error.map(str::to_owned),
            not_recovered: None,
            no_progress: None,
        }
    }

    fn parameters(nemeses: &[Nemesis], named: &[Nemesis]) -> Parameters {
        Parameters {
            nemeses: nemeses.to_vec(),
            named: named.to_vec(),
            ..sample().parameters
        }
    }

    #[test]
    fn a_fault_that_was_never_injected_is_a_caveat() {
        let requested = parameters(&[Nemesis::Kill, Nemesis::Pause], &[]);
        let faults = [
            fault(Nemesis::Kill, Some("there was no leader")),
            fault(Nemesis::Kill, None),
            fault(Nemesis::Pause, Some("no such process")),
            fault(Nemesis::Pause, Some("no such process")),
        ];
        assert_eq!(caveats(&requested, &[], &faults[..2]), Vec::<String>::new());
        assert_eq!(
            caveats(&requested, &[], &faults),
            ["pause was attempted 2 times but never injected: no such process"]
        );
        assert_eq!(caveats(&requested, &[], &[]).len(), 1);
        assert_eq!(
            caveats(&parameters(&[], &[]), &[], &[]),
            Vec::<String>::new()
        );
        assert_eq!(
            notes(&requested, &[], &faults[..2]),
            ["the run was too short for these faults: pause"]
        );
    }

    #[test]
    fn a_fault_without_a_target_is_a_caveat_only_if_requested_by_name() {
        let faults = [
            fault(Nemesis::Kill, None),
            fault(Nemesis::LeaseGap, Some("there was no leader")),
        ];
        let kinds = [Nemesis::Kill, Nemesis::LeaseGap];
        assert_eq!(
            caveats(&parameters(&kinds, &[]), &[], &faults),
            Vec::<String>::new()
        );
        assert_eq!(
            caveats(&parameters(&kinds, &[Nemesis::LeaseGap]), &[], &faults).len(),
            1
        );
        assert!(
            !caveats(&parameters(&kinds, &[]), &[], &faults[1..]).is_empty(),
            "no fault was injected"
        );
    }

    #[test]
    fn an_unavailable_fault_is_a_caveat_if_requested_by_name_and_otherwise_a_note() {
        let kinds = [Nemesis::Kill, Nemesis::Power];
        let missing = [(Nemesis::Power, "no FUSE".to_owned())];
        let faults = [fault(Nemesis::Kill, None)];
        let named = parameters(&kinds, &[Nemesis::Power]);
        assert_eq!(
            caveats(&named, &missing, &faults),
            ["power was requested but is unavailable: no FUSE"]
        );
        assert_eq!(notes(&named, &missing, &faults), Vec::<String>::new());
        let grouped = parameters(&kinds, &[]);
        assert_eq!(caveats(&grouped, &missing, &faults), Vec::<String>::new());
        assert_eq!(
            notes(&grouped, &missing, &faults),
            ["power is unavailable: no FUSE"]
        );
    }
}
