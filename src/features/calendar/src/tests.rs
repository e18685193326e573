//! Tests of cron expressions: a table of clock changes, and a comparison with a simulation of every minute.

use chrono::{DateTime, NaiveDateTime, TimeDelta, Timelike, Utc};
use chrono_tz::Tz;
use proptest::prelude::*;

use crate::{ClockChanges, parse_cron};

fn at(text: &str) -> DateTime<Utc> {
    DateTime::parse_from_rfc3339(text)
        .unwrap_or_else(|error| panic!("{text}: {error}"))
        .to_utc()
}

fn next_after(cron: &str, zone: Tz, after: DateTime<Utc>) -> DateTime<Utc> {
    let (calendar, zone) = parse_cron(cron, zone.name()).expect("a valid expression");
    let next_s = calendar
        .first_from(zone, ClockChanges::ExactlyOnce, after.timestamp() + 1)
        .expect("a run");
    DateTime::from_timestamp(next_s, 0).expect("a time")
}

fn runs(cron: &str, zone: Tz, after: DateTime<Utc>, until: DateTime<Utc>) -> Vec<DateTime<Utc>> {
    let each = std::iter::successors(Some(after), |last| Some(next_after(cron, zone, *last)));
    each.skip(1).take_while(|run| *run <= until).collect()
}

fn change_on(zone: Tz, day: &str) -> DateTime<Utc> {
    let begin = at(&format!("{day}T00:00:00Z"));
    let offset = |at: DateTime<Utc>| at.with_timezone(&zone).naive_local() - at.naive_utc();
    let half_hours = (1..=48).map(|count| begin + TimeDelta::minutes(30 * count));
    half_hours
        .into_iter()
        .find(|at| offset(*at) != offset(begin))
        .unwrap_or_else(|| panic!("{zone} {day}"))
}

/// A time zone with its test cases. The first array contains the days (in UTC) on which the clocks go forward
/// in 2026 and 2027. The second array contains the days on which the clocks go back. Each test case is a cron
/// expression with two lists of local times: the runs when the clocks go forward, and the runs when the
/// clocks go back. Each list covers the 90 minutes before and after the change.
type Zone = (
    Tz,
    [&'static str; 2],
    [&'static str; 2],
    &'static [(&'static str, &'static str, &'static str)],
);

#[rustfmt::skip]
const ZONES: &[Zone] = &[
    // The clocks go from 02:00 to 03:00, and back from 03:00 to 02:00.
    (Tz::Europe__Berlin, ["2026-03-29", "2027-03-28"], ["2026-10-25", "2027-10-31"], &[
        ("30 2 * * *", "03:00+02:00", "02:30+02:00"),
        ("30 2,14 * * *", "03:00+02:00", "02:30+02:00"),
        ("30 2-3 * * *", "03:00+02:00 03:30+02:00", "02:30+02:00 03:30+01:00"),
        ("30 */2 * * *", "03:00+02:00 04:30+02:00", "02:30+02:00"),
        ("*/20 2 * * *", "03:00+02:00", "02:00+02:00 02:20+02:00 02:40+02:00"),
        ("59 59 2 * * SUN", "03:00+02:00", "02:59+02:00"),
        ("0 3 * * *", "03:00+02:00", "03:00+01:00"),
        ("30 * * * *", "01:30+01:00 03:30+02:00 04:30+02:00", "02:30+02:00 02:30+01:00 03:30+01:00"),
        ("30 0-23 * * *", "01:30+01:00 03:30+02:00 04:30+02:00", "02:30+02:00 02:30+01:00 03:30+01:00"),
    ]),
    // The clocks go from 02:00 to 03:00, and back from 02:00 to 01:00.
    (Tz::America__New_York, ["2026-03-08", "2027-03-14"], ["2026-11-01", "2027-11-07"], &[
        ("30 2,14 * * *", "03:00-04:00", "02:30-05:00"),
        ("15 1 * * *", "01:15-05:00", "01:15-04:00"),
        ("45 * * * *", "00:45-05:00 01:45-05:00 03:45-04:00", "00:45-04:00 01:45-04:00 01:45-05:00"),
    ]),
    // The clocks go from 02:00 to 02:30, and back from 02:00 to 01:30.
    (Tz::Australia__Lord_Howe, ["2026-10-03", "2027-10-02"], ["2026-04-04", "2027-04-03"], &[
        ("15 2,14 * * *", "02:30+11:00", "02:15+10:30"),
        ("0 2 * * *", "02:30+11:00", "02:00+10:30"),
        ("45 1-2 * * *", "01:45+10:30 02:45+11:00", "01:45+11:00 02:45+10:30"),
        ("*/30 * * * *", "01:00+10:30 01:30+10:30 02:30+11:00 03:00+11:00 03:30+11:00 04:00+11:00",
            "01:00+11:00 01:30+11:00 01:30+10:30 02:00+10:30 02:30+10:30 03:00+10:30"),
    ]),
    // The clocks go from 00:00 to 01:00, and back from 24:00 to 23:00.
    (Tz::America__Santiago, ["2026-09-06", "2027-09-05"], ["2026-04-05", "2027-04-04"], &[
        ("0 0 * * *", "01:00-03:00", "00:00-04:00"),
        ("30 23 * * *", "23:30-04:00", "23:30-03:00"),
        ("30 0,23 * * SUN", "01:00-03:00", "00:30-04:00"),
        ("30 * * * *", "23:30-04:00 01:30-03:00 02:30-03:00", "23:30-03:00 23:30-04:00 00:30-04:00"),
    ]),
    (Tz::Africa__Cairo, ["2026-04-23", "2027-04-29"], ["2026-10-29", "2027-10-28"], &[
        ("0 0 * * FRI", "01:00+03:00", "00:00+02:00"),
        ("0 0-1 * * *", "01:00+03:00", "00:00+02:00"),
        ("15 23 * * THU", "23:15+02:00", "23:15+03:00"),
    ]),
    // The clocks go from 01:00 to 03:00, and back from 03:00 to 01:00.
    (Tz::Antarctica__Troll, ["2026-03-29", "2027-03-28"], ["2026-10-25", "2027-10-31"], &[
        ("30 1,2 * * *", "03:00+02:00", "02:30+02:00"),
        ("30 * * * *", "00:30+00:00 03:30+02:00 04:30+02:00", "02:30+02:00 01:30+00:00 02:30+00:00"),
    ]),
    // Standard time during Ramadan, daylight saving time in the rest of the year.
    (Tz::Africa__Casablanca, ["2026-03-22", "2027-03-14"], ["2026-02-15", "2027-02-07"], &[
        ("30 2,14 * * *", "03:00+01:00", "02:30+01:00"),
    ]),
];

#[test]
fn no_run_is_lost_or_repeated_when_clocks_change() {
    for (zone, forward, back, cases) in ZONES {
        for (cron, when_forward, when_back) in *cases {
            for (day, expected) in forward
                .iter()
                .map(|day| (day, when_forward))
                .chain(back.iter().map(|day| (day, when_back)))
            {
                let change = change_on(*zone, day);
                let window = TimeDelta::minutes(90);
                let found = runs(cron, *zone, change - window, change + window);
                let found = found
                    .iter()
                    .map(|run| run.with_timezone(zone).format("%H:%M%:z").to_string());
                assert_eq!(
                    found.collect::<Vec<_>>().join(" "),
                    **expected,
                    "{cron} in {zone} on {day}"
                );
            }
        }
    }
}

/// Samoa moved across the date line in 2011 and skipped 30 December.
#[test]
fn the_runs_of_a_skipped_day_are_replaced_by_a_single_one() {
    let after = at("2011-12-29T20:00:00Z");
    let until = at("2011-12-31T00:00:00Z");
    let midnight = at("2011-12-30T10:00:00Z");
    assert_eq!(
        runs("0 9 30 12 *", Tz::Pacific__Apia, after, midnight),
        [midnight]
    );
    let daily = runs("0 9,17 * * *", Tz::Pacific__Apia, after, until);
    let days = [
        at("2011-12-30T03:00:00Z"),
        midnight,
        at("2011-12-30T19:00:00Z"),
    ];
    assert_eq!(daily, days);
}

#[test]
fn days_match_one_of_two_restricted_fields_or_both_with_a_plus() {
    let day = |cron| {
        next_after(cron, Tz::UTC, at("2026-12-02T00:00:00Z"))
            .date_naive()
            .to_string()
    };
    assert_eq!(day("0 9 13 * *"), "2026-12-13");
    assert_eq!(day("0 9 * * FRI"), "2026-12-04");
    assert_eq!(day("0 9 13 * FRI"), "2026-12-04");
    assert_eq!(day("0 9 13 * +FRI"), "2027-08-13");
}

#[test]
fn the_search_agrees_with_croner_in_utc() {
    for text in [
        "0 9 L * *",
        "0 9 15W * *",
        "0 9 * * 5#2",
        "0 9 * 2 5L",
        "@weekly",
        "0 0 * * 7",
        "5 0 0 29 2 * 2028-2200",
    ] {
        let cron = text.parse::<croner::Cron>().expect(text);
        let mut last = at("2026-12-02T00:00:00Z");
        for _ in 0..30 {
            let expected = cron.find_next_occurrence(&last, false).expect(text);
            assert_eq!(next_after(text, Tz::UTC, last), expected, "{text}");
            last = expected;
        }
    }
}

/// Calculates the runs after `after`, up to and including `until`, by simulating the clocks minute by minute.
fn simulated(
    (hours, minutes): (&[u32], &[u32]),
    zone: Tz,
    after: DateTime<Utc>,
    until: DateTime<Utc>,
) -> Vec<DateTime<Utc>> {
    let matches =
        |local: NaiveDateTime| hours.contains(&local.hour()) && minutes.contains(&local.minute());
    let minute = TimeDelta::minutes(1);
    let mut now = after - TimeDelta::days(1);
    let mut latest = now.with_timezone(&zone).naive_local();
    let mut found = Vec::new();
    while now < until {
        now += minute;
        let local = now.with_timezone(&zone).naive_local();
        let mut is_due = hours.len() == 24 && matches(local);
        while latest < local {
            latest += minute;
            is_due |= hours.len() < 24 && matches(latest);
        }
        if is_due && now > after {
            found.push(now);
        }
    }
    found
}

fn comma_separated(values: &[u32]) -> String {
    values
        .iter()
        .map(u32::to_string)
        .collect::<Vec<_>>()
        .join(",")
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    #[test]
    fn next_runs_match_the_simulation(
        change in (0..ZONES.len(), 0..4_usize),
        hours in prop_oneof![
            Just((0..24).collect::<Vec<u32>>()),
            proptest::sample::subsequence((0..24).collect::<Vec<u32>>(), 1..24),
            proptest::sample::subsequence((0..5).collect::<Vec<u32>>(), 1..5),
        ],
        minutes in proptest::sample::subsequence((0..60).collect::<Vec<u32>>(), 1..5),
        offsets_s in proptest::collection::vec(0..36 * 3_600_i64, 20),
    ) {
        let (zone, forward, back, _) = ZONES[change.0];
        let change = change_on(zone, [forward, back].concat()[change.1]);
        let cron = format!("{} {} * * *", comma_separated(&minutes), comma_separated(&hours));
        let begin = change - TimeDelta::hours(18);
        let expected = simulated((&hours, &minutes), zone, begin, begin + TimeDelta::hours(72));
        for offset_s in offsets_s {
            let after = begin + TimeDelta::seconds(offset_s);
            let next = expected.iter().copied().find(|run| *run > after);
            prop_assert_eq!(Some(next_after(&cron, zone, after)), next, "{} in {} after {}", cron, zone, after);
        }
    }
}
