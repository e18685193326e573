//! The verdicts of `/readyz` and `/livez`.

use axum::http::{StatusCode, Uri};
use serde_json::{Value, json};

use super::status::problem_json;
use kvorum_health::{ProblemKind, Severity};
use kvorum_protocol::v1::{GetStatusReply, NodeProblem};
use kvorum_types::Result;

/// Each parameter `exclude=KIND` of `uri` ignores one kind of problem.
pub fn readiness(status: Result<GetStatusReply>, uri: &Uri) -> (StatusCode, Value) {
    let parameters = uri.query().unwrap_or_default().split('&');
    let excluded: Vec<&str> = parameters
        .filter_map(|parameter| parameter.strip_prefix("exclude="))
        .collect();

    let has_unknown_kind = excluded
        .iter()
        .any(|name| ProblemKind::from_name(name).is_none());
    if has_unknown_kind {
        let names: Vec<&str> = ProblemKind::ALL.iter().map(|kind| kind.name()).collect();
        let message = format!(
            "unknown kind of problem in `exclude`; expected one of: {}",
            names.join(", ")
        );
        return (
            StatusCode::BAD_REQUEST,
            json!({ "error": { "kind": "invalid", "message": message } }),
        );
    }

    match status {
        Ok(status) => verdict("ready", &status.problems, |problem| {
            !problem.is_warning && !excluded.contains(&problem.kind.as_str())
        }),
        Err(error) => (
            StatusCode::SERVICE_UNAVAILABLE,
            json!({ "ready": false, "reasons": [error.message], "problems": [] }),
        ),
    }
}

/// A node without a status is still starting, and counts as live.
pub fn liveness(status: Result<GetStatusReply>) -> (StatusCode, Value) {
    verdict("live", &status.unwrap_or_default().problems, |problem| {
        ProblemKind::from_name(&problem.kind)
            .is_some_and(|kind| kind.severity() == Severity::NotLive)
    })
}

/// Returns the response of a probe. The member `name` of its body is false if `fails` selects any of the problems.
fn verdict(
    name: &str,
    problems: &[NodeProblem],
    fails: impl Fn(&NodeProblem) -> bool,
) -> (StatusCode, Value) {
    let reasons: Vec<&str> = problems
        .iter()
        .filter(|problem| fails(problem))
        .map(|problem| &*problem.message)
        .collect();
    let code = if reasons.is_empty() {
        StatusCode::OK
    } else {
        StatusCode::SERVICE_UNAVAILABLE
    };
    let problems: Vec<Value> = problems.iter().map(problem_json).collect();
    (
        code,
        json!({ name: reasons.is_empty(), "reasons": reasons, "problems": problems }),
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_health::Problem;
    use kvorum_protocol::convert::problem_to_proto;

    fn codes(kind: ProblemKind, uri: &'static str) -> [u16; 2] {
        let problems = vec![problem_to_proto(Problem::new(kind, "", ""))];
        let status = Ok(GetStatusReply {
            problems,
            ..GetStatusReply::default()
        });
        [
            readiness(status.clone(), &Uri::from_static(uri)).0.as_u16(),
            liveness(status).0.as_u16(),
        ]
    }

    #[test]
    fn the_severity_of_a_problem_determines_which_probes_fail() {
        assert_eq!(codes(ProblemKind::NodeDown, "/"), [200, 200]);
        assert_eq!(codes(ProblemKind::NoQuorum, "/"), [503, 200]);
        assert_eq!(codes(ProblemKind::Stalled, "/"), [503, 503]);
    }

    #[test]
    fn only_the_excluded_kinds_are_ignored() {
        assert_eq!(
            codes(
                ProblemKind::DiskFull,
                "/?exclude=clock_skew&exclude=disk_full"
            )[0],
            200
        );
        assert_eq!(codes(ProblemKind::NoQuorum, "/?exclude=disk_full")[0], 503);
        assert_eq!(codes(ProblemKind::NodeDown, "/?exclude=disk")[0], 400);
    }
}
