//! Tests of the query language.

use serde_json::json;

use crate::*;
use kvorum_temporal_workflow::api::common::SearchAttributes;
use kvorum_temporal_workflow::api::enums::IndexedValueType::{
    Bool, Double, Int, Keyword, KeywordList, Text,
};
use kvorum_temporal_workflow::api::enums::WorkflowExecutionStatus;
use kvorum_temporal_workflow::api::execution;
use kvorum_temporal_workflow::api::workflow::WorkflowExecutionInfo;
use kvorum_temporal_workflow::attributes::attribute_payload;
use kvorum_temporal_workflow::keys::ObjectName;
use kvorum_temporal_workflow::namespace::Namespace;
use kvorum_temporal_workflow::time::{duration, timestamp};
use kvorum_temporal_workflow::{ApiResult, ExecutionKind};

fn query(text: &str) -> ApiResult<ListQuery> {
    let types = [
        ("T", Text),
        ("my-k", Keyword),
        ("I", Int),
        ("D", Double),
        ("B", Bool),
        ("L", KeywordList),
    ];
    let types = types
        .into_iter()
        .map(|(name, value_type)| (name.to_owned(), value_type.into()))
        .collect();
    ListQuery::for_kind(
        ExecutionKind::Workflow,
        text,
        &Namespace::default_namespace()
            .with_search_attributes(&types)
            .unwrap(),
    )
}

/// The run `a` is open and has all custom attributes. The run `b` is closed and has none.
fn runs() -> [WorkflowExecutionInfo; 2] {
    let values = [
        ("T", Text, json!("Hello big world")),
        ("my-k", Keyword, json!("it's")),
        ("I", Int, json!([5])),
        ("D", Double, json!(1.5)),
        ("B", Bool, json!(true)),
        ("L", KeywordList, json!(["x", "y"])),
    ];
    let indexed_fields = values
        .map(|(name, value_type, value)| (name.to_owned(), attribute_payload(value_type, value)));
    let open = WorkflowExecutionInfo {
        execution: execution("a", "1"),
        status: WorkflowExecutionStatus::Running.into(),
        start_time: timestamp(5000),
        search_attributes: Some(SearchAttributes {
            indexed_fields: indexed_fields.into(),
        }),
        ..Default::default()
    };
    let closed = WorkflowExecutionInfo {
        execution: execution("b", "2"),
        status: WorkflowExecutionStatus::TimedOut.into(),
        start_time: timestamp(1000),
        close_time: timestamp(3000),
        execution_duration: duration(2000),
        ..Default::default()
    };
    [open, closed]
}

#[test]
fn queries_select_the_expected_runs() {
    for (text, expected) in [
        (" ", "ab"),
        ("GROUP BY ExecutionStatus", "ab"),
        ("WorkflowId=\"a\" or WorkflowId = 'b' AND RunId = '1'", "a"),
        (
            "(WorkflowId = 'a' OR WorkflowId = 'b') and not RunId = '1'",
            "b",
        ),
        ("`my-k` = 'it''s' and `my-k` starts_with 'it\\''", "a"),
        ("I != 4", "a"),
        ("NOT (I = 4 OR B = false)", "a"),
        ("I is null", "b"),
        (
            "I between 1 and 5 and D not between -1e3 and 1 and I in (4, 5.0)",
            "a",
        ),
        ("T = 'HELLO nope'", "a"),
        ("T != 'hel'", "ab"),
        ("L = 'y'", "a"),
        ("L not in ('x', 'z')", "b"),
        ("ExecutionStatus = 1", "a"),
        ("ExecutionStatus in ('TimedOut')", "b"),
        ("StartTime > '1970-01-01T01:00:01+01:00'", "a"),
        ("CloseTime IS NOT NULL", "b"),
        (
            "ExecutionDuration > '1s' and ExecutionDuration <= '00:00:02' and ExecutionDuration > 100",
            "b",
        ),
    ] {
        let query = query(text).unwrap_or_else(|error| panic!("{text}: {error}"));
        let matching = runs().into_iter().filter(|run| query.matches(run));
        assert_eq!(
            matching
                .map(|run| run.execution.unwrap().workflow_id)
                .collect::<String>(),
            expected,
            "{text}"
        );
    }
}

#[test]
fn invalid_queries_are_explained() {
    for (text, expected) in [
        (
            "order by StartTime desc",
            "invalid query: operation is not supported: 'ORDER BY' clause",
        ),
        (
            "workflowid = 'a'",
            "invalid query: invalid search attribute: workflowid",
        ),
        (
            "WorkflowId LIKE 'a%'",
            "operator 'LIKE' not supported for Keyword type search attribute 'WorkflowId'",
        ),
        (
            "ExecutionStatus='running'",
            "invalid query: invalid expression: invalid ExecutionStatus value 'running'",
        ),
        (
            "StartTime > '2026-01-01'",
            "unable to parse datetime '2026-01-01'",
        ),
        ("WorkflowId = t6", "(did you forget to quote \"t6\"?)"),
        (
            "I = '5'",
            "invalid value type for search attribute I of type Int",
        ),
        (
            "group by WorkflowType",
            "not supported for search attribute WorkflowType",
        ),
        ("I = 1 and", "syntax error at position 7 near 'and'"),
        (&"(".repeat(60_000), "syntax error"),
        (&"not ".repeat(15_000), "syntax error"),
        (&" ".repeat(70_000), "over the limit"),
    ] {
        let message = query(text)
            .err()
            .unwrap_or_else(|| panic!("{text} was accepted"))
            .message;
        assert!(message.contains(expected), "{message}");
    }
}

#[test]
fn only_the_partitions_of_the_named_workflows_are_read() {
    for (text, expected) in [
        ("", "ab"),
        ("WorkflowId = 'a' and ExecutionStatus = 'Running'", "a"),
        (
            "(WorkflowId in ('a', 'c') or WorkflowId = 'b') and I = 1",
            "ab",
        ),
        ("WorkflowId != 'a'", "ab"),
        ("WorkflowId = 'a' or ExecutionStatus = 'Failed'", "ab"),
    ] {
        let is_read = |id: &&str| {
            query(text)
                .unwrap()
                .includes(ObjectName::new("default", id).partition())
        };
        assert_eq!(
            String::from_iter(["a", "b"].into_iter().filter(is_read)),
            expected,
            "{text}"
        );
    }
}

#[test]
fn counts_are_grouped_only_on_request() {
    let mut counts = RunCounts::default();
    for run in &runs() {
        counts.add(run.status, 1);
    }
    assert!(counts.response(&query("").unwrap()).groups.is_empty());
    let response = counts.response(&query("group by ExecutionStatus").unwrap());
    let groups: Vec<_> = response
        .groups
        .iter()
        .map(|group| (&group.group_values[0].data[..], group.count))
        .collect();
    assert_eq!(
        (response.count, groups),
        (2, vec![(&b"\"Running\""[..], 1), (b"\"TimedOut\"", 1)])
    );
}
