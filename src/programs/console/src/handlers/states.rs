//! The states of consumers and indexes in their lists. They follow from the same checks as the overview's problems.

use kvorum_client::checks::{self, ApplicationFacts, ConsumerFacts, IndexFacts, Lag};
use kvorum_member::measurements::LagPoint;
use kvorum_protocol::v1;

use kvorum_registration::console::text::non_empty;

/// Converts the last measurement of a consumer or an index.
pub fn lag_of(last: Option<&LagPoint>) -> Lag {
    let Some(point) = last else {
        return Lag::default();
    };
    Lag {
        lag_ms: point.lag_ms,
        // `changes` is the number of unprocessed changes. It is NaN if that is unknown, and infinite if the changelog has
        // already lost some of them.
        has_changes: point.changes > 0.0,
        is_truncated: point.changes.is_infinite(),
    }
}

/// Returns the kind of the first problem that the checks find.
fn problem_of(consumers: Vec<ConsumerFacts>, indexes: Vec<IndexFacts>) -> Option<&'static str> {
    let facts = ApplicationFacts {
        consumers,
        indexes,
        paused_sagas: Some(0),
    };
    let problems = checks::of_applications(&facts);
    problems.first().map(|problem| problem.kind)
}

pub fn of_consumer<'a>(record: &'a v1::ConsumerRecord, last: Option<&LagPoint>) -> &'a str {
    let facts = ConsumerFacts {
        name: record.name.clone(),
        lag: lag_of(last),
        sink: None,
    };
    let is_measured = last.is_some_and(|point| !point.changes.is_nan());
    match (problem_of(vec![facts], Vec::new()), &record.sink) {
        (Some("consumer_truncated"), _) => "truncated",
        (_, Some(sink)) if sink.state != "streaming" => &sink.state,
        (Some(_), _) => "lagging",
        (None, Some(sink)) => &sink.state,
        (None, None) if record.done_ts == 0 => "scanning",
        (None, None) if is_measured => "ok",
        (None, None) => "unknown",
    }
}

pub fn of_index<'a>(progress: &'a v1::IndexProgress, last: Option<&LagPoint>) -> &'a str {
    let facts = IndexFacts {
        name: String::new(),
        lag: lag_of(last),
        progress: progress.clone(),
    };
    match problem_of(Vec::new(), vec![facts]) {
        Some("index_failing") => "failing",
        Some("index_lags") if progress.state == "ready" => "lagging",
        _ => non_empty(&progress.state).unwrap_or("waiting"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn behind(minutes: u64, changes: f64) -> LagPoint {
        LagPoint {
            unix_ms: 1,
            lag_ms: minutes * 60_000,
            changes,
        }
    }

    #[test]
    fn a_consumer_is_ok_only_if_it_is_known_to_keep_up() {
        let mut record = v1::ConsumerRecord {
            done_ts: 1,
            ..Default::default()
        };
        for (last, state) in [
            (Some(behind(1, 40.0)), "ok"),
            (Some(behind(42, 0.0)), "ok"),
            (Some(behind(42, 40.0)), "lagging"),
            (Some(behind(42, f64::INFINITY)), "truncated"),
            (Some(behind(42, f64::NAN)), "unknown"),
            (None, "unknown"),
        ] {
            assert_eq!(of_consumer(&record, last.as_ref()), state);
        }
        for (reported, state) in [("streaming", "lagging"), ("failed", "failed")] {
            record.sink = Some(v1::SinkReport {
                state: reported.into(),
                ..Default::default()
            });
            assert_eq!(of_consumer(&record, Some(&behind(42, 40.0))), state);
        }
    }

    #[test]
    fn an_index_that_lags_or_fails_is_not_shown_as_ready() {
        let mut progress = v1::IndexProgress {
            state: "ready".into(),
            ..Default::default()
        };
        assert_eq!(of_index(&progress, Some(&behind(1, 40.0))), "ready");
        assert_eq!(of_index(&progress, Some(&behind(6, 40.0))), "lagging");
        progress.failing = "no reply".into();
        assert_eq!(of_index(&progress, None), "failing");
    }
}
