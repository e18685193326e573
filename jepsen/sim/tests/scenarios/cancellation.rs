//! A caller that gives up leaves nothing behind.

use std::cell::{Cell, RefCell};
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use futures::FutureExt;
use futures::future::{LocalBoxFuture, join_all};
use kvorum_client::{
    Batch, Client, IndexKind, IndexSpec, SagaStart, ScanOptions, SubscribeOptions,
};
use kvorum_types::{ErrorKind, Expect, KeyRange, Result, Timestamp};
use tokio::time::{Instant, sleep, timeout};

use crate::support::{MAX_REQUESTS, SECOND, Scenario, run};

const KEYS: [&str; 4] = ["a", "b", "x", "y"];

fn key() -> &'static str {
    KEYS[rand::random_range(0..KEYS.len())]
}

async fn lock_and_add(client: &Client, keys: &[&str], work: Duration) -> Result<()> {
    let committed = client.transact(async |txn| {
        for key in keys {
            txn.get_for_update(key).await?;
        }
        sleep(work).await;
        keys.iter().try_for_each(|key| txn.add(key, 1))
    });
    committed.await.map(drop)
}

fn index() -> IndexSpec {
    IndexSpec::new("by_mail", IndexKind::Unique)
        .prefix("user/")
        .on("$.mail")
}

type KindOfCall = (&'static str, fn(&Client) -> LocalBoxFuture<'_, Result<()>>);

macro_rules! calls {
    ($client:ident: $($call:expr;)+) => {
        &[$((stringify!($call), |$client| async move { $call.await.map(drop) }.boxed_local())),+]
    };
}

const CALLS: &[KindOfCall] = calls! { client:
    client.get(key());
    client.get_many(KEYS);
    client.put(key(), "1");
    client.put("large", vec![0; 100_000]);
    client.delete(key());
    client.add(key(), 1);
    client.batch(Batch::new().when("a", Expect::Present).then_add("b", 1));
    client.batch(Batch::new().then_add("a", 1).then_add("x", 1));
    client.scan(ScanOptions::prefix("")).collect_rows();
    client.delete_prefix("y");
    client.timestamp();
    client.transact(async |txn| txn.put(key(), txn.counter(key()).await?.to_string()));
    client.transact(async |txn| txn.scan(ScanOptions::prefix("b")).collect_rows().await.and(txn.add("x", 1)));
    lock_and_add(client, &[key()], Duration::ZERO);
    lock_and_add(client, &[&format!("own/{}", rand::random::<u16>()), key()], Duration::ZERO);
    lock_and_add(client, &[key(), key(), key()], SECOND / 20);
    client.subscribe(SubscribeOptions::all())?.recv();
    client.put_with_lease("leased", "", client.leases().grant(2 * SECOND).await?.id);
    client.indexes().ensure(index());
    client.put("user/1", format!(r#"{{"mail": "{}"}}"#, key()));
    client.query("by_mail").page();
    client.sagas().get("open");
    client.sagas().wait("open");
    client.sagas().poll_tasks("empty", "worker", 1);
    client.connection().map();
    client.connection().read_for_backup(&KeyRange::prefix("\x01"), Timestamp::ZERO);
};

/// Drops a call when it has waited `waits` times, or a random time later. Returns whether it was dropped before its end.
async fn abandon(call: impl Future<Output = Result<()>>, mut waits: u32) -> bool {
    let mut call = pin!(call);
    let counted = std::future::poll_fn(|context| match call.as_mut().poll(context) {
        Poll::Pending if waits == 0 => Poll::Ready(None),
        Poll::Pending => {
            waits -= 1;
            Poll::Pending
        }
        Poll::Ready(result) => Poll::Ready(Some(result)),
    });
    let Ok(result) = timeout(SECOND.mul_f64(rand::random::<f64>() / 3.0), counted).await else {
        return true;
    };
    match result {
        Some(result) => {
            assert!(
                result
                    .clone()
                    .err()
                    .is_none_or(|it| it.kind != ErrorKind::Invalid),
                "{result:?}"
            )
        }
        None => {
            if rand::random() {
                sleep(Duration::from_millis(rand::random_range(0..12))).await;
            }
            return true;
        }
    }
    false
}

/// The lowest counts over some seconds, which leaves out periodic work.
#[derive(PartialEq, Debug)]
struct IdleCounts {
    locks: usize,
    reserved_bytes: usize,
    node_tasks: usize,
    client_tasks: usize,
}

async fn idle_counts(cluster: &Scenario, client: &Client) -> IdleCounts {
    // By then, the deadlines of all calls have passed.
    sleep(25 * SECOND).await;
    // A dropped request for the map closes its connection. Open these connections again, so that the counts are comparable.
    for address in cluster.addresses() {
        client
            .connection()
            .status(&address)
            .await
            .expect("a status");
    }
    let mut lowest = [usize::MAX; 4];
    for _ in 0..100 {
        let probes = cluster.probes();
        let now = [
            probes
                .iter()
                .flat_map(|probe| &probe.status.replicas)
                .map(|replica| replica.locks as usize)
                .sum(),
            probes.iter().map(|probe| probe.reserved_bytes).sum(),
            probes.iter().map(|probe| probe.tasks).sum(),
            tokio::runtime::Handle::current()
                .metrics()
                .num_alive_tasks(),
        ];
        lowest = std::array::from_fn(|at| lowest[at].min(now[at]));
        sleep(SECOND / 20).await;
    }
    let [locks, reserved_bytes, node_tasks, client_tasks] = lowest;
    IdleCounts {
        locks,
        reserved_bytes,
        node_tasks,
        client_tasks,
    }
}

/// Returns how long it takes to lock all keys, and then to use all permits for writes at once.
async fn time_of_work(client: &Client) -> Duration {
    let began = Instant::now();
    lock_and_add(client, &KEYS, Duration::ZERO)
        .await
        .expect("committed");
    for prefix in ["c", "z"] {
        let puts =
            join_all((0..MAX_REQUESTS).map(|number| client.put(format!("{prefix}{number}"), "")))
                .await;
        assert!(puts.iter().all(Result::is_ok), "{puts:?}");
    }
    began.elapsed()
}

#[test]
fn dropped_calls_of_every_kind_leave_nothing_behind() {
    run(|| async {
        let cluster = Scenario::start(3).await;
        let client = cluster.client().await;
        client.indexes().ensure(index()).await.expect("built");
        let definition =
            r#"{"name": "job", "version": 1, "steps": [{"name": "approval", "signal": "go"}]}"#;
        client
            .sagas()
            .define_json(definition)
            .await
            .expect("defined");
        client
            .sagas()
            .start(SagaStart::new("job", "open"))
            .await
            .expect("started");
        // Open all connections. Some calls only end at their deadlines.
        let brief = client.with_deadline(2 * SECOND);
        for _ in 0..4 {
            join_all(CALLS.iter().map(|(_, call)| call(&brief))).await;
        }
        time_of_work(&client).await;
        let usual = time_of_work(&client).await;
        let idle = idle_counts(&cluster, &client).await;

        for (name, call) in CALLS {
            let callers = (0..8).map(async |first| {
                let mut dropped = 0;
                for round in 0..4 {
                    dropped += u32::from(abandon(call(&client), (first + round) % 8).await);
                }
                dropped
            });
            assert!(
                join_all(callers).await.iter().sum::<u32>() > 0,
                "{name} was never dropped"
            );
            let took = time_of_work(&client).await;
            assert!(
                took < usual + SECOND,
                "after {name}, the work took {took:?} instead of {usual:?}"
            );
        }
        // All kinds again, while they wait for a slow transaction.
        let waiters = async {
            sleep(SECOND / 2).await;
            let calls = CALLS.iter().cycle().take(8 * CALLS.len());
            join_all(calls.map(|(_, call)| timeout(SECOND.mul_f64(rand::random()), call(&client))))
                .await;
        };
        tokio::join!(lock_and_add(&client, &KEYS, 2 * SECOND), waiters)
            .0
            .expect("committed");
        let took = time_of_work(&client).await;
        assert!(
            took < usual + SECOND,
            "after a slow transaction, the work took {took:?} instead of {usual:?}"
        );
        // An overload: all kinds at once, with more writes than the nodes admit.
        join_all(
            CALLS
                .iter()
                .cycle()
                .take(600)
                .map(|(_, call)| abandon(call(&client), rand::random_range(0..8))),
        )
        .await;
        let after = idle_counts(&cluster, &client).await;
        // The nodes' own work varies by a task. Each call was dropped four times at each point.
        assert!(
            after.node_tasks < idle.node_tasks + 4,
            "{after:?} instead of {idle:?}"
        );
        assert_eq!(
            IdleCounts {
                node_tasks: idle.node_tasks,
                ..after
            },
            idle
        );
        time_of_work(&client).await;
        assert!(time_of_work(&client).await < usual * 3 / 2);
    });
}

#[test]
fn the_rate_returns_after_waiters_for_a_lock_have_timed_out() {
    run(|| async {
        let cluster = Scenario::start(3).await;
        let began = Instant::now();
        let commits = RefCell::new([0; 10]);
        let callers = KEYS.map(async |own| {
            let client = cluster.client().await;
            while began.elapsed() < 9 * SECOND {
                if timeout(
                    SECOND * 3 / 4,
                    lock_and_add(&client, &[own, "shared"], Duration::ZERO),
                )
                .await
                    == Ok(Ok(()))
                {
                    commits.borrow_mut()[began.elapsed().as_secs() as usize] += 1;
                }
            }
        });
        let slow = async {
            sleep(2 * SECOND).await;
            lock_and_add(&cluster.client().await, &["shared"], SECOND * 5 / 4)
                .await
                .expect("committed");
        };
        tokio::join!(join_all(callers), slow);
        let commits = commits.take();
        assert!(
            commits[4..9].iter().all(|count| 2 * count > commits[1]),
            "commits in each second: {commits:?}"
        );
    });
}

#[test]
fn a_handle_or_a_scan_that_outlives_its_transaction_is_refused() {
    run(|| async {
        let cluster = Scenario::start(1).await;
        let client = cluster.client().await;
        client.put("a", "100").await.expect("written");
        let unread = client.transact(async |txn| {
            txn.add("a", 10)
                .map(|()| txn.scan(ScanOptions::prefix("a")))
        });
        let rows = unread.await.expect("committed").value.collect_rows().await;
        assert_eq!(rows.map_err(|error| error.kind), Err(ErrorKind::Invalid));

        let escaped = Cell::new(None);
        let dropped = client.transact(async |txn| {
            escaped.set(Some(txn));
            std::future::pending::<Result<()>>().await
        });
        assert!(timeout(SECOND, dropped).await.is_err());
        let txn = escaped.take().expect("the closure has run");
        let results = [
            txn.get_for_update("a").await.map(drop),
            txn.get("a").await.map(drop),
            txn.put("a", ""),
        ];
        assert_eq!(
            results.map(|result| result.map_err(|error| error.kind)),
            [Err(ErrorKind::Invalid); 3]
        );
    });
}

#[test]
fn an_abandoned_unique_index_neither_rejects_writes_nor_blocks_a_corrected_one() {
    run(|| async {
        let cluster = Scenario::start(1).await;
        let client = cluster.client().await.with_deadline(30 * SECOND);
        let spec = |field| {
            IndexSpec::new("users", IndexKind::Unique)
                .prefix("user/")
                .on(field)
        };
        let count = Cell::new(0);
        let add_to_team = async || {
            let id = count.replace(count.get() + 1);
            let row = format!(r#"{{"id": {id}, "mail": "{id}", "team": 1}}"#);
            client
                .put(format!("user/{id}"), row)
                .await
                .expect("a legal write");
        };
        add_to_team().await;
        add_to_team().await;
        // The next program has the first definition, the previous one, or a corrected one.
        for (is_killed, next) in [
            (false, "$.id"),
            (false, "$.id"),
            (true, "$.id"),
            (true, "$.mail"),
        ] {
            let stricter = client.indexes().ensure(spec("$.team"));
            if is_killed {
                assert!(timeout(SECOND / 12, stricter).await.is_err());
                sleep(5 * SECOND).await;
                assert!(
                    client
                        .put("user/x", r#"{"team": 1}"#)
                        .await
                        .is_err_and(|error| error.is_duplicate())
                );
            } else {
                assert!(stricter.await.is_err_and(|error| error.is_duplicate()));
                add_to_team().await;
            }
            client.indexes().ensure(spec(next)).await.expect("built");
            add_to_team().await;
        }
    });
}
