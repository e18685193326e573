//! Repeated runs of `kvorum import --from-temporal`. A second kvorum node is the source.

use kvorum_temporal_import::{TemporalImport, TemporalSource};
use kvorum_temporal_server::api::enums::{EventType, HistoryEventFilterType};
use kvorum_temporal_server::api::namespace::{NamespaceInfo, UpdateNamespaceInfo};
use kvorum_temporal_server::api::{execution, service as rpc};
use tonic::Code;

use super::schedules::every_second;
use super::{TemporalConnection, finish};
use crate::incidents::command;
use crate::support::{Cluster, Process, TIMEOUT, WITH_TEMPORAL, eventually};

const SIGNALED: EventType = EventType::WorkflowExecutionSignaled;
const COMPLETED: EventType = EventType::WorkflowExecutionCompleted;

struct Servers {
    source: TemporalConnection,
    target: TemporalConnection,
    source_node: Process,
    cluster: Cluster,
}

impl Servers {
    async fn start() -> Self {
        let cluster = Cluster::start_with(1, 1, &[WITH_TEMPORAL]).await;
        let mut source_node = Process::new(cluster.dir.path(), "source");
        source_node.start_with(&[WITH_TEMPORAL]);
        source_node.wait_state("serving").await;
        Self {
            source: TemporalConnection::new(&source_node.temporal),
            target: TemporalConnection::new(&cluster.nodes[0].temporal),
            source_node,
            cluster,
        }
    }

    /// Checks the exit code, and returns the output.
    async fn import(&self, options: &[&str], expected: i32) -> String {
        let import = ["import", "--from-temporal", &self.source_node.temporal];
        let (code, text) = command(&self.cluster.nodes[0], &[&import[..], options].concat()).await;
        assert_eq!(code, expected, "{options:?}: {text}");
        text
    }

    /// Has the effect of a command that is killed before its release.
    async fn copy_only(&self, again: bool) {
        let source = TemporalSource::connect(&self.source_node.temporal, None, None, TIMEOUT);
        let (source, client) = (source.await.unwrap(), self.cluster.client().await);
        let import =
            TemporalImport::check(source, client, Vec::new(), again, TIMEOUT, &|_, _, _| {});
        import.await.unwrap().copy().await.unwrap();
    }
}

impl TemporalConnection {
    async fn signal_default(&self, id: &str) -> Result<(), Code> {
        let request = rpc::SignalWorkflowExecutionRequest {
            namespace: "default".to_owned(),
            workflow_execution: execution(id, ""),
            signal_name: "s".to_owned(),
            ..Default::default()
        };
        let signaled = self.call("SignalWorkflowExecution", request).await;
        signaled.map_err(|status| status.code())
    }

    async fn delete_default(&self, id: &str) {
        let request = rpc::DeleteWorkflowExecutionRequest {
            namespace: "default".to_owned(),
            workflow_execution: execution(id, ""),
        };
        self.call::<()>("DeleteWorkflowExecution", request)
            .await
            .unwrap();
    }

    async fn has(&self, id: &str) -> bool {
        self.history(id, HistoryEventFilterType::AllEvent)
            .await
            .is_ok()
    }

    async fn update_default(&self, description: &str, data: &[(&str, &str)]) {
        let data = data.iter().map(|&(key, value)| (key.into(), value.into()));
        let request = rpc::UpdateNamespaceRequest {
            namespace: "default".to_owned(),
            update_info: Some(UpdateNamespaceInfo {
                description: description.to_owned(),
                data: data.collect(),
                ..Default::default()
            }),
            ..Default::default()
        };
        self.call::<()>("UpdateNamespace", request).await.unwrap();
    }

    async fn describe_default(&self) -> NamespaceInfo {
        let request = rpc::DescribeNamespaceRequest {
            namespace: "default".to_owned(),
            ..Default::default()
        };
        let found: rpc::DescribeNamespaceResponse =
            self.call("DescribeNamespace", request).await.unwrap();
        found.namespace_info.unwrap()
    }
}

/// Returns the ids of the obstacles in the command's output.
fn obstacles(text: &str) -> Vec<&str> {
    let lines = text.lines().filter(|line| line.contains("not movable"));
    lines.filter_map(|line| line.split('"').nth(1)).collect()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn a_repeated_import_names_what_kvorum_lacks_and_loses_nothing() {
    let servers = Servers::start().await;
    let Servers { source, target, .. } = &servers;
    source
        .update_default("theirs", &[("team", "a"), ("site", "x")])
        .await;
    target.update_default("ours", &[("team", "b")]).await;
    source.start("closed").await;
    source.run_task(finish()).await;
    source.start("advanced").await;
    let text = servers.import(&[], 0).await;
    assert!(text.contains("description is not copied"), "{text}");

    // Progress in kvorum alone is not a difference.
    target.run_task(finish()).await;
    servers.import(&[], 0).await;

    source.start("new").await;
    source.start("terminated").await;
    source.start("deleted").await;
    let text = servers.import(&[], 1).await;
    assert_eq!(obstacles(&text), ["deleted", "new", "terminated"]);
    assert!(
        text.contains("--again") && !target.has("new").await,
        "{text}"
    );
    servers.import(&["--again"], 0).await;
    target.signal_default("new").await.unwrap();

    let request = rpc::TerminateWorkflowExecutionRequest {
        namespace: "default".to_owned(),
        workflow_execution: execution("terminated", ""),
        ..Default::default()
    };
    target
        .call::<()>("TerminateWorkflowExecution", request)
        .await
        .unwrap();
    target.delete_default("deleted").await;
    source.signal_default("advanced").await.unwrap();
    let text = servers.import(&["--again", "--skip-unmovable"], 1).await;
    assert_eq!(obstacles(&text), ["advanced", "terminated"]);
    assert!(target.has("deleted").await);
    assert_eq!(target.count_events("advanced", COMPLETED).await, Ok(1));
    assert_eq!(target.count_events("new", SIGNALED).await, Ok(1));

    // The advice of the obstacles works.
    target.delete_default("advanced").await;
    source.delete_default("terminated").await;
    servers.import(&["--again"], 0).await;
    assert_eq!(target.count_events("advanced", SIGNALED).await, Ok(1));

    let info = target.describe_default().await;
    assert_eq!(
        [&info.description, &info.data["team"], &info.data["site"]],
        ["ours", "b", "x"]
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn an_interrupted_import_releases_no_outdated_copy() {
    let servers = Servers::start().await;
    let Servers { source, target, .. } = &servers;
    source.start("changed").await;
    source.start("same").await;
    servers.copy_only(false).await;
    // The command has died after the first step of its release.
    let key = format!("kvorum.import.{}", source.describe_default().await.id);
    target.update_default("", &[(&key, "releasing")]).await;

    source.signal_default("changed").await.unwrap();
    let text = servers.import(&["--skip-unmovable"], 1).await;
    assert_eq!(obstacles(&text), ["changed"]);
    assert_eq!(target.signal_default("same").await, Ok(()));
    assert_eq!(
        target.signal_default("changed").await,
        Err(Code::ResourceExhausted)
    );

    servers.copy_only(true).await;
    assert!(servers.import(&[], 2).await.contains("--again"));
    source.signal_default("changed").await.unwrap();
    servers.import(&["--again"], 0).await;
    target.signal_default("changed").await.unwrap();
    assert_eq!(target.count_events("changed", SIGNALED).await, Ok(3));
    assert_eq!(target.count_events("same", SIGNALED).await, Ok(1));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn a_repeated_import_compares_schedules_but_not_their_later_starts() {
    let servers = Servers::start().await;
    let Servers { source, target, .. } = &servers;
    let create = rpc::CreateScheduleRequest {
        namespace: "default".to_owned(),
        schedule_id: "s".to_owned(),
        request_id: "create".to_owned(),
        schedule: Some(every_second()),
        ..Default::default()
    };
    source.call::<()>("CreateSchedule", create).await.unwrap();
    servers.import(&[], 0).await;
    let runs = async || {
        let request = rpc::CountWorkflowExecutionsRequest {
            namespace: "default".to_owned(),
            ..Default::default()
        };
        let counted =
            source.call::<rpc::CountWorkflowExecutionsResponse>("CountWorkflowExecutions", request);
        counted.await.unwrap().count
    };
    let before = runs().await;
    eventually("the original starts another workflow", async || {
        (runs().await > before)
            .then_some(())
            .ok_or_else(String::new)
    })
    .await;
    servers.import(&[], 0).await;

    let mut pause = rpc::PatchScheduleRequest {
        namespace: "default".to_owned(),
        schedule_id: "s".to_owned(),
        ..Default::default()
    };
    pause.patch.get_or_insert_default().pause = "wait".to_owned();
    source.call::<()>("PatchSchedule", pause).await.unwrap();
    assert_eq!(obstacles(&servers.import(&["--again"], 1).await), ["s"]);

    let delete = rpc::DeleteScheduleRequest {
        namespace: "default".to_owned(),
        schedule_id: "s".to_owned(),
        ..Default::default()
    };
    target.call::<()>("DeleteSchedule", delete).await.unwrap();
    assert!(obstacles(&servers.import(&[], 1).await).contains(&"s"));
}
