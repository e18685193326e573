//! Tests of saga definitions: validation and JSON.

use super::notation;
use crate::{ChildSaga, Definition, RetryPolicy, Saga, SagaSpec, Step, TaskSpec, Timeouts};
use kvorum_definitions::saga::limits;

fn error_of(spec: SagaSpec) -> String {
    spec.check().expect_err("an invalid definition").to_string()
}

/// Parses a saga with the given step. Returns `ok` or the error message.
fn parse_step(step: &str) -> String {
    let json = format!(r#"{{"name": "trip", "version": 1, "steps": [{step}]}}"#);
    match Definition::from_json(&json) {
        Ok(_) => "ok".to_owned(),
        Err(error) => error.to_string(),
    }
}

#[test]
fn invalid_definitions() {
    let names = ["", "a b", "ä", "a/b", &"x".repeat(65)];
    let mut shown: Vec<String> = names
        .iter()
        .map(|name| error_of(Saga::define(*name, 1).step(Step::activity("a"))))
        .collect();
    let trip = || Saga::define("trip", 1);
    let a = || Step::activity("a");
    let longest = limits::MAX_SAGA_WAIT_MS;
    let specs = [
        Saga::define("trip", 0).step(a()),
        trip(),
        trip().queue("a b").step(a()),
        trip().timeout_ms(0).step(a()),
        trip().timeout_ms(longest + 1).step(a()),
        trip().retention_ms(longest + 1).step(a()),
        trip().parallel([]),
        (0..=limits::MAX_SAGA_STEPS)
            .fold(trip(), |saga, n| saga.step(Step::activity(format!("s{n}")))),
        trip().step(a()).step(a()),
        trip().step(Step::activity("")),
        trip().step(Step {
            name: "a".to_owned(),
            ..Step::default()
        }),
        trip().step(Step {
            txn: Some("b".to_owned()),
            ..a()
        }),
        trip().step(a().timeout_ms(5)),
        trip().step(Step::sleep_ms("a", 1).queue("q")),
        trip().step(Step::sleep_ms("a", 1).retry(RetryPolicy::default())),
        trip().step(Step::signal("a", "b").timeouts(Timeouts::default())),
        trip().step(Step::sleep_ms("a", longest + 1)),
        trip().step(Step::sleep_ms("a", 1).pivot()),
        trip().step(Step::signal("a", "b").compensate_with("c")),
        trip().step(Step::signal("a", "")),
        trip().step(Step::signal("a", "b").timeout_ms(0)),
        trip().step(Step::child("a", "b c")),
        trip().step(Step {
            child: Some(ChildSaga {
                saga: "b".to_owned(),
                version: Some(0),
            }),
            ..Step::child("a", "b")
        }),
        trip().step(Step::child("a", "b").pivot()),
        trip().step(a().pivot().compensate_with("b")),
        trip().step(a().check_with("b")),
        trip().step(Step::txn("a").pivot().check_with("b")),
        trip().step(Step {
            check: Some(TaskSpec {
                txn: Some("b".to_owned()),
                ..TaskSpec::default()
            }),
            ..a().pivot()
        }),
        trip().step(a().compensation(TaskSpec::default())),
        trip().step(a().compensation(TaskSpec {
            activity: Some("b".to_owned()),
            txn: Some("b".to_owned()),
            ..TaskSpec::default()
        })),
        trip().step(a().handler("b c")),
        trip().step(a().queue("b c")),
        trip().step(a().retry(RetryPolicy {
            initial_ms: 0,
            ..RetryPolicy::default()
        })),
        trip().step(a().retry(RetryPolicy {
            max_ms: 0,
            ..RetryPolicy::default()
        })),
        trip().step(a().retry(RetryPolicy {
            factor_percent: 99,
            ..RetryPolicy::default()
        })),
        trip().step(a().retry(RetryPolicy {
            factor_percent: 100_001,
            ..RetryPolicy::default()
        })),
        trip().step(a().timeouts(Timeouts {
            start_to_close_ms: 0,
            ..Timeouts::default()
        })),
        trip().step(a().timeouts(Timeouts {
            schedule_to_close_ms: Some(0),
            ..Timeouts::default()
        })),
        trip().step(a().timeouts(Timeouts {
            heartbeat_ms: Some(0),
            ..Timeouts::default()
        })),
        trip().step(a().pivot()).step(Step::txn("b").pivot()),
        trip().parallel([a().pivot(), Step::activity("b")]),
        trip()
            .step(a().pivot())
            .step(Step::activity("b").compensate_with("c")),
    ];
    shown.extend(specs.into_iter().map(error_of));
    insta::assert_snapshot!(shown.join("\n"), @r##"
    the saga is named "": a name has 1 to 64 letters, digits, -, _ and .
    the saga is named "a b": a name has 1 to 64 letters, digits, -, _ and .
    the saga is named "ä": a name has 1 to 64 letters, digits, -, _ and .
    the saga is named "a/b": a name has 1 to 64 letters, digits, -, _ and .
    the saga is named "xxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxx": a name has 1 to 64 letters, digits, -, _ and .
    saga trip has version 0: versions start at 1
    saga trip has 0 steps, but must have 1 to 256: move steps into child sagas if there are too many
    the queue is named "a b": a name has 1 to 64 letters, digits, -, _ and .
    timeout_ms is 0: it must be 1 to 315360000000 milliseconds (ten years)
    timeout_ms is 315360000001: it must be 1 to 315360000000 milliseconds (ten years)
    retention_ms is 315360000001: it must be 0 to 315360000000 milliseconds (ten years)
    `parallel` has no steps: add at least one, or remove it
    saga trip has 257 steps, but must have 1 to 256: move steps into child sagas if there are too many
    two steps are named a: step names must be unique
    a step is named "": a name has 1 to 64 letters, digits, -, _ and .
    step a: it has 0 of `activity`, `txn`, `sleep_ms`, `signal` and `child`, but needs exactly one
    step a: it has 2 of `activity`, `txn`, `sleep_ms`, `signal` and `child`, but needs exactly one
    step a: `timeout_ms` only applies to `signal` steps: use `timeouts`
    step a: `queue`, `retry` and `timeouts` only apply to `activity` and `txn` steps: remove them
    step a: `queue`, `retry` and `timeouts` only apply to `activity` and `txn` steps: remove them
    step a: `queue`, `retry` and `timeouts` only apply to `activity` and `txn` steps: remove them
    sleep_ms of step a is 315360000001: it must be 0 to 315360000000 milliseconds (ten years)
    step a: a `sleep_ms` or `signal` step can't have a compensation or be the pivot, since it has no effect
    step a: a `sleep_ms` or `signal` step can't have a compensation or be the pivot, since it has no effect
    a signal is named "": a name has 1 to 64 letters, digits, -, _ and .
    timeout_ms of step a is 0: it must be 1 to 315360000000 milliseconds (ten years)
    a child saga is named "b c": a name has 1 to 64 letters, digits, -, _ and .
    step a: its child saga has version 0: versions start at 1
    step a: a child saga can't be the pivot, since it may be compensated itself
    step a: the pivot can't have a compensation: once it is done, the saga only goes forward
    step a: `check` only applies to a pivot that is an `activity`: remove it
    step a: `check` only applies to a pivot that is an `activity`: remove it
    step a: its `check` must be an `activity`, not a `txn`
    step a: a compensation or check needs exactly one of `activity` and `txn`
    step a: a compensation or check needs exactly one of `activity` and `txn`
    a handler is named "b c": a name has 1 to 64 letters, digits, -, _ and .
    a queue is named "b c": a name has 1 to 64 letters, digits, -, _ and .
    initial_ms of step a is 0: it must be 1 to 315360000000 milliseconds (ten years)
    max_ms of step a is 0: it must be 1 to 315360000000 milliseconds (ten years)
    factor_percent of step a is 99: it must be 100 (constant backoff) to 100000
    factor_percent of step a is 100001: it must be 100 (constant backoff) to 100000
    start_to_close_ms of step a is 0: it must be 1 to 315360000000 milliseconds (ten years)
    schedule_to_close_ms of step a is 0: it must be 1 to 315360000000 milliseconds (ten years)
    heartbeat_ms of step a is 0: it must be 1 to 315360000000 milliseconds (ten years)
    steps a and b are both pivots: a saga can have only one
    the pivot a runs in parallel with other steps: move it out of `parallel`, so that they are done before it starts
    step b has a compensation that would never run, since it comes after the pivot a: move the step before the pivot, or remove the compensation
    "##);
}

#[test]
fn invalid_json() {
    let steps = [
        r#"{"name": "a", "activity": "b"}"#,
        r#"{"name": "a", "activity": "b", "retry": {}}"#,
        r#"{"name": "a", "activity": "b", "colour": 1}"#,
        r#"{"name": "a", "activity": "b", "retry": {"tries": 1}}"#,
        r#"{"name": "a", "activity": "b", "timeouts": {"beat": 1}}"#,
        r#"{"name": "a", "activity": "b", "compensation": {"sleep_ms": 1}}"#,
        r#"{"name": "a", "child": {"saga": "b", "colour": 1}}"#,
        r#"{"name": "a", "sleep_ms": -1}"#,
        r#"{"parallel": [{"name": "a", "activity": "b"}], "name": "c"}"#,
        r#"{"parallel": [{"parallel": []}]}"#,
        r#"{"activity": "b"}"#,
    ];
    let mut shown: Vec<String> = steps.iter().map(|step| parse_step(step)).collect();
    let whole = [
        "",
        "[]",
        r#"{"name": "a", "version": 1}"#,
        r#"{"name": "a", "version": -1, "steps": []}"#,
        r#"{"name": "a", "version": 1, "steps": [], "colour": 1}"#,
        r#"{"name": "a", "version": 1, "steps": [], "compensation_order": "sideways"}"#,
    ];
    let huge = " ".repeat(limits::MAX_SAGA_DEFINITION_BYTES + 1);
    let whole = whole.into_iter().chain([huge.as_str()]);
    shown.extend(whole.map(|json| {
        Definition::from_json(json)
            .expect_err("invalid JSON")
            .to_string()
    }));
    insta::assert_snapshot!(shown.join("\n"), @r##"
    ok
    ok
    invalid saga definition: unknown field `colour`, expected one of `name`, `activity`, `txn`, `sleep_ms`, `signal`, `child`, `compensation`, `pivot`, `check`, `queue`, `retry`, `timeouts`, `timeout_ms` at line 1 column 80; docs/guides/sagas.md describes the fields
    invalid saga definition: unknown field `tries`, expected one of `initial_ms`, `factor_percent`, `max_ms`, `max_attempts`, `final_kinds` at line 1 column 89; docs/guides/sagas.md describes the fields
    invalid saga definition: unknown field `beat`, expected one of `start_to_close_ms`, `schedule_to_close_ms`, `heartbeat_ms` at line 1 column 91; docs/guides/sagas.md describes the fields
    invalid saga definition: unknown field `sleep_ms`, expected one of `activity`, `txn`, `queue`, `retry`, `timeouts` at line 1 column 99; docs/guides/sagas.md describes the fields
    invalid saga definition: unknown field `colour`, expected `saga` or `version` at line 1 column 86; docs/guides/sagas.md describes the fields
    invalid saga definition: invalid value: integer `-1`, expected u64 at line 1 column 69; docs/guides/sagas.md describes the fields
    invalid saga definition: unknown field `name`, expected `parallel` at line 1 column 94; docs/guides/sagas.md describes the fields
    invalid saga definition: unknown field `parallel`, expected one of `name`, `activity`, `txn`, `sleep_ms`, `signal`, `child`, `compensation`, `pivot`, `check`, `queue`, `retry`, `timeouts`, `timeout_ms` at line 1 column 66; docs/guides/sagas.md describes the fields
    invalid saga definition: missing field `name` at line 1 column 58; docs/guides/sagas.md describes the fields
    invalid saga definition: EOF while parsing a value at line 1 column 0; docs/guides/sagas.md describes the fields
    invalid saga definition: invalid length 0, expected struct SagaSpec with 7 elements at line 1 column 2; docs/guides/sagas.md describes the fields
    invalid saga definition: missing field `steps` at line 1 column 27; docs/guides/sagas.md describes the fields
    invalid saga definition: invalid value: integer `-1`, expected u32 at line 1 column 27; docs/guides/sagas.md describes the fields
    invalid saga definition: unknown field `colour`, expected one of `name`, `version`, `queue`, `timeout_ms`, `retention_ms`, `compensation_order`, `steps` at line 1 column 49; docs/guides/sagas.md describes the fields
    invalid saga definition: unknown variant `sideways`, expected `reverse` or `parallel` at line 1 column 73; docs/guides/sagas.md describes the fields
    the saga definition has 262145 bytes, over the limit of 262144: move steps into child sagas
    "##);
}

#[test]
fn reserved_names_are_rejected_before_parsing() {
    assert!(parse_step(r#"{"$serde_json_example": 1}"#).contains("are reserved"));
}

#[test]
fn json_contains_the_whole_definition() {
    let groups = [
        "timeout=500",
        "parallel",
        "a undo tries=3 pause=4 factor=150 max=9 final=x final=y lease=5 heartbeat=2 within=50",
        "b txn undo-txn | c child=other undo | d sleep=7 | e signal=go wait=8",
        "p pivot tries=2 check tries=4 heartbeat=1",
        "z",
    ];
    let definition = notation::spec(&groups)
        .expect("valid groups")
        .queue("q")
        .retention_ms(0)
        .check()
        .expect("a valid definition");
    let read = Definition::from_json(&definition.to_json()).expect("valid JSON");
    assert_eq!(read, definition);
    assert_eq!(
        (
            definition.steps().len(),
            definition.stage_count(),
            definition.pivot()
        ),
        (7, 4, Some(5))
    );
    assert_eq!((definition.stage(1), definition.stage(9)), (1..5, 7..7));
    assert_eq!(
        (definition.find("e"), definition.find("f")),
        (Some(4), None)
    );
    assert_eq!(
        (definition.timeout_ms(), definition.retention_ms()),
        (Some(500), 0)
    );
    let plain = Saga::define("trip", 1)
        .step(Step::activity("a"))
        .check()
        .expect("a valid definition");
    assert_eq!(
        plain.to_json(),
        r#"{"name":"trip","version":1,"steps":[{"name":"a","activity":"a"}]}"#
    );
    assert_eq!(plain.retention_ms(), 7 * 24 * 60 * 60 * 1_000);
}
