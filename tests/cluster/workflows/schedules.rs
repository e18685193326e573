//! A schedule of workflows continues on another node.

use kvorum_definitions::saga::keys::saga_row;
use kvorum_temporal_server::api::common::WorkflowType;
use kvorum_temporal_server::api::enums::ScheduleOverlapPolicy;
use kvorum_temporal_server::api::schedule::schedule_action::Action;
use kvorum_temporal_server::api::schedule::{
    Schedule, ScheduleAction, SchedulePolicies, ScheduleSpec,
};
use kvorum_temporal_server::api::workflow::NewWorkflowExecutionInfo;
use kvorum_temporal_server::api::{normal_queue, service as rpc};

use super::{QUEUE, TemporalConnection};
use crate::support::{Cluster, WITH_TEMPORAL, eventually};

pub fn every_second() -> Schedule {
    let workflow = NewWorkflowExecutionInfo {
        workflow_id: "w".to_owned(),
        workflow_type: Some(WorkflowType {
            name: "type".to_owned(),
        }),
        task_queue: normal_queue(QUEUE),
        ..Default::default()
    };
    let overlap_policy = ScheduleOverlapPolicy::AllowAll.into();
    Schedule {
        spec: Some(ScheduleSpec {
            cron_string: vec!["@every 1s".to_owned()],
            ..Default::default()
        }),
        action: Some(ScheduleAction {
            action: Some(Action::StartWorkflow(workflow)),
        }),
        policies: Some(SchedulePolicies {
            overlap_policy,
            ..Default::default()
        }),
        state: None,
    }
}

/// Waits for at least `count` runs, and returns the sorted times in their ids, in seconds.
async fn wait_for_runs(temporal: &TemporalConnection, count: usize) -> Vec<u64> {
    let request = rpc::ListWorkflowExecutionsRequest {
        namespace: "default".to_owned(),
        ..Default::default()
    };
    let time_s = |id: &str| {
        let time = humantime::parse_rfc3339(id.trim_start_matches("w-")).expect("a time");
        time.duration_since(std::time::UNIX_EPOCH)
            .expect("after 1970")
            .as_secs()
    };
    eventually("the schedule starts workflows", async || {
        let list: rpc::ListWorkflowExecutionsResponse = temporal
            .call("ListWorkflowExecutions", request.clone())
            .await
            .expect("listed");
        let runs = list.executions.into_iter().filter_map(|run| run.execution);
        let mut times_s: Vec<u64> = runs.map(|run| time_s(&run.workflow_id)).collect();
        times_s.sort_unstable();
        if times_s.len() >= count {
            Ok(times_s)
        } else {
            Err(format!("{times_s:?}"))
        }
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn a_schedule_starts_each_workflow_once_when_its_leader_is_killed() {
    let mut cluster = Cluster::start_with(3, 1, &[WITH_TEMPORAL]).await;
    let leader = cluster.leader_of_internal(&saga_row("s", 1, &[])).await;
    let temporal = TemporalConnection::new(&cluster.nodes[(leader + 1) % 3].temporal);
    let request = rpc::CreateScheduleRequest {
        namespace: "default".to_owned(),
        schedule_id: "s".to_owned(),
        request_id: "create".to_owned(),
        schedule: Some(every_second()),
        ..Default::default()
    };
    temporal
        .call::<()>("CreateSchedule", request)
        .await
        .expect("created");
    let before = wait_for_runs(&temporal, 2).await.len();
    cluster.kill(leader);
    let wanted = before + 5;
    // While the new leader catches up, it may start several workflows at once. So the newest ones can have gaps.
    wait_for_runs(&temporal, wanted).await;
    eventually("no action is missing or repeated", async || {
        let times_s = wait_for_runs(&temporal, wanted).await;
        times_s
            .windows(2)
            .all(|pair| pair[0] + 1 == pair[1])
            .then_some(())
            .ok_or(format!("{times_s:?}"))
    })
    .await;
}
