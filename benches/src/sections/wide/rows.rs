//! The table of the section. Each N is chosen so that an optimised node needs about a second for 10 N.

use super::data::{LARGE_BYTES, SMALL_BYTES, TEXT, VALUE};
use super::interfaces::Interface::{self, Cli, Etcd, Grpc, Python, Rust, Temporal};
use super::interfaces::{Action, IN_FLIGHT};
use super::jobs::History::{Distinct, Overwritten};
use super::jobs::uploads::Addition::{AuditTrail, Nothing, Quota};
use super::jobs::{bulk, changes, indexes, keys, processes, uploads};
use super::postgres::Statement;
use super::row::Reference::{CpuOf, CpuOfRust, Own, Postgres, RateOf};
use super::row::Row;
use super::small_client::SmallLoad::{OwnIndex, SharedIndex};
use crate::targets::Limit::{AtLeast, AtMost};

const ALL: &[Interface] = &[Cli, Rust, Python, Grpc, Etcd];
/// The command line starts a process for each request, so such rows have their own, smaller N.
const LIBRARIES: &[Interface] = &[Rust, Python, Grpc, Etcd];
const NATIVE: &[Interface] = &[Cli, Rust, Python, Grpc];
const NATIVE_LIBRARIES: &[Interface] = &[Rust, Python, Grpc];

const PUT_ALONE: &str = "put, one at a time";
const PUT_REPLICATED: &str = "put on three nodes";
const OLD_GET: &str = "old get of distinct keys";
const OLD_SCAN: &str = "old scan of distinct keys";
const CHANGES: &str = "changes of distinct keys";
const INCREMENTAL: &str = "incremental backup of distinct keys";
const FIRST_ROW: &str = "first row of a new range";
const UPLOADS: &str = "uploads of eight writers";
const ONE_WORKER: &str = "jobs of 10 ms, one worker";

#[rustfmt::skip]
pub fn all() -> Vec<Row> {
    vec![
        // Keys and transactions.
        Row::new("put", &[Cli], 30, async |t| keys::put(t, SMALL_BYTES, IN_FLIGHT).await),
        Row::new("put", LIBRARIES, 4_000, async |t| keys::put(t, SMALL_BYTES, IN_FLIGHT).await),
        Row::new("put of 100 KB", LIBRARIES, 200, async |t| keys::put(t, LARGE_BYTES, IN_FLIGHT).await),
        Row::new("put of 2 MB, 200 in flight", &[Rust], 30, async |t| keys::put(t, 2_000_000, 200).await).nodes(3),
        Row::new("get", &[Cli], 30, async |t| keys::get(t, SMALL_BYTES).await),
        Row::new("get", LIBRARIES, 4_000, async |t| keys::get(t, SMALL_BYTES).await),
        Row::new("get of 100 KB", LIBRARIES, 200, async |t| keys::get(t, LARGE_BYTES).await),
        Row::new("scan", ALL, 40_000, async |t| keys::scan(t, SMALL_BYTES).await),
        Row::new("scan of 100 KB values", ALL, 200, async |t| keys::scan(t, LARGE_BYTES).await),
        Row::new("scan in pages", &[Rust, Etcd], 20_000, keys::scan_in_pages),
        Row::new("transactions of two keys", &[Cli], 80, async |t| keys::transact(t, 2).await),
        Row::new("transactions of two keys", LIBRARIES, 2_000, async |t| keys::transact(t, 2).await),
        Row::new("ten large transactions", NATIVE, 4_000, async |t| keys::transact(t, t.items / 10).await),
        Row::new("increments with locking reads", &[Rust, Python], 300, keys::increment),

        // History.
        Row::new(OLD_GET, &[Rust, Etcd], 5_000, async |t| changes::old_get(t, Distinct).await),
        Row::new("old get of overwritten keys", &[Rust, Etcd], 5_000, async |t| changes::old_get(t, Overwritten).await)
            .against(CpuOf(OLD_GET), AtMost(2.0)),
        Row::new(OLD_SCAN, ALL, 20_000, async |t| changes::old_scan(t, Distinct).await),
        Row::new("old scan of overwritten keys", ALL, 20_000, async |t| changes::old_scan(t, Overwritten).await)
            .against(CpuOf(OLD_SCAN), AtMost(2.0)),
        Row::new(CHANGES, ALL, 20_000, async |t| changes::read(t, Distinct).await),
        Row::new("changes of overwritten keys", ALL, 20_000, async |t| changes::read(t, Overwritten).await)
            .against(CpuOf(CHANGES), AtMost(2.0)),
        Row::new("ten million changes behind", &[Rust], 1_000_000, changes::catch_up).optional(),

        // Idle subscriptions. The items are puts to other keys.
        Row::new(PUT_ALONE, &[Rust], 400, async |t| keys::put(t, SMALL_BYTES, 1).await),
        Row::new("put beside 1,000 idle subscriptions", &[Rust, Grpc, Etcd], 400, async |t| changes::idle(t, 100, 1).await)
            .against(CpuOfRust(PUT_ALONE), AtMost(1.2)),
        Row::new("put beside 100 idle subscriptions of 100 filters", &[Rust, Grpc], 400, async |t| changes::idle(t, 10, 100).await)
            .against(CpuOfRust(PUT_ALONE), AtMost(1.2)),

        // Indexes.
        Row::new("value index: build", NATIVE, 15_000, async |t| indexes::build(t, VALUE).await).beside(OwnIndex),
        Row::new("value index: query", &[Cli], 30, async |t| indexes::query(t, VALUE).await),
        Row::new("value index: query", NATIVE_LIBRARIES, 1_500, async |t| indexes::query(t, VALUE).await),
        Row::new("value index: all hits in pages", NATIVE, 5_000, async |t| indexes::pages(t, VALUE).await),
        Row::new("text index: build", NATIVE, 10_000, async |t| indexes::build(t, TEXT).await).beside(OwnIndex),
        Row::new("text index: query", &[Cli], 30, async |t| indexes::query(t, TEXT).await),
        Row::new("text index: query", NATIVE_LIBRARIES, 1_000, async |t| indexes::query(t, TEXT).await),
        Row::new("text index: all hits in pages", NATIVE, 3_000, async |t| indexes::pages(t, TEXT).await),
        Row::new(PUT_REPLICATED, &[Rust], 4_000, async |t| indexes::put(t, 0).await).nodes(3),
        Row::new("put with one index", &[Rust], 4_000, async |t| indexes::put(t, 1).await).nodes(3)
            .against(RateOf(PUT_REPLICATED), AtLeast(0.9)),
        Row::new("put with five indexes", &[Rust], 4_000, async |t| indexes::put(t, 5).await).nodes(3)
            .against(RateOf(PUT_REPLICATED), AtLeast(0.7)),
        Row::new("put with an index over 200 shards", &[Rust], 200, indexes::put_slowly).shards(200),
        Row::new("list elements in 150 indexes", &[Rust], 500, indexes::lists).beside(OwnIndex),

        // Bulk work.
        Row::new("import", &[Cli], 30_000, async |t| bulk::import(t, 0).await),
        Row::new("import with two indexes", &[Cli], 10_000, async |t| bulk::import(t, 2).await).nodes(3)
            .against(Postgres(Statement::Copy), AtLeast(1.0)),
        Row::new("export", &[Cli], 40_000, bulk::export),
        Row::new("backup", &[Cli], 40_000, bulk::backup),
        Row::new(INCREMENTAL, &[Cli], 20_000, async |t| bulk::incremental_backup(t, Distinct).await),
        Row::new("incremental backup of overwritten keys", &[Cli], 20_000, async |t| bulk::incremental_backup(t, Overwritten).await)
            .against(CpuOf(INCREMENTAL), AtMost(2.0)),
        Row::new("restore", &[Cli], 20_000, async |t| bulk::restore(t, 0).await),
        Row::new("restore with two indexes", &[Cli], 10_000, async |t| bulk::restore(t, 2).await).nodes(3)
            .against(Postgres(Statement::Copy), AtLeast(1.0)),
        Row::new("range deletion", &[Cli, Rust, Python, Etcd], 15_000, async |t| bulk::delete(t, 0).await),
        Row::new("range deletion with two indexes", &[Rust], 10_000, async |t| bulk::delete(t, 2).await).nodes(3)
            .against(Postgres(Statement::Delete), AtLeast(1.0)),
        Row::new("range deletion in a shared index", &[Rust], 10_000, async |t| bulk::delete(t, 0).await).beside(SharedIndex),
        Row::new(FIRST_ROW, &[Rust], 500, async |t| bulk::first_row(t, 0).await),
        Row::new("first row after a range deletion", &[Rust], 500, async |t| bulk::first_row(t, 30).await)
            .against(CpuOf(FIRST_ROW), AtMost(2.0)),
        Row::new("expiry", &[Rust], 10_000, bulk::expire).beside(OwnIndex),
        Row::new("sink to PostgreSQL", &[Cli], 20_000, bulk::sink).needs_postgres()
            .against(Own("rate, ratio to psql's copy"), AtLeast(0.5)),
        Row::new("copy of 16 shards to a new node", &[Rust], 10_000, bulk::copy_shards).shards(16)
            .against(Own("bytes read, ratio to bytes sent"), AtMost(2.0)),

        // Leases, queues, sagas and workflows.
        Row::new("leases of one key", &[Cli], 10, processes::leases),
        Row::new("leases of one key", LIBRARIES, 500, processes::leases),
        Row::new("revoking the keys of a lease", ALL, 5_000, processes::revoke),
        Row::new("queue", &[Cli], 30, async |t| processes::queue(t, 8, 0).await),
        Row::new("queue", &[Rust, Python], 400, async |t| processes::queue(t, 8, 0).await),
        Row::new(ONE_WORKER, &[Rust], 20, async |t| processes::queue(t, 1, 10).await).nodes(3),
        Row::new("jobs of 10 ms, eight workers", &[Rust], 160, async |t| processes::queue(t, 8, 10).await).nodes(3)
            .against(RateOf(ONE_WORKER), AtLeast(5.0)),
        Row::new(UPLOADS, &[Rust], 1_000, async |t| uploads::run(t, Nothing).await).nodes(3),
        Row::new("uploads with an audit trail", &[Rust], 1_000, async |t| uploads::run(t, AuditTrail).await).nodes(3)
            .against(RateOf(UPLOADS), AtLeast(0.8)),
        Row::new("uploads with a quota", &[Rust], 1_000, async |t| uploads::run(t, Quota).await).nodes(3)
            .against(RateOf(UPLOADS), AtLeast(0.8)),
        Row::new("sagas of three steps", &[Cli], 30, processes::sagas),
        Row::new("sagas of three steps", NATIVE_LIBRARIES, 300, processes::sagas),
        Row::new("timers of sagas", &[Rust], 4_000, processes::timers),
        Row::new("workflows with one activity", &[Temporal], 80, async |t| t.run(Action::Workflows { count: t.items }).await),
        Row::new("workflows with a timer", &[Temporal], 80, async |t| t.run(Action::WorkflowTimers { count: t.items }).await),
        Row::new("activities of one workflow", &[Temporal], 50, async |t| t.run(Action::Activities { count: t.items }).await),
    ]
}
