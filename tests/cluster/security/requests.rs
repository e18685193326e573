//! A valid request for every gRPC call and for every request of a session, each with the permissions that it needs.

use bytes::Bytes;
use kvorum::client::{IndexKind, IndexSpec, SagaStart};
use kvorum_definitions::saga::keys::{SAGA_OPEN, saga_row};
use kvorum_protocol::internal::v1 as internal;
use kvorum_protocol::v1::session_request::Request;
use kvorum_protocol::v1::*;
use prost::Message;

/// The definition of the sagas in the requests.
pub const TRIP: &str = r#"{"name":"trip","version":1,"steps":[{"name":"pay","activity":"pay"}]}"#;

/// Calls that only nodes may make have this instead of grants.
pub const NODES_ONLY: &str = "node";
/// Calls that every user with at least one grant may make have this grant.
pub const ANY_GRANT: &str = "read keys unused/";

const READ: &str = "read keys order/";
const WRITE: &str = "write keys order/";
const READ_INDEX: &str = "read index orders, read keys order/";
const ADMIN_INDEX: &str = "admin index orders*, read keys order/";
const CONSUMER: &str = "write consumer billing, read keys order/";

pub struct Call {
    /// The service and the method, without the package.
    pub name: &'static str,
    pub grants: &'static str,
    pub request: Bytes,
    /// If the call fails even with the permission, a part of its error message.
    pub error: Option<&'static str>,
}

fn call(name: &'static str, grants: &'static str, request: impl Message) -> Call {
    Call {
        name,
        grants,
        request: request.encode_to_vec().into(),
        error: None,
    }
}

impl Call {
    fn fails_with(self, error: &'static str) -> Self {
        Self {
            error: Some(error),
            ..self
        }
    }
}

/// Creates a message. Omitted fields have their default values.
macro_rules! message {
    ($kind:ident $(, $field:ident: $value:expr)*) => {{
        #[allow(clippy::needless_update)]
        $kind { $($field: $value.into(),)* ..Default::default() }
    }};
}

pub fn orders_index(name: &str) -> IndexSpec {
    IndexSpec::new(name, IndexKind::Value)
        .prefix("order/")
        .on("$.item")
}

pub fn schedule() -> SagaSchedule {
    message!(SagaSchedule, name: "yearly", cron: "0 0 1 1 *", start: kvorum_protocol::v1::SagaStart::from(SagaStart::new("trip", "yearly")))
}

fn orders() -> KeyRange {
    KeyRange {
        start: "order/".into(),
        end: Some("order0".into()),
    }
}

fn swap() -> CompareAndSwapRequest {
    message!(CompareAndSwapRequest, key: "order/2", expect: Expect { expect: Some(expect::Expect::Absent(true)) })
}

fn batch() -> BatchRequest {
    message!(BatchRequest, then: [Step { step: Some(step::Step::Delete("order/2".into())) }])
}

fn commit(start_ts: u64) -> CommitRequest {
    message!(CommitRequest, start_ts: start_ts, writes: [Write { write: Some(write::Write::Delete("order/2".into())) }])
}

/// Returns all gRPC calls except `Login`, in an order in which they can be executed. `now` is a recent timestamp, and
/// `task` the token of a running saga task.
pub fn calls(now: u64, task: &str) -> Vec<Call> {
    [
        key_calls(now),
        lease_calls(),
        changelog_calls(),
        index_calls(),
        saga_calls(task),
        cluster_calls(),
    ]
    .into_iter()
    .flatten()
    .collect()
}

fn key_calls(now: u64) -> Vec<Call> {
    let session = SessionRequest {
        call: 1,
        request: Some(Request::Empty(EmptyRequest::default())),
    };
    vec![
        call(
            "Kv/Put",
            WRITE,
            message!(PutRequest, key: "order/1", value: "{}"),
        ),
        call("Kv/Get", READ, message!(GetRequest, key: "order/1")),
        call(
            "Kv/GetMany",
            READ,
            message!(GetManyRequest, keys: [Bytes::from("order/1")]),
        ),
        call("Kv/Delete", WRITE, message!(DeleteRequest, key: "order/2")),
        call("Kv/CompareAndSwap", WRITE, swap()),
        call(
            "Kv/Add",
            WRITE,
            message!(AddRequest, key: "order/count", delta: 1),
        ),
        call("Kv/Batch", WRITE, batch()),
        call("Kv/Timestamp", ANY_GRANT, ()),
        call("Kv/Commit", WRITE, commit(now)),
        call("Kv/Scan", READ, message!(ScanRequest, prefix: "order/")),
        call(
            "Kv/Session",
            ANY_GRANT,
            SessionRequests {
                requests: vec![session],
            },
        ),
    ]
}

/// Users with a grant for any keys may have leases. `isolation.rs` tests that they can't use those of other users.
fn lease_calls() -> Vec<Call> {
    let unknown = || message!(LeaseRef, id: 404_u64);
    let put = message!(LeasedPut, key: "order/1", lease: 404_u64);
    let orders = || message!(RangeRequest, range: message!(KeyRange, start: "order/", end: Bytes::from("order0")));
    vec![
        call(
            "Leases/Grant",
            WRITE,
            message!(GrantLeaseRequest, ttl_ms: 1000_u64),
        ),
        call("Leases/KeepAlive", WRITE, unknown()).fails_with("does not exist"),
        call("Leases/Revoke", WRITE, unknown()).fails_with("does not exist"),
        call("Leases/GetLease", READ, unknown()).fails_with("does not exist"),
        call("Leases/ListLeases", READ, ()),
        call("Activity/ListLocks", READ, ()),
        call("Activity/GetHotKeys", READ, ()),
        call("Activity/EstimateSize", READ, orders()),
        call("Activity/CountKeys", READ, orders()),
        call(
            "Activity/CancelTransaction",
            WRITE,
            message!(CancelTransactionRequest, id: "0123456789ab"),
        ),
        call(
            "Leases/PutWithLease",
            WRITE,
            message!(PutWithLeaseRequest, put: put),
        )
        .fails_with("does not exist"),
    ]
}

fn changelog_calls() -> Vec<Call> {
    let acknowledge = message!(Acknowledge, name: "billing", cursor: "x");
    vec![
        call(
            "Changelog/Subscribe",
            READ,
            message!(SubscribeRequest, ranges: [orders()], from: subscribe_request::From::Scan(true)),
        ),
        call(
            "Changelog/OpenConsumer",
            CONSUMER,
            message!(OpenConsumerRequest, open: message!(OpenConsumer, name: "billing", ranges: [orders()])),
        ),
        call(
            "Changelog/Acknowledge",
            CONSUMER,
            message!(AcknowledgeRequest, acknowledge: acknowledge),
        )
        .fails_with("cursor"),
        call("Changelog/ListConsumers", CONSUMER, ()),
        call(
            "Changelog/DropConsumer",
            "admin consumer billing",
            message!(DropConsumerRequest, name: "billing"),
        ),
    ]
}

fn index_calls() -> Vec<Call> {
    let rebuild = message!(RebuildIndex, name: "orders", hold: true);
    vec![
        call(
            "Index/CreateIndex",
            ADMIN_INDEX,
            message!(CreateIndexRequest, spec: kvorum_protocol::v1::IndexSpec::from(orders_index("orders2"))),
        ),
        call("Index/ListIndexes", READ_INDEX, ()),
        call(
            "Index/GetIndex",
            READ_INDEX,
            message!(GetIndexRequest, name: "orders"),
        ),
        call(
            "Index/Query",
            READ_INDEX,
            message!(QueryRequest, name: "orders", query: IndexQuery::default()),
        ),
        call(
            "Index/Lookup",
            READ_INDEX,
            message!(LookupRequest, name: "orders", lookup: UniqueLookup::default()),
        )
        .fails_with("not unique"),
        call(
            "Index/ListDeadLetters",
            READ_INDEX,
            message!(ListDeadLettersRequest, name: "orders"),
        ),
        call(
            "Index/ReplayDeadLetters",
            ADMIN_INDEX,
            message!(ReplayDeadLettersRequest, name: "orders"),
        ),
        call(
            "Index/ResumeIndex",
            ADMIN_INDEX,
            message!(ResumeIndexRequest, name: "orders"),
        ),
        call(
            "Index/SwapIndex",
            ADMIN_INDEX,
            message!(SwapIndexRequest, name: "orders"),
        )
        .fails_with("start a rebuild first"),
        call(
            "Index/RebuildIndex",
            ADMIN_INDEX,
            message!(RebuildIndexRequest, rebuild: rebuild),
        ),
        call(
            "Index/CancelIndexBuild",
            ADMIN_INDEX,
            message!(CancelIndexBuildRequest, name: "orders"),
        ),
        call(
            "Index/DropIndex",
            ADMIN_INDEX,
            message!(DropIndexRequest, name: "orders2"),
        ),
    ]
}

fn saga_calls(task: &str) -> Vec<Call> {
    let read = "read saga trip";
    let write = "write saga trip";
    let admin = "admin saga trip";
    let control = message!(SagaControl, id: "trip-2", action: "terminate");
    vec![
        call(
            "Saga/Define",
            "admin saga trip, admin queue trip",
            message!(DefineSagaRequest, json: TRIP),
        ),
        call(
            "Saga/ListDefinitions",
            read,
            message!(ListSagaDefinitionsRequest, name: "trip"),
        ),
        call(
            "Saga/SetQueue",
            "admin queue trip",
            message!(SetSagaQueueRequest, queue: message!(SagaQueue, name: "trip")),
        ),
        call("Saga/ListQueues", "read queue trip", ()),
        call(
            "Saga/Start",
            write,
            message!(StartSagaRequest, start: kvorum_protocol::v1::SagaStart::from(SagaStart::new("trip", "trip-2"))),
        ),
        call("Saga/Get", read, message!(GetSagaRequest, id: "trip-2")),
        call(
            "Saga/History",
            read,
            message!(SagaHistoryRequest, id: "trip-2"),
        ),
        call(
            "Saga/List",
            read,
            message!(ListSagasRequest, filter: message!(SagaFilter, name: "trip")),
        ),
        call(
            "Saga/Signal",
            write,
            message!(SignalSagaRequest, signal: message!(SagaSignal, id: "trip-2", name: "go")),
        )
        .fails_with("it has no signal steps"),
        call(
            "Saga/PollTasks",
            "write queue trip",
            message!(PollSagaTasksRequest, queue: "trip", worker: "w", max: 1_u32),
        ),
        call(
            "Saga/Control",
            admin,
            message!(ControlSagaRequest, control: control),
        ),
        call("Saga/Wait", read, message!(WaitSagaRequest, id: "trip-2")),
        call(
            "Saga/HeartbeatTask",
            write,
            message!(HeartbeatSagaTaskRequest, token: task),
        ),
        call(
            "Saga/CompleteTask",
            write,
            message!(CompleteSagaTaskRequest, token: task),
        ),
        call(
            "Saga/FailTask",
            write,
            message!(FailSagaTaskRequest, token: task),
        ),
        call(
            "Saga/PutSchedule",
            admin,
            message!(PutSagaScheduleRequest, schedule: schedule()),
        ),
        call("Saga/ListSchedules", read, ()),
        call(
            "Saga/TriggerSchedule",
            admin,
            message!(TriggerSagaScheduleRequest, trigger: message!(SagaTrigger, name: "yearly")),
        ),
        call(
            "Saga/DropSchedule",
            admin,
            message!(NamedSagaScheduleRequest, name: "yearly"),
        ),
    ]
}

fn cluster_calls() -> Vec<Call> {
    let rebalance = change_placement_request::What::Rebalance(Rebalance {});
    let create_role = message!(ChangeAccessRequest, name: "new", what: change_access_request::What::CreateRole(true));
    vec![
        call("Cluster/Init", "admin cluster", ()).fails_with("already belongs"),
        call("Cluster/GetMap", ANY_GRANT, ()),
        call("Cluster/GetStatus", "read cluster", ()),
        call("Cluster/GetDiagnostics", "read cluster", ()),
        call("Cluster/GetPlacement", "read cluster", ()),
        call("Cluster/Checksum", "write cluster", ()),
        call("Cluster/Compact", "write cluster", ()),
        call(
            "Cluster/ChangePlacement",
            "write cluster",
            message!(ChangePlacementRequest, what: rebalance, dry_run: true),
        ),
        call("Cluster/ReplicaScan", "admin cluster", ()),
        call("Access/GetCaller", ANY_GRANT, ()),
        call("Access/ListAccess", "admin cluster", ()),
        call("Access/ChangeAccess", "admin cluster", create_role),
        call("Health/Check", ANY_GRANT, ()),
        call("Health/Watch", ANY_GRANT, ()),
        call(
            "ServerReflection/ServerReflectionInfo",
            ANY_GRANT,
            tonic_reflection::pb::v1::ServerReflectionRequest {
                host: String::new(),
                message_request: Some(
                    tonic_reflection::pb::v1::server_reflection_request::MessageRequest::ListServices(
                        String::new(),
                    ),
                ),
            },
        ),
        call("Node/Probe", NODES_ONLY, ()),
        call("Node/Adopt", NODES_ONLY, ()).fails_with("hexadecimal"),
        call("Node/Join", NODES_ONLY, ()).fails_with("has no node"),
        call("Node/Retire", NODES_ONLY, ()).fails_with("has no node"),
        call("Node/Channel", NODES_ONLY, internal::Frames::default()).fails_with("Hello"),
        call("Node/Snapshot", NODES_ONLY, internal::SnapshotChunk::default()).fails_with("snapshot"),
    ]
}

/// Returns a request of each kind that a session accepts, with its field name and the grants that it needs. `index` is
/// the id of the index `orders`.
pub fn session_requests(now: u64, index: u64) -> Vec<(&'static str, &'static str, Request)> {
    let keys = message!(ScanRequest, prefix: "order/none", keys_only: true, limit_rows: 1_u64);
    let locking_scan = message!(ScanPageRequest, scan: keys, lock_owner: vec![7_u8; 16]);
    let scan = message!(ScanPageRequest, scan: message!(ScanRequest, prefix: "order/"));
    let consumer =
        consumer_request::What::Open(message!(OpenConsumer, name: "billing", ranges: [orders()]));
    let query = index_version_request::What::Query(IndexQuery::default());
    let on_index = |what: index_version_request::What| {
        Request::IndexVersion(message!(IndexVersionRequest, id: index, version: 1_u32, what: what))
    };
    let swap_index = index_catalogue_request::What::Swap(
        message!(IndexVersionRef, name: "orders", id: index, version: 1_u32),
    );
    let header =
        message!(Header, request_id: RequestId { seen_ts: now, unique: vec![1; 16].into() });
    let restore = backup_request::What::Write(RestoreWrite {
        guard: None,
        rows: vec![message!(BackupRow, key: "\x01order/2")],
    });
    let get_saga = saga_request::What::Get(message!(SagaGet, id: "trip-1"));
    let place = saga_row("trip-1", SAGA_OPEN, &[]);
    let backup = backup_request::What::Read(message!(BackupRead, start: "\x01", end: "\x02"));
    let divide = backup_request::What::Divide(KeyRange {
        start: "\x01".into(),
        end: Some("\x02".into()),
    });
    let range = |start: &'static str, end: &'static str| KeyRange {
        start: start.into(),
        end: Some(end.into()),
    };
    let changes = backup_request::What::Changes(
        message!(BackupChanges, range: range("\0lease/", "\0lease0"), after_ts: now, up_to_ts: now),
    );
    let online = backup_request::What::SetAccess(
        message!(RestoreAccess, record: "\0restore", range: range("\x01", "\x02"), may_read: true, may_write: true, epoch_ts: now),
    );
    let protection = |action: protection_request::Action, owner: &str| {
        let request = message!(ProtectionRequest, action: action, owner: owner);
        Request::Backup(message!(BackupRequest, what: backup_request::What::Protection(request)))
    };
    vec![
        (
            "put",
            WRITE,
            Request::Put(message!(PutRequest, key: "order/1", value: "{}")),
        ),
        (
            "lock",
            WRITE,
            Request::Lock(
                message!(LockRequest, keys: [Bytes::from("order/1")], owner: vec![7_u8; 16], action: lock_request::Action::Release),
            ),
        ),
        (
            "get",
            READ,
            Request::Get(message!(GetRequest, key: "order/1")),
        ),
        (
            "get_many",
            READ,
            Request::GetMany(message!(GetManyRequest, keys: [Bytes::from("order/1")])),
        ),
        (
            "delete",
            WRITE,
            Request::Delete(message!(DeleteRequest, key: "order/2")),
        ),
        ("compare_and_swap", WRITE, Request::CompareAndSwap(swap())),
        (
            "add",
            WRITE,
            Request::Add(message!(AddRequest, key: "order/count", delta: 1)),
        ),
        ("batch", WRITE, Request::Batch(batch())),
        ("scan_page", WRITE, Request::ScanPage(locking_scan)),
        ("scan_page", READ, Request::ScanPage(scan)),
        (
            "timestamp",
            ANY_GRANT,
            Request::Timestamp(TimestampRequest::default()),
        ),
        ("empty", ANY_GRANT, Request::Empty(EmptyRequest::default())),
        ("commit", WRITE, Request::Commit(commit(now))),
        (
            "changes_page",
            READ,
            Request::ChangesPage(
                message!(ChangesPageRequest, range: orders(), after_ts: now, up_to_ts: now),
            ),
        ),
        (
            "consumer",
            CONSUMER,
            Request::Consumer(message!(ConsumerRequest, what: consumer)),
        ),
        (
            "index_catalogue",
            READ_INDEX,
            Request::IndexCatalogue(
                message!(IndexCatalogueRequest, what: index_catalogue_request::What::Find("orders".into())),
            ),
        ),
        ("index_version", READ_INDEX, on_index(query)),
        (
            "saga_catalogue",
            "read saga trip",
            Request::SagaCatalogue(
                message!(SagaCatalogueRequest, what: saga_catalogue_request::What::Find("trip".into())),
            ),
        ),
        (
            "saga",
            "read saga trip",
            Request::Saga(Box::new(
                message!(SagaRequest, place: place, what: get_saga),
            )),
        ),
        (
            "index_version",
            ADMIN_INDEX,
            on_index(index_version_request::What::Replay(true)),
        ),
        (
            "index_version",
            ADMIN_INDEX,
            on_index(index_version_request::What::Resume(ResumeVersion::default())),
        ),
        (
            "index_catalogue",
            ADMIN_INDEX,
            Request::IndexCatalogue(message!(IndexCatalogueRequest, what: swap_index)),
        ),
        (
            "feature",
            "admin cluster",
            Request::Feature(message!(FeatureRequest, feature: "workflow")),
        ),
        (
            "lease",
            WRITE,
            Request::Lease(
                message!(LeaseRequest, id: 404_u64, what: lease_request::What::KeepAlive(true)),
            ),
        ),
        (
            "backup",
            "admin cluster",
            Request::Backup(message!(BackupRequest, header: header, what: restore)),
        ),
        (
            "backup",
            "admin cluster",
            Request::Backup(message!(BackupRequest, what: backup_request::What::AdvancePastTs(1))),
        ),
        (
            "backup",
            "read backup",
            Request::Backup(message!(BackupRequest, what: changes)),
        ),
        (
            "backup",
            "admin cluster",
            Request::Backup(message!(BackupRequest, what: online)),
        ),
        (
            "backup",
            "admin cluster",
            Request::Backup(
                message!(BackupRequest, what: backup_request::What::DiscardHistoryAt("\x03".into())),
            ),
        ),
        (
            "backup",
            "read backup",
            Request::Backup(message!(BackupRequest, what: backup)),
        ),
        (
            "backup",
            "read backup",
            Request::Backup(message!(BackupRequest, what: divide)),
        ),
        (
            "backup",
            "read cluster",
            protection(protection_request::Action::Unspecified, ""),
        ),
        (
            "backup",
            "read backup",
            protection(protection_request::Action::Release, "schedule/1"),
        ),
        (
            "backup",
            "write consumer mail",
            protection(protection_request::Action::Protect, "sink/mail"),
        ),
        (
            "backup",
            "admin cluster",
            protection(protection_request::Action::Release, "index/1"),
        ),
    ]
}
