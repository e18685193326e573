//! Tests the transactions of a projection with a fake cluster and injected faults. The tests with real
//! clusters are in `tests/cluster/changes/projections.rs`.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use parking_lot::Mutex;

use super::*;
use crate::fake::{CLUSTER, FakeCluster, FakeState, NodeFault};
use crate::sink::checkpoint::{Checkpoint, Position};
use crate::sink::driver::{BatchError, BatchStatus};
use crate::{Delivery, Since};
use kvorum_changelog::{Cursor, CursorState};
use kvorum_types::{BeforeImage, Change, Changes, Expiry, KeyRange, NodeId, Timestamp};

const SHORT: Duration = Duration::from_millis(400);
const LONG: Duration = Duration::from_secs(60);

/// A projection that adds up the values of all keys that begin with `order/`. If an event is applied twice,
/// the sum is wrong.
#[derive(Default)]
struct Sum {
    /// The number of additional keys to write for each event.
    extra_keys: usize,
    /// The kind of error with which `apply` fails; `None` if `apply` succeeds.
    fails: Option<ErrorKind>,
    /// How long `apply` takes for each event.
    slow: Duration,
    /// Whether `apply` writes a key in a subscribed range, which is not allowed.
    writes_source_keys: bool,
    /// Whether the reply to the next commit is lost.
    lose_reply: Arc<AtomicBool>,
    /// The number of transactions that conflict, because another client changes the sum before their commit.
    conflicts: Arc<AtomicUsize>,
    state: Option<Arc<Mutex<FakeState>>>,
    client: Option<Client>,
}

impl Projection for Sum {
    fn subscription(&self) -> SubscribeOptions {
        SubscribeOptions::prefix("order/").since(Since::Timestamp(Timestamp(1)))
    }

    async fn apply(&self, event: &ChangeEvent, txn: &Txn) -> Result<()> {
        let ChangeEvent::Changes(changes) = event else {
            return Ok(());
        };
        if let Some(kind) = self.fails {
            return Err(Error::new(kind, "injected"));
        }

        tokio::time::sleep(self.slow).await;
        let held = txn
            .get("view/sum")
            .await?
            .map_or(0, |record| number(&record.value));
        let more: i64 = changes
            .changes
            .iter()
            .filter_map(|change| change.value.as_ref())
            .map(|v| number(v))
            .sum();
        txn.put("view/sum", (held + more).to_string())?;
        for n in 0..self.extra_keys {
            txn.put(format!("view/{}/{n}", changes.commit_ts), "x")?;
        }
        if self.writes_source_keys {
            txn.put("order/total", "x")?;
        }

        if let Some(client) = &self.client
            && self
                .conflicts
                .try_update(Ordering::Relaxed, Ordering::Relaxed, |n| n.checked_sub(1))
                .is_ok()
        {
            client.add("view/sum", 1).await?;
        }

        if let Some(state) = &self.state
            && self.lose_reply.swap(false, Ordering::Relaxed)
        {
            let mut state = state.lock();
            state
                .faults
                .entry(NodeId(3))
                .or_default()
                .push_back(NodeFault::ApplyThenDisconnect);
            state
                .always
                .extend((1..=3).map(|node| (NodeId(node), NodeFault::NoReply)));
        }
        Ok(())
    }

    async fn clear(&self, txn: &Txn) -> Result<bool> {
        clear_prefix(txn, "view/").await
    }
}

fn number(value: &[u8]) -> i64 {
    std::str::from_utf8(value)
        .expect("text")
        .parse()
        .expect("a number")
}

fn cursor(state: CursorState) -> Cursor {
    let key_ranges = [KeyRange::prefix("order/")];
    Cursor::new(CLUSTER.parse().expect("an id"), &key_ranges, state)
}

fn queued_event(ts: u64, event: ChangeEvent) -> Delivery {
    let position = CursorState::Streaming {
        after: Timestamp(ts),
    };
    Delivery {
        event,
        origin: Arc::new(cursor(position.clone())),
        position,
    }
}

/// Returns the event of a transaction that wrote `value` to a subscribed key.
fn wrote(ts: u64, value: i64) -> Delivery {
    let change = Change {
        key: format!("order/{ts}").into(),
        value: Some(value.to_string().into()),
        create_ts: Timestamp(ts),
        version: 1,
        before: BeforeImage::NotRequested,
        lease: 0,
        replaced: None,
        original_ts: None,
        expiry: Expiry::Never,
    };
    queued_event(
        ts,
        ChangeEvent::Changes(Changes {
            commit_ts: Timestamp(ts),
            changes: vec![change],
        }),
    )
}

async fn open_writer(client: &Client, sum: Sum) -> Driver {
    // A timeout changes the outcome of a batch, so only the tests that wait for one have a short deadline.
    let deadline = if sum.state.is_some() || sum.fails.is_some() || !sum.slow.is_zero() {
        SHORT
    } else {
        LONG
    };
    open(client.projection("sum", sum).batch_events(8), deadline).await
}

async fn open(builder: ProjectionBuilder<Sum>, deadline: Duration) -> Driver {
    let mut driver = builder.take_over(deadline).await.expect("takes over");
    driver.open().await.expect("opens");
    driver
}

async fn value(client: &Client, key: &str) -> Option<i64> {
    client
        .get(key)
        .await
        .expect("get")
        .map(|record| number(&record.value))
}

async fn checkpoint(client: &Client) -> Checkpoint {
    let record = client
        .get("projection/sum")
        .await
        .expect("get")
        .expect("there");
    Checkpoint::decode(&record.value).expect("a checkpoint")
}

#[tokio::test]
async fn invalid_options_are_rejected_without_a_write() {
    let cluster = FakeCluster::start().await;
    let client = cluster.client().await;
    let start = |name: &str, key: &str| {
        client
            .projection(name, Sum::default())
            .checkpoint(key)
            .start()
    };
    for (name, key, why) in [
        ("sum", "order/place", "\"order/place\""),
        ("sum", "", "key"),
        ("Not A Name", "place", "\"Not A Name\""),
    ] {
        let error = start(name, key).await.err().expect("refused");
        assert!(
            error.kind == ErrorKind::Invalid && error.message.contains(why),
            "{error}"
        );
    }

    assert_eq!(cluster.state.lock().effects, 0);
    client.put("place", "other data").await.expect("put");
    let error = start("sum", "place").await.err().expect("refused");
    assert!(
        error.kind == ErrorKind::Invalid && error.message.contains("\"place\""),
        "{error}"
    );

    // This checkpoint belongs to a subscription to other keys. A projection that continued there would miss
    // earlier changes to its own keys.
    let other = Cursor::new(
        CLUSTER.parse().expect("an id"),
        &[KeyRange::prefix("other/")],
        CursorState::Streaming {
            after: Timestamp(1),
        },
    );
    let other = Checkpoint {
        owner: 1,
        omitted: 0,
        rows: 0,
        position: Position::At(other),
    };
    client.put("place", other.encode()).await.expect("put");
    let error = start("sum", "place").await.err().expect("refused");
    assert!(
        error.kind == ErrorKind::Invalid && error.message.contains("other keys"),
        "{error}"
    );
    assert_eq!(
        client
            .get("place")
            .await
            .expect("get")
            .expect("there")
            .value,
        other.encode()
    );
}

#[tokio::test]
async fn events_and_their_checkpoint_are_committed_together() {
    let cluster = FakeCluster::start().await;
    let client = cluster.client().await;
    let mut writer = open_writer(&client, Sum::default()).await;
    assert_eq!(
        checkpoint(&client).await.position.watermark(),
        Some(Timestamp(1)),
        "the start is stored immediately"
    );
    let before = cluster.state.lock().effects;
    writer
        .apply(&[wrote(10, 1), wrote(11, 2), wrote(12, 4)])
        .await
        .expect("written");
    assert_eq!(cluster.state.lock().effects, before + 1);
    assert_eq!(value(&client, "view/sum").await, Some(7));
    assert_eq!(checkpoint(&client).await, writer.checkpoint);
    assert_eq!(writer.checkpoint.position.watermark(), Some(Timestamp(12)));

    // The next run continues at the checkpoint.
    let writer = open_writer(&client, Sum::default()).await;
    assert_eq!(writer.checkpoint.position.watermark(), Some(Timestamp(12)));
}

#[tokio::test]
async fn the_last_run_owns_the_projection() {
    let cluster = FakeCluster::start().await;
    let client = cluster.client().await;
    let mut first = open_writer(&client, Sum::default()).await;
    first.apply(&[wrote(10, 1)]).await.expect("written");
    let mut second = open_writer(&client, Sum::default()).await;
    let events = [wrote(11, 2)];
    for _ in 0..2 {
        match first.apply(&events).await {
            Err(BatchError::Other(error)) => {
                assert!(
                    error.kind == ErrorKind::Denied && error.message.contains("\"sum\""),
                    "{error}"
                );
            }
            other => panic!("{other:?}"),
        }
        assert_eq!(
            first.open().await.expect_err("another owner").kind,
            ErrorKind::Denied
        );
    }

    assert_eq!(value(&client, "view/sum").await, Some(1));
    second.apply(&events).await.expect("written");
    assert_eq!(value(&client, "view/sum").await, Some(3));
    client.delete("projection/sum").await.expect("deleted");
    let mut run = second;
    let error = run
        .process_queue(&[wrote(12, 4)])
        .await
        .expect_err("the checkpoint was deleted");
    assert_eq!(error.kind, ErrorKind::Denied, "{error}");
    assert_eq!(value(&client, "view/sum").await, Some(3));
}

#[tokio::test]
async fn commits_with_an_unknown_outcome_take_effect_once() {
    for reloads in [true, false] {
        let cluster = FakeCluster::start().await;
        let client = cluster.client().await;
        let lose_reply = Arc::new(AtomicBool::new(true));
        let sum = Sum {
            lose_reply: Arc::clone(&lose_reply),
            state: Some(Arc::clone(&cluster.state)),
            ..Sum::default()
        };
        let mut writer = open_writer(&client, sum).await;
        let began = writer.checkpoint.clone();
        let events = [wrote(10, 1), wrote(11, 2)];
        match writer.apply(&events).await {
            Err(BatchError::Other(error)) => {
                assert_eq!(error.kind, ErrorKind::Undetermined, "{error}")
            }
            other => panic!("{other:?}"),
        }

        assert_eq!(writer.checkpoint, began);
        cluster.state.lock().always.clear();
        if reloads {
            writer.open().await.expect("read");
            assert_eq!(writer.checkpoint.position.watermark(), Some(Timestamp(11)));
            writer.apply(&[wrote(12, 4)]).await.expect("goes on");
            assert_eq!(value(&client, "view/sum").await, Some(7));
            continue;
        }

        // The writer doesn't know yet that the commit has succeeded. The next transaction finds the new
        // position.
        let mut run = writer;
        assert_eq!(
            run.process_queue(&events).await,
            Ok(BatchStatus::PositionChanged)
        );
        assert_eq!(run.checkpoint.position.watermark(), Some(Timestamp(11)));
        assert_eq!(value(&client, "view/sum").await, Some(3));
    }
}

#[tokio::test]
async fn batches_over_the_limits_are_split() {
    let cluster = FakeCluster::start().await;
    let client = cluster.client().await;
    let queue: Vec<Delivery> = (10..18).map(|ts| wrote(ts, 1)).collect();
    let mut wide = open_writer(
        &client,
        Sum {
            extra_keys: 3000,
            ..Sum::default()
        },
    )
    .await;
    assert_eq!(wide.process_queue(&queue).await, Ok(BatchStatus::Retry));
    assert_eq!(wide.process_queue(&queue).await, Ok(BatchStatus::Retry));
    assert_eq!(
        wide.process_queue(&queue).await,
        Ok(BatchStatus::Committed(2))
    );
    assert_eq!(value(&client, "view/sum").await, Some(2));
    assert_eq!(
        checkpoint(&client).await.position.watermark(),
        Some(Timestamp(11))
    );

    // A single event can't be split. If it exceeds the limits, the projection therefore fails.
    let mut wider = open_writer(
        &client,
        Sum {
            extra_keys: max_written_keys(),
            ..Sum::default()
        },
    )
    .await;
    let error = loop {
        match wider.process_queue(&queue[2..]).await {
            Ok(done) => assert_eq!(done, BatchStatus::Retry),
            Err(error) => break error,
        }
    };
    let expected = ["the transaction at 12", "one event", "10000"];
    assert!(
        error.kind == ErrorKind::Invalid
            && expected.iter().all(|text| error.message.contains(text)),
        "{error}"
    );
    assert_eq!(value(&client, "view/sum").await, Some(2));
}

/// Returns the maximum number of keys that a transaction can write. If `apply` writes this many keys, there
/// is no room for the checkpoint.
fn max_written_keys() -> usize {
    kvorum_types::limits::MAX_TXN_KEYS
}

#[tokio::test]
async fn conflicts_make_batches_smaller() {
    let cluster = FakeCluster::start().await;
    let client = cluster.client().await;
    let conflicts = Arc::new(AtomicUsize::new(45));
    let sum = Sum {
        conflicts: Arc::clone(&conflicts),
        client: Some(client.clone()),
        ..Sum::default()
    };
    let mut run = open_writer(&client, sum).await;
    let mut queue: Vec<Delivery> = (10..18).map(|ts| wrote(ts, 100)).collect();
    let mut first = 0;
    while !queue.is_empty() {
        if let BatchStatus::Committed(count) = run.process_queue(&queue).await.expect("passes") {
            first = if first == 0 { count } else { first };
            queue.drain(..count);
        }
    }

    assert_eq!(first, 4, "after five attempts with eight events");
    assert_eq!(
        value(&client, "view/sum").await,
        Some(845),
        "each event once, plus the other writes"
    );
    assert_eq!(*run.progress.watermark.borrow(), Timestamp(17));
}

#[tokio::test]
async fn timeouts_make_batches_smaller() {
    let cluster = FakeCluster::start().await;
    let client = cluster.client().await;
    let slow = Sum {
        slow: SHORT / 6,
        ..Sum::default()
    };
    let mut run = open_writer(&client, slow).await;
    let queue: Vec<Delivery> = (10..18).map(|ts| wrote(ts, 1)).collect();
    assert_eq!(
        run.process_queue(&queue).await,
        Ok(BatchStatus::Retry),
        "eight events take longer than the deadline"
    );
    let count = loop {
        if let BatchStatus::Committed(count) = run.process_queue(&queue).await.expect("passes") {
            break count;
        }
    };
    assert!((1..=4).contains(&count), "{count} events in a batch");
    assert_eq!(value(&client, "view/sum").await, i64::try_from(count).ok());
}

#[tokio::test]
async fn errors_of_apply_stop_the_projection_without_skipping_events() {
    let cluster = FakeCluster::start().await;
    let client = cluster.client().await;
    let mut fails = open_writer(
        &client,
        Sum {
            fails: Some(ErrorKind::Corrupt),
            ..Sum::default()
        },
    )
    .await;
    let error = fails
        .process_queue(&[wrote(10, 1), wrote(11, 1)])
        .await
        .expect_err("an injected error");
    assert!(
        error.kind == ErrorKind::Corrupt && error.message.contains("the transaction at 10"),
        "{error}"
    );
    let passes = Sum {
        fails: Some(ErrorKind::Unavailable),
        ..Sum::default()
    };
    let mut passes = open_writer(&client, passes).await;
    assert_eq!(
        passes.process_queue(&[wrote(10, 1)]).await,
        Ok(BatchStatus::Retry)
    );
    let mut itself = open_writer(
        &client,
        Sum {
            writes_source_keys: true,
            ..Sum::default()
        },
    )
    .await;
    let error = itself
        .process_queue(&[wrote(10, 1)])
        .await
        .expect_err("a write to a source key");
    assert!(
        error.kind == ErrorKind::Invalid && error.message.contains("\"order/total\""),
        "{error}"
    );
    assert_eq!(value(&client, "view/sum").await, None);
    assert_eq!(
        checkpoint(&client).await.position.watermark(),
        Some(Timestamp(1))
    );
}

#[tokio::test]
async fn progress_is_reported_immediately_and_stored_occasionally() {
    let cluster = FakeCluster::start().await;
    let client = cluster.client().await;
    let mut writer = open_writer(&client, Sum::default()).await;
    let scanning = cursor(CursorState::Scanning {
        at: Timestamp(5),
        next: "order/3".into(),
    });
    let stored = Checkpoint {
        position: Position::At(scanning),
        ..writer.checkpoint
    };
    client
        .put("projection/sum", stored.encode())
        .await
        .expect("put");
    writer.open().await.expect("opens");
    let mut run = writer;
    let progress = |ts| queued_event(ts, ChangeEvent::Progress(Timestamp(ts)));
    assert_eq!(
        run.process_queue(&[progress(5)]).await,
        Ok(BatchStatus::Committed(1))
    );
    assert_eq!(
        checkpoint(&client).await.position.watermark(),
        Some(Timestamp(5)),
        "the end of the scan is stored"
    );
    assert_eq!(
        run.process_queue(&[progress(8), progress(9)]).await,
        Ok(BatchStatus::Committed(2))
    );
    assert_eq!(*run.progress.watermark.borrow(), Timestamp(9));
    assert_eq!(
        checkpoint(&client).await.position.watermark(),
        Some(Timestamp(5)),
        "position 9 is not stored yet"
    );
    assert_eq!(
        run.process_queue(&[progress(10), wrote(11, 1), progress(12)])
            .await,
        Ok(BatchStatus::Committed(3))
    );
    assert_eq!(
        checkpoint(&client).await.position.watermark(),
        Some(Timestamp(12))
    );
    run.options.idle = Duration::ZERO;
    assert_eq!(
        run.process_queue(&[progress(20)]).await,
        Ok(BatchStatus::Committed(1))
    );
    assert_eq!(
        checkpoint(&client).await.position.watermark(),
        Some(Timestamp(20)),
        "stored after the interval"
    );
}

#[tokio::test]
async fn a_restart_deletes_the_read_model_and_starts_over() {
    let cluster = FakeCluster::start().await;
    cluster.state.lock().page_rows = 1000;
    let client = cluster.client().await;
    let mut writer = open_writer(
        &client,
        Sum {
            extra_keys: 1500,
            ..Sum::default()
        },
    )
    .await;
    writer.apply(&[wrote(10, 1)]).await.expect("written");
    open(client.projection("sum", Sum::default()).restart(), LONG).await;

    // After a crash at this point, the next start continues with the deletion, even without `restart`.
    let mut writer = open_writer(&client, Sum::default()).await;
    assert!(matches!(
        checkpoint(&client).await.position,
        Position::Clearing(_)
    ));
    writer.clear().await.expect("cleared");
    assert_eq!(
        checkpoint(&client).await.position.watermark(),
        Some(Timestamp(1)),
        "the configured start"
    );
    let left = client
        .scan(ScanOptions::prefix("view/"))
        .collect_rows()
        .await
        .expect("scans");
    assert!(left.is_empty(), "{} rows are left", left.len());
    writer.apply(&[wrote(10, 1)]).await.expect("written");
    assert_eq!(value(&client, "view/sum").await, Some(1));
}

#[tokio::test]
async fn waiting_callers_get_the_error_that_stopped_the_projection() {
    // The fake cluster has no changelog, which stops the projection.
    let cluster = FakeCluster::start().await;
    let client = cluster.client().await;
    let running = client
        .projection("sum", Sum::default())
        .start()
        .await
        .expect("starts");
    let ended = tokio::time::timeout(Duration::from_secs(30), running.ended())
        .await
        .expect("it ends");
    assert!(
        ended.kind == ErrorKind::Invalid && ended.message.contains("no changelog"),
        "{ended}"
    );
    let waited = running
        .wait_for(Timestamp(99), Duration::from_secs(30))
        .await;
    assert_eq!(waited, Err(ended.clone()));
    assert_eq!(running.status().ended, Some(ended));
    assert_eq!(
        running.wait_for(Timestamp(1), SHORT).await,
        Ok(Timestamp(1)),
        "already reached"
    );
    assert!(running.lag().await.expect("asked").is_some());
    running.stop().await;
}

#[tokio::test]
async fn the_number_of_events_in_a_batch_can_be_unlimited() {
    let cluster = FakeCluster::start().await;
    let client = cluster.client().await;
    let sum = Sum {
        client: Some(client.clone()),
        ..Sum::default()
    };
    let mut task = open(client.projection("sum", sum).batch_events(usize::MAX), LONG).await;
    assert_eq!(
        task.process_queue(&[wrote(10, 1), wrote(11, 2)]).await,
        Ok(BatchStatus::Committed(2))
    );
}
