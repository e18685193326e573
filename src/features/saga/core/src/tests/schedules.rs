//! Tests of schedules: runs that are due, overlapping, missed or triggered by request.

use crate::{OverlapPolicy, Schedule, ScheduleSpec};
use kvorum_types::ErrorKind;

const HOUR_MS: u64 = 3_600_000;

fn hourly(overlap: OverlapPolicy) -> Schedule {
    let spec = ScheduleSpec {
        cron: "0 * * * *".to_owned(),
        saga: "tick".to_owned(),
        overlap,
        ..ScheduleSpec::default()
    };
    Schedule::new(spec, 1).expect("a valid schedule")
}

/// Advances the schedule. If a run is due, returns the id of the saga to start, and the id of the saga that
/// must be cancelled first.
fn due(
    schedule: &mut Schedule,
    now_ms: u64,
    last_is_open: bool,
) -> Option<(String, Option<String>)> {
    schedule
        .advance("s", now_ms, last_is_open)
        .expect("a valid schedule");
    let run = schedule.starting.clone()?;
    schedule.run_started(&run.id);
    Some((run.id, run.cancels))
}

#[test]
fn overlap_policies() {
    for overlap in OverlapPolicy::ALL {
        let mut schedule = hourly(overlap);
        assert_eq!(due(&mut schedule, HOUR_MS - 1, false), None);
        let first = due(&mut schedule, HOUR_MS, false).expect("a run is due");
        assert_eq!(first, ("s@1970-01-01T01:00:00Z".to_owned(), None));
        assert_eq!(
            due(&mut schedule, HOUR_MS, true),
            None,
            "a run starts only once"
        );
        let second = due(&mut schedule, 2 * HOUR_MS, true);
        let id = "s@1970-01-01T02:00:00Z".to_owned();
        let (at_once, later) = match overlap {
            OverlapPolicy::Skip => (None, None),
            OverlapPolicy::Wait => (None, Some((id, None))),
            OverlapPolicy::Allow => (Some((id, None)), None),
            OverlapPolicy::Cancel => (Some((id, Some(first.0))), None),
        };
        assert_eq!(second, at_once, "{overlap:?}");
        assert_eq!(
            due(&mut schedule, 2 * HOUR_MS + 1, false),
            later,
            "{overlap:?}: the first run has ended"
        );
        assert_eq!(schedule.skipped, u64::from(overlap == OverlapPolicy::Skip));
    }
}

#[test]
fn the_run_that_has_waited_longest_starts_first() {
    let mut schedule = hourly(OverlapPolicy::Wait);
    assert!(due(&mut schedule, HOUR_MS, false).is_some());
    assert_eq!(due(&mut schedule, 2 * HOUR_MS, true), None);
    // The first run ends shortly before the third one is due.
    let id = |hour| Some((format!("s@1970-01-01T0{hour}:00:00Z"), None));
    assert_eq!(due(&mut schedule, 3 * HOUR_MS, false), id(2));
    assert_eq!(due(&mut schedule, 3 * HOUR_MS + 1, true), None);
    assert_eq!(due(&mut schedule, 3 * HOUR_MS + 2, false), id(3));
}

#[test]
fn missed_runs_are_replaced_by_a_single_one() {
    let mut schedule = hourly(OverlapPolicy::Allow);
    assert!(due(&mut schedule, 9 * HOUR_MS + 5, false).is_some());
    assert_eq!(due(&mut schedule, 9 * HOUR_MS + 6, false), None);
    assert_eq!((schedule.runs, schedule.next_ms), (1, Some(10 * HOUR_MS)));
}

#[test]
fn a_trigger_request_starts_exactly_one_run() {
    let mut schedule = hourly(OverlapPolicy::Skip);
    schedule.trigger("s", 1, 50).expect("a new request");
    schedule.trigger("s", 1, 60).expect("a repeated request");
    let error = schedule
        .trigger("s", 2, 60)
        .expect_err("the first run is being started");
    assert_eq!(error.kind, ErrorKind::Unavailable);
    schedule.run_started("s@1970-01-01T00:00:00.050Z");
    schedule.trigger("s", 1, 70).expect("a repeated request");
    assert_eq!((schedule.runs, schedule.starting.clone()), (1, None));
    schedule.trigger("s", 2, 70).expect("a new request");
    assert_eq!(
        schedule.starting.map(|run| run.id).as_deref(),
        Some("s@1970-01-01T00:00:00.070Z")
    );
}

#[test]
fn a_run_whose_id_is_in_use_gets_another_one() {
    let mut schedule = hourly(OverlapPolicy::Skip);
    schedule
        .advance("s", HOUR_MS, false)
        .expect("a valid schedule");
    schedule.run_collided("s@1970-01-01T01:00:00Z");
    let (id, _) = due(&mut schedule, HOUR_MS, false).expect("the run is still due");
    assert_eq!((id.as_str(), schedule.runs), ("s@1970-01-01T01:00:00Z~", 1));
    assert!(crate::check_not_reserved(&id).is_err());
    schedule
        .advance("s", 2 * HOUR_MS, false)
        .expect("a valid schedule");
    schedule.run_failed("s@1970-01-01T02:00:00Z");
    assert_eq!(
        (schedule.starting, schedule.last_id, schedule.skipped),
        (None, Some(id), 1)
    );
}

#[test]
fn long_expressions_are_rejected_before_they_are_parsed() {
    let cron = format!("{}1 * * * *", "1,".repeat(1000));
    let error = ScheduleSpec {
        cron,
        ..hourly(OverlapPolicy::Skip).spec
    }
    .check()
    .expect_err("too long");
    assert!(
        error.kind == ErrorKind::Invalid && error.message.contains("1024"),
        "{error}"
    );
}

#[test]
fn a_trigger_is_recognised_after_many_others() {
    let mut schedule = hourly(OverlapPolicy::Skip);
    for now_ms in 1..=1_000_u64 {
        schedule
            .trigger("s", now_ms.into(), now_ms)
            .expect("a new request");
        due(&mut schedule, now_ms, false).expect("a run");
    }
    schedule.trigger("s", 1, 2_000).expect("a repeated request");
    assert_eq!(schedule.starting, None);
}
