//! Tests of the rules that take too long, or too many requests, for the comparison with Temporal.

use std::collections::BTreeSet;

use super::{
    Deployment, DeploymentChange, DeploymentRequest, Deployments, RoutingChange, WorkerVersion,
};
use crate::api::enums::TaskQueueType::Workflow;
use crate::api::service::DescribeWorkerDeploymentVersionResponse;
use crate::error::{ApiCode, ApiResult};

fn version(name: &str) -> WorkerVersion {
    WorkerVersion::requested(None, name).unwrap()
}

fn change(all: &mut Deployments, name: &str, change: DeploymentChange) -> ApiResult<()> {
    *all = all.clone().changed(
        &DeploymentRequest::for_version(&version(name), "", change),
        all.revision,
    )?;
    Ok(())
}

fn poll(all: &mut Deployments, name: &str) -> ApiResult<()> {
    change(
        all,
        name,
        DeploymentChange::AddQueue {
            name: "q".to_owned(),
            kind: Workflow.into(),
        },
    )
}

fn route(all: &mut Deployments, name: &str, ramp_percent: Option<f32>) {
    poll(all, name).unwrap();
    change(
        all,
        name,
        DeploymentChange::Route(RoutingChange {
            ramp_percent,
            ..Default::default()
        }),
    )
    .unwrap();
}

#[test]
fn a_higher_percentage_only_adds_workflows_to_the_ramp() {
    let mut all = Deployments::default();
    let mut before = BTreeSet::new();
    route(&mut all, "d:A", None);
    for (percent, expected) in [
        (0.0, 0..=0),
        (10.0, 60..=140),
        (50.0, 440..=560),
        (100.0, 1000..=1000),
    ] {
        route(&mut all, "d:B", Some(percent));
        let is_ramped =
            |id: &u32| all.routing("q", Workflow).target(&id.to_string()) == Some(version("d:B"));
        let ramped = BTreeSet::from_iter((0..1000).filter(is_ramped));
        assert!(
            expected.contains(&ramped.len()) && ramped.is_superset(&before),
            "{percent}: {}",
            ramped.len()
        );
        before = ramped;
    }
}

#[test]
fn a_queue_can_move_to_another_deployment() {
    let mut all = Deployments::default();
    route(&mut all, "old:A", None);
    let revision = all.revision;
    route(&mut all, "new:A", Some(0.0));
    assert_eq!(
        all.routing("q", Workflow).target("w"),
        Some(version("old:A"))
    );
    route(&mut all, "new:A", None);
    assert_eq!(
        all.routing("q", Workflow).target("w"),
        Some(version("new:A"))
    );
    assert!(
        all.changed_queues(revision)
            .contains(&("q\0old:A".to_owned(), Workflow))
    );
}

#[test]
fn a_version_is_drained_only_after_its_tasks_have_moved_and_by_a_recent_count() {
    let mut all = Deployments::default();
    route(&mut all, "d:A", None);
    route(&mut all, "d:B", None);
    let count = |all: &mut Deployments, has_runs, at_ms| {
        change(all, "d:A", DeploymentChange::RecordRuns { has_runs, at_ms })
            .map_err(|error| error.code)?;
        Ok(all.next_drainage_check().is_none())
    };
    assert_eq!(count(&mut all, false, 200_000), Err(ApiCode::Unavailable));
    all.propagated_revision = all.revision;
    assert_eq!(count(&mut all, false, 0), Ok(false));
    assert_eq!(count(&mut all, false, 200_000), Ok(true));
    assert_eq!(count(&mut all, true, 0), Ok(false));
}

#[test]
fn the_oldest_unused_version_makes_room() {
    let mut all = Deployments::default();
    route(&mut all, "d:0", None);
    for number in 1..100 {
        assert_eq!(all.replaceable_versions(&version("d:new")), []);
        poll(&mut all, &format!("d:{number}")).unwrap();
    }
    assert_eq!(
        poll(&mut all, "d:new").unwrap_err().code,
        ApiCode::ResourceExhausted
    );
    assert_eq!(
        all.replaceable_versions(&version("d:new"))[..2],
        [version("d:1"), version("d:2")]
    );
}

#[test]
fn a_count_that_overlaps_a_new_pin_does_not_drain_the_version() {
    let mut all = Deployments::default();
    route(&mut all, "d:A", None);
    route(&mut all, "d:B", None);
    all.propagated_revision = all.revision;
    let (due_ms, old) = all.next_drainage_check().unwrap();
    let note = |all: Deployments, has_runs, at_ms| {
        let request = DeploymentRequest::for_version(
            &old,
            "",
            DeploymentChange::RecordRuns { has_runs, at_ms },
        );
        all.changed(&request, at_ms).unwrap()
    };
    assert!(all.may_miss_pin(&old, due_ms - 1));
    all = note(all, true, due_ms);
    assert!(
        !all.may_miss_pin(&old, due_ms + 1),
        "further pins need no write"
    );
    for (at_ms, is_drained) in [(due_ms, false), (due_ms + 1, false), (2 * due_ms, true)] {
        all = note(all, false, at_ms);
        assert_eq!(
            all.version(&old).unwrap().is_drained(),
            is_drained,
            "{at_ms}"
        );
    }
}

#[test]
fn a_shard_that_learns_late_of_a_new_routing_postpones_the_first_count() {
    let mut all = Deployments::default();
    route(&mut all, "d:A", None);
    route(&mut all, "d:B", None);
    let (due_ms, old) = all.next_drainage_check().unwrap();
    all.confirm_propagation(all.revision, due_ms);
    assert!(!all.may_miss_pin(&old, due_ms));
}

#[test]
fn an_announcement_during_the_propagation_does_not_prevent_the_postponement() {
    let mut all = Deployments::default();
    route(&mut all, "d:A", None);
    route(&mut all, "d:B", None);
    let (due_ms, old) = all.next_drainage_check().unwrap();
    let announcement = DeploymentChange::RecordRuns {
        has_runs: true,
        at_ms: due_ms,
    };
    let request = DeploymentRequest::for_version(&old, "", announcement);
    all = all.changed(&request, due_ms).unwrap();
    all.confirm_propagation(all.revision, 2 * due_ms);
    assert!(!all.may_miss_pin(&old, 2 * due_ms));
}

#[test]
fn the_confirmation_of_an_older_routing_does_not_prevent_the_postponement() {
    let mut all = Deployments::default();
    route(&mut all, "d:A", None);
    let older = all.revision;
    route(&mut all, "d:B", None);
    let (due_ms, old) = all.next_drainage_check().unwrap();
    all.confirm_propagation(older, due_ms);
    all.confirm_propagation(all.revision, 2 * due_ms);
    assert!(!all.may_miss_pin(&old, 2 * due_ms));
}

fn import(source: &Deployments, target: &mut Deployments) -> ApiResult<()> {
    let info = source.describe("d")?.worker_deployment_info.unwrap();
    let mut copy = Deployment::import(&info)?;
    for summary in &info.version_summaries {
        let worker_deployment_version_info =
            Some(source.describe_version(&summary.deployment_version.as_ref().unwrap().into())?);
        let original = DescribeWorkerDeploymentVersionResponse {
            worker_deployment_version_info,
            ..Default::default()
        };
        copy.import_version(summary, original)?;
    }
    change(target, "d:A", DeploymentChange::Import(Box::new(copy)))
}

#[test]
fn an_import_can_be_repeated_and_replaces_no_routing() {
    let mut source = Deployments::default();
    let mut target = Deployments::default();
    for (name, ramp_percent) in [("d:A", None), ("d:B", None), ("d:C", Some(30.0))] {
        route(&mut source, name, ramp_percent);
    }
    poll(&mut target, "d:own").unwrap();
    import(&source, &mut target).unwrap();
    assert!(
        source
            .versions()
            .all(|(name, state)| target.version(&name) == Some(state))
    );
    assert_eq!(
        (target.routing("q", Workflow), target.versions().count()),
        (source.routing("q", Workflow), 4)
    );
    let before = target.clone();
    import(&source, &mut target).unwrap();
    assert_eq!(target, before);
    route(&mut target, "d:own", None);
    assert_eq!(
        import(&source, &mut target).unwrap_err().code,
        ApiCode::InvalidArgument
    );
}
