//! Lists and counts: their results while the index is built and updated, and the number of rows that they read.

use std::ops::Range;

use kvorum_protocol::v1::BackupRow;
use kvorum_temporal_server::EngineRouter;
use kvorum_temporal_server::api::common::{SearchAttributes, WorkflowType};
use kvorum_temporal_server::api::enums::IndexedValueType::{Keyword, KeywordList};
use kvorum_temporal_server::api::enums::WorkflowExecutionStatus::{Completed, Failed, Running};
use kvorum_temporal_server::api::workflow::WorkflowExecutionInfo;
use kvorum_temporal_server::api::{execution, service as rpc};
use kvorum_temporal_visibility::index::mark_buckets;
use kvorum_temporal_workflow::attributes::attribute_payload;
use kvorum_temporal_workflow::namespace::Namespace;
use kvorum_temporal_workflow::time::timestamp;
use kvorum_temporal_workflow::{ExecutionKind, ObjectName};
use kvorum_types::TxnWrite;
use prost::Message;

use super::{TemporalConnection, finish};
use crate::backups::{Backups, on};
use crate::incidents::metric;
use crate::support::{Cluster, WITH_TEMPORAL, eventually};

const PARTITIONS: f64 = 256.0;
const PAGE_SIZE: i32 = 100;
/// The time between two loaded runs.
const INTERVAL_MS: u64 = 4;
/// Only the oldest runs have the rare values, so that a scan would find them last.
const RARE_RUNS: u64 = 30;

/// Adds the marks that make the indexer read these listing rows.
fn with_marks(listings: &[BackupRow]) -> Vec<BackupRow> {
    let mut writes: Vec<_> = listings
        .iter()
        .map(|row| TxnWrite::Delete {
            key: row.key.clone(),
        })
        .collect();
    mark_buckets(&mut writes);
    let mut rows = listings.to_vec();
    for write in writes {
        if let TxnWrite::Put { key, value, .. } = write {
            rows.push(BackupRow {
                key,
                value: Some(value),
                ..Default::default()
            });
        }
    }
    rows.sort_by(|a, b| a.key.cmp(&b.key));
    rows
}

struct ListedCluster {
    cluster: Cluster,
    temporal: TemporalConnection,
    first_ms: u64,
}

impl ListedCluster {
    async fn start() -> Self {
        let cluster = Cluster::start_with(1, 2, &[WITH_TEMPORAL]).await;
        let now = cluster
            .client()
            .await
            .connection()
            .timestamp()
            .await
            .expect("a timestamp");
        Self {
            temporal: TemporalConnection::new(&cluster.nodes[0].temporal),
            cluster,
            first_ms: now.unix_ms() - 3_600_000,
        }
    }

    fn listing_row(&self, number: u64) -> BackupRow {
        let name = ObjectName::new("default", &format!("w{number}"));
        let is_rare = number < RARE_RUNS;
        let run_id = format!("run{number}");
        let started_ms = self.first_ms + number * INTERVAL_MS;
        let status =
            [Running, Completed, if is_rare { Failed } else { Completed }][number as usize % 3];
        let closed_ms = if status == Running {
            None
        } else {
            Some(started_ms + 500)
        };
        let value = if is_rare {
            "rare".to_owned()
        } else {
            format!("common{}", number % 5)
        };
        let mut attributes = vec![(
            "TemporalScheduledById".to_owned(),
            attribute_payload(Keyword, value.clone()),
        )];
        attributes.extend(is_rare.then(|| {
            (
                "TemporalReportedProblems".into(),
                attribute_payload(KeywordList, ["a"]),
            )
        }));
        let run = WorkflowExecutionInfo {
            execution: execution(&name.id, &run_id),
            root_execution: if is_rare {
                execution("w0", "run0")
            } else {
                None
            },
            r#type: Some(WorkflowType { name: value }),
            status: status.into(),
            start_time: timestamp(started_ms),
            execution_time: timestamp(started_ms),
            close_time: closed_ms.and_then(timestamp),
            search_attributes: Some(SearchAttributes {
                indexed_fields: attributes.into_iter().collect(),
            }),
            ..Default::default()
        };
        let key = name.listing_key(
            &run_id,
            closed_ms.is_some(),
            closed_ms.unwrap_or(started_ms),
        );
        BackupRow {
            key,
            value: Some(run.encode_to_vec().into()),
            ..Default::default()
        }
    }

    /// Writes listing rows and their marks as the restore of a backup does. This is much faster than running workflows.
    async fn load(&self, numbers: Range<u64>) {
        let client = self.cluster.client().await;
        let mut rows = Vec::from_iter(numbers.map(|it| self.listing_row(it)));
        rows.sort_by(|a, b| a.key.cmp(&b.key));
        for rows in rows.chunks(2_000).map(with_marks) {
            let now = client.connection().timestamp().await.expect("a timestamp");
            client
                .connection()
                .write_for_restore(&rows, now, None)
                .await
                .expect("written");
        }
    }

    async fn count(&self, query: &str) -> u64 {
        let request = rpc::CountWorkflowExecutionsRequest {
            namespace: "default".into(),
            query: query.into(),
        };
        let response: rpc::CountWorkflowExecutionsResponse = self
            .temporal
            .call("CountWorkflowExecutions", request)
            .await
            .expect("counted");
        response.count.cast_unsigned()
    }

    /// Returns the number of runs on the first page. On a busy machine, the page can arrive in parts.
    async fn list(&self, query: &str) -> u64 {
        let mut listed = 0;
        let mut next_page_token = Vec::new();
        loop {
            let namespace = "default".into();
            let query = query.into();
            let page_size = PAGE_SIZE - listed;
            let request = rpc::ListWorkflowExecutionsRequest {
                namespace,
                query,
                page_size,
                next_page_token,
            };
            let page: rpc::ListWorkflowExecutionsResponse = self
                .temporal
                .call("ListWorkflowExecutions", request)
                .await
                .expect("listed");
            (listed, next_page_token) =
                (listed + page.executions.len() as i32, page.next_page_token);
            if listed == PAGE_SIZE || next_page_token.is_empty() {
                return listed as u64;
            }
        }
    }

    /// Checks the result of a list or a count, and returns the number of rows that it has read.
    async fn rows_read(&self, reader: &str, query: &str, expected: u64) -> f64 {
        let series = format!("kvorum_workflow_list_rows_read_total{{reader=\"{reader}\"}}");
        let before = metric(&self.cluster.nodes[0], &series).await.unwrap_or(0.0);
        let found = if reader == "list" {
            self.list(query).await
        } else {
            self.count(query).await
        };
        assert_eq!(found, expected, "{reader} {query}");
        metric(&self.cluster.nodes[0], &series)
            .await
            .expect("a metric")
            - before
    }

    /// Also checks that the count is right at each stage.
    async fn wait_until_indexed(&self, runs: u64) {
        eventually("a count reads one row in each partition", async || {
            let rows = self.rows_read("count", "", runs).await;
            tokio::time::sleep(std::time::Duration::from_millis(500 + runs / 100)).await;
            if rows == PARTITIONS {
                Ok(())
            } else {
                Err(format!("it has read {rows} rows"))
            }
        })
        .await;
    }

    async fn measure(&self, runs: u64) -> Vec<(String, f64)> {
        self.wait_until_indexed(runs).await;
        let time_ns = |number: u64| (self.first_ms + number * INTERVAL_MS) * 1_000_000;
        let mut measured = Vec::new();
        for (reader, query, expected) in [
            ("list", "", 100),
            ("list", "ExecutionStatus = 'Running'", 100),
            ("list", "ExecutionStatus = 'Completed'", 100),
            ("list", "ExecutionStatus = 'Failed'", RARE_RUNS / 3),
            ("list", "ExecutionStatus != 'Running'", 100),
            ("list", "WorkflowType = 'common1'", 100),
            ("list", "WorkflowType = 'rare'", RARE_RUNS),
            ("list", "WorkflowType = 'none'", 0),
            ("list", "WorkflowType STARTS_WITH 'ra'", RARE_RUNS),
            ("list", &format!("StartTime > {}", time_ns(runs / 2)), 100),
            (
                "list",
                &format!(
                    "StartTime < {} AND ExecutionStatus != 'Running'",
                    time_ns(runs / 2)
                ),
                100,
            ),
            (
                "list",
                &format!("StartTime < {}", time_ns(RARE_RUNS)),
                RARE_RUNS,
            ),
            ("list", &format!("CloseTime < {}", time_ns(runs / 2)), 100),
            ("list", "TemporalScheduledById = 'common2'", 100),
            ("list", "TemporalScheduledById = 'rare'", RARE_RUNS),
            ("list", "WorkflowId = 'w77'", 1),
            ("count", "GROUP BY ExecutionStatus", runs),
            ("count", "ExecutionStatus = 'Running'", runs / 3),
            (
                "count",
                "ExecutionStatus = 'Running' AND TemporalReportedProblems IN ('a', 'b')",
                RARE_RUNS / 3,
            ),
            (
                "count",
                "RootWorkflowId = 'w0' AND RootRunId = 'run0'",
                RARE_RUNS,
            ),
            ("count", "TemporalScheduledById = 'rare'", RARE_RUNS),
        ] {
            measured.push((
                format!("{reader} {query}"),
                self.rows_read(reader, query, expected).await,
            ));
        }
        measured
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn restored_runs_continue_and_each_change_is_listed_at_once() {
    let source = ListedCluster::start().await;
    let backups = Backups::new();
    source.temporal.start("restored").await;
    backups.run(on(&source.cluster), "create");
    drop(source);
    let lists = ListedCluster::start().await;
    backups.run(on(&lists.cluster), "restore");
    assert_eq!(lists.list("").await, 1);
    lists.wait_until_indexed(1).await;
    lists.temporal.run_task(finish()).await;
    lists.temporal.start("w").await;
    for query in [
        "ExecutionStatus = 'Running'",
        "ExecutionStatus = 'Completed'",
        "WorkflowId = 'w'",
    ] {
        assert_eq!(
            (lists.list(query).await, lists.count(query).await),
            (1, 1),
            "{query}"
        );
    }
    lists.wait_until_indexed(2).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "large data: run scripts/test --full"]
async fn with_a_hundred_times_the_runs_at_most_three_times_the_rows_are_read() {
    let lists = ListedCluster::start().await;
    lists.load(0..3_000).await;
    let small = lists.measure(3_000).await;
    // In parts, so that a busy machine can index each of them in time.
    for first in (3_000..300_000).step_by(99_000) {
        lists.load(first..first + 99_000).await;
        lists.wait_until_indexed(first + 99_000).await;
    }
    for ((query, few), (_, many)) in small.into_iter().zip(lists.measure(300_000).await) {
        println!("{few:6} {many:6}  {query}");
        assert!(
            many <= 3.0 * few,
            "{query} reads {few} rows with 3,000 runs, but {many} with 300,000"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_count_ignores_the_changes_after_its_start() {
    let lists = ListedCluster::start().await;
    let query = "ExecutionStatus = 'Running'";
    let client = lists.cluster.client().await;
    lists.temporal.start("w").await;
    let at = client.connection().timestamp().await.expect("a timestamp");
    lists.temporal.run_task(finish()).await;
    let router = EngineRouter::new(client);
    let namespace = Namespace::default_namespace();
    let counts = router
        .count_at(ExecutionKind::Workflow, &namespace, query, at)
        .await
        .expect("counted");
    assert_eq!((counts.total(), lists.count(query).await), (1, 0));
}
