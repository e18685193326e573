//! Tests of calendars, intervals and cron strings.

use chrono::{DateTime, Timelike};
use kvorum_calendar::Tz;
use proptest::prelude::*;

use super::*;
use crate::api::schedule::{CalendarSpec, ScheduleSpec};
use crate::attributes::format_second;
use crate::time::{duration, timestamp};

fn ms(time: &str) -> u64 {
    DateTime::parse_from_rfc3339(time)
        .unwrap()
        .timestamp_millis()
        .cast_unsigned()
}

fn spec(cron: &str) -> ScheduleSpec {
    ScheduleSpec {
        cron_string: vec![cron.to_owned()],
        ..Default::default()
    }
}

fn compiled_spec(spec: ScheduleSpec) -> CompiledSpec {
    CompiledSpec::new(&canonical_spec(spec).unwrap(), 7)
}

fn times(spec: ScheduleSpec, after: &str, count: usize) -> Vec<String> {
    compiled_spec(spec)
        .after(ms(after))
        .take(count)
        .map(|time| format_second(time.nominal_ms))
        .collect()
}

#[expect(
    deprecated,
    reason = "the text form is shorter than the structured one"
)]
fn excluding(cron: &str, day_of_week: &str) -> ScheduleSpec {
    let [second, minute, hour, day_of_week] = ["*", "*", "*", day_of_week].map(str::to_owned);
    let days = CalendarSpec {
        second,
        minute,
        hour,
        day_of_week,
        ..Default::default()
    };
    ScheduleSpec {
        exclude_calendar: vec![days],
        ..spec(cron)
    }
}

#[test]
fn cron_strings_match_the_expected_times() {
    for (cron, expected) in [
        (
            "30 2 * * 6-7 # weekend",
            ["2027-03-06T02:30:00Z", "2027-03-07T02:30:00Z"],
        ),
        (
            "0 0 29 feb mon",
            ["2044-02-29T00:00:00Z", "2072-02-29T00:00:00Z"],
        ),
        (
            "10/40 0 0 1 1 * 2030",
            ["2030-01-01T00:00:10Z", "2030-01-01T00:00:50Z"],
        ),
        (
            "@every 90m/5m",
            ["2027-03-01T00:05:00Z", "2027-03-01T01:35:00Z"],
        ),
        (
            "TZ=Asia/Kolkata @monthly",
            ["2027-03-31T18:30:00Z", "2027-04-30T18:30:00Z"],
        ),
        (
            "CRON_TZ=Europe/Berlin 30 2 28,29 3 *",
            ["2027-03-29T00:30:00Z", "2028-03-28T00:30:00Z"],
        ),
    ] {
        assert_eq!(
            times(spec(cron), "2027-03-01T00:00:00Z", 2),
            expected,
            "{cron}"
        );
    }
    assert!(times(spec("0 0 30 2 *"), "2027-03-01T00:00:00Z", 1).is_empty());
}

/// The expected times are those of Temporal Server 1.31.
#[test]
fn schedules_follow_temporal_when_the_clocks_change() {
    for (cron, expected) in [
        (
            "Europe/Berlin 30 2 31 10 *",
            "2027-10-31T01:30 2028-10-31T01:30",
        ),
        (
            "Europe/Berlin 30 * 31 10 *",
            "2027-10-30T22:30 2027-10-30T23:30 2027-10-31T00:30 2027-10-31T02:30",
        ),
        ("Europe/Berlin 30 2 28 3 *", "2028-03-28T00:30"),
        (
            "Europe/London 30 1 31 10 *",
            "2027-10-31T01:30 2028-10-31T01:30",
        ),
        (
            "Australia/Sydney 30 2 4 4 *",
            "2027-04-03T16:30 2028-04-03T16:30",
        ),
        (
            "Australia/Lord_Howe 45 1 4 4 *",
            "2027-04-03T15:15 2028-04-03T15:15",
        ),
        (
            "Atlantic/Azores 30 0 31 10 *",
            "2027-10-31T00:30 2027-10-31T01:30",
        ),
        (
            "America/Santiago 30 23 3 4 *",
            "2027-04-04T02:30 2027-04-04T03:30",
        ),
        (
            "America/New_York 30 1 7 11 *",
            "2027-11-07T05:30 2027-11-07T06:30",
        ),
        (
            "America/New_York 30 * 7 11 *",
            "2027-11-07T04:30 2027-11-07T05:30 2027-11-07T06:30",
        ),
        ("America/New_York 30 2 14 3 *", "2028-03-14T06:30"),
    ] {
        let expected: Vec<String> = expected
            .split(' ')
            .map(|minute| format!("{minute}:00Z"))
            .collect();
        assert_eq!(
            times(
                spec(&format!("TZ={cron}")),
                "2027-01-01T00:00:00Z",
                expected.len()
            ),
            expected,
            "{cron}"
        );
    }
}

#[test]
fn invalid_cron_strings_are_rejected() {
    for (cron, reason) in [
        ("* *", "CronString does not have 5-7 fields"),
        ("61 * * * *", "Minute is not in range [0-59]"),
        ("*/0 * * * *", "Minute has invalid Step"),
        (
            "5-1 * * * *",
            "Minute End is before Start or not in range [0-59]",
        ),
        ("TZ=Nope * * * * *", "unknown time zone Nope"),
        ("@every 500ms", "interval is too small"),
        ("@every 5s/5s", "phase cannot be greater than Interval"),
    ] {
        assert_eq!(
            canonical_spec(spec(cron)).unwrap_err().message,
            format!("Invalid schedule spec: {reason}")
        );
    }
}

#[test]
fn the_start_and_the_end_are_included() {
    let first = "2027-03-01T01:00:00Z";
    let last = "2027-03-01T02:00:00Z";
    let spec = ScheduleSpec {
        start_time: timestamp(ms(first)),
        end_time: timestamp(ms(last)),
        ..spec("@hourly")
    };
    assert_eq!(times(spec, "2020-01-01T00:00:00Z", 5), [first, last]);
}

#[test]
fn exclusions_are_skipped_with_a_limited_amount_of_work() {
    let friday = "2027-03-05T23:59:58Z";
    assert_eq!(
        times(excluding("@every 1s", "sat,sun"), friday, 2),
        ["2027-03-05T23:59:59Z", "2027-03-08T00:00:00Z"]
    );
    let never = compiled_spec(excluding("@every 1s", "*"));
    let mut times = never.after(ms(friday));
    assert_eq!(times.next(), None);
    assert!(times.interrupted_at_ms().unwrap() > ms("2028-01-01T00:00:00Z"));
}

#[test]
fn jitter_is_repeatable_and_ends_before_the_next_time() {
    let compiled_spec = compiled_spec(ScheduleSpec {
        jitter: duration(3_600_000),
        ..spec("@every 1m")
    });
    let times: Vec<_> = compiled_spec.after(0).take(50).collect();
    assert!(
        times
            .iter()
            .all(|time| time.due_ms - time.nominal_ms < 60_000)
    );
    assert!(
        times
            .iter()
            .any(|time| time.due_ms - time.nominal_ms > 30_000)
    );
    assert_eq!(
        compiled_spec.after(times[9].nominal_ms).next(),
        Some(times[10])
    );
}

#[test]
fn cron_workflows_follow_the_traditional_rules() {
    let next = |cron| format_second(next_cron_ms(cron, ms("2027-03-01T00:00:07.5Z")).unwrap());
    assert_eq!(next("0 0 13 * fri"), "2027-03-05T00:00:00Z");
    assert_eq!(next("0 0 13 * ?"), "2027-03-13T00:00:00Z");
    let repeated = "TZ=Europe/Berlin 30 2 31 10 *";
    assert_eq!(next(repeated), "2027-10-31T00:30:00Z");
    assert_eq!(
        next_cron_ms(repeated, ms("2027-10-31T00:30:00Z")),
        Some(ms("2027-10-31T01:30:00Z"))
    );
    assert_eq!(next("@every 1m30s"), "2027-03-01T00:01:37Z");
    assert_eq!(
        check_cron("* * * * * *").unwrap_err().message,
        "invalid CronSchedule."
    );
    assert!(
        check_cron("0 0 30 2 *")
            .unwrap_err()
            .message
            .contains("no time can be found")
    );
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// The clocks change on these days: by an hour in Berlin, and by half an hour on Lord Howe Island.
    #[test]
    fn the_search_agrees_with_testing_every_minute(
        (zone, day) in prop::sample::select(vec![
            ("Europe/Berlin", "2027-03-27"),
            ("Europe/Berlin", "2027-10-30"),
            ("Australia/Lord_Howe", "2027-04-02"),
            ("Australia/Lord_Howe", "2027-10-01"),
        ]),
        hour in 0..4_u32,
        step in 7..60_u32,
    ) {
        let after_ms = ms(&format!("{day}T00:00:00Z"));
        let end_ms = after_ms + 3 * 86_400_000;
        let matches = |at_ms: &u64| {
            let at = DateTime::from_timestamp_millis(at_ms.cast_signed()).unwrap();
            let local = at.with_timezone(&zone.parse::<Tz>().unwrap());
            let is_last_pass = local.naive_local().and_local_timezone(local.timezone()).latest() == Some(local);
            is_last_pass && local.hour() == hour && local.minute().is_multiple_of(step)
        };
        let expected: Vec<u64> = (after_ms + 60_000..end_ms).step_by(60_000).filter(matches).collect();
        let compiled_spec = compiled_spec(spec(&format!("TZ={zone} */{step} {hour} * * *")));
        let found = compiled_spec.after(after_ms).map(|time| time.nominal_ms).take_while(|at_ms| *at_ms < end_ms);
        prop_assert_eq!(found.collect::<Vec<_>>(), expected);
    }

    #[test]
    fn every_accepted_expression_moves_forward(
        cron in "(@every [0-9.]{1,22}[smhdµ]|([*?0-9/,-]{1,3} ){5})",
        after_ms in prop_oneof![0..5_000_000_000_000_u64, any::<u64>()],
    ) {
        prop_assert!(next_cron_ms(&cron, after_ms).is_none_or(|next_ms| next_ms > after_ms));
        if let Ok(spec) = canonical_spec(spec(&cron)) {
            prop_assert!(CompiledSpec::new(&spec, 0).after(after_ms).take(2).all(|time| time.due_ms > after_ms));
        }
    }
}
