//! Checks that the faults have the effects that they claim. All cases share the one simulation of this process.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::Path;
use std::rc::Rc;
use std::time::{Duration, Instant};

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{sleep, timeout};

use crate::{CrashKind, DiskBehavior, LinkBehavior, Machine, WorldOptions, engine, simulate};
use kvorum_platform::fs::{OpenMode, file_system};
use kvorum_platform::net::{TcpListener, TcpStream};
use kvorum_rows::engine::{Durability, Family, WriteBatch};

const SECOND: Duration = Duration::from_secs(1);

#[test]
fn faults_have_their_effects() {
    let options = WorldOptions {
        seed: 1,
        tick: Duration::from_millis(2),
        time_limit: 600 * SECOND,
        log: None,
    };
    let report = simulate(options, || async {
        power_cuts_tear_only_unsynced_writes().await;
        nothing_is_written_after_a_crash().await;
        a_full_disk_refuses_to_grow().await;
        cut_links_hold_data().await;
        clocks_pause_and_drift().await;
    });
    assert_eq!((report.output, report.panics), (Some(()), Vec::new()));
    assert_eq!(report.crashed_at["test"], 1);
}

async fn run_on<T: 'static>(machine: Machine, program: impl FnOnce() -> T + 'static) -> T {
    let (sender, result) = tokio::sync::oneshot::channel();
    machine.start(|| async { sender.send(program()).map_err(|_| String::new()) });
    result.await.unwrap()
}

async fn power_cuts_tear_only_unsynced_writes() {
    let machine = Machine::add();
    let path = Path::new("/file");
    let mut survivors = BTreeSet::new();
    for _ in 0..200 {
        let write = move || {
            let file = file_system().open(path, OpenMode::Truncate)?;
            file.write_all_at(&[1; 700], 0)?;
            file.sync_all()?;
            file_system().sync_dir(Path::new("/"))?;
            file.write_all_at(&[2; 2000], 700)
        };
        run_on(machine, write).await.unwrap();
        machine.crash(CrashKind::PowerCut);
        let bytes = run_on(machine, move || file_system().read(path))
            .await
            .unwrap();
        assert_eq!(bytes[..700], [1; 700]);
        survivors.insert([700, 2699].map(|offset| bytes.get(offset) == Some(&2)));
    }
    assert_eq!(
        survivors.len(),
        4,
        "each end of the write survives or not, regardless of the other"
    );
}

async fn nothing_is_written_after_a_crash() {
    let machine = Machine::add();
    let open = || engine::open(Path::new("/store")).unwrap();
    machine.crash_at("test", 2, CrashKind::Kill);
    let write = move || {
        let engine = open();
        [
            ("a", Durability::Synced),
            ("b", Durability::Buffered),
            ("c", Durability::Synced),
        ]
        .map(|(key, durability)| {
            let mut batch = WriteBatch::new();
            batch.put(Family::Current, key, "value");
            let written = engine.write(batch, durability);
            kvorum_platform::reached("test");
            written.is_ok()
        })
    };
    assert_eq!(run_on(machine, write).await, [true, true, false]);
    let read =
        move || [b"a", b"b", b"c"].map(|key| open().get(Family::Current, key).unwrap().is_some());
    assert_eq!(run_on(machine, read).await, [true, false, false]);
}

async fn a_full_disk_refuses_to_grow() {
    let machine = Machine::add();
    let write = || {
        file_system()
            .open(Path::new("/file"), OpenMode::Create)?
            .write_all_at(b"a", 0)
    };
    for (is_full, expected) in [
        (true, Err(ErrorKind::StorageFull)),
        (false, Ok(())),
        (true, Ok(())),
    ] {
        machine.set_disk(DiskBehavior {
            is_full,
            ..DiskBehavior::default()
        });
        assert_eq!(
            run_on(machine, write).await.map_err(|error| error.kind()),
            expected
        );
    }
}

async fn cut_links_hold_data() {
    let server = Machine::add();
    let refusal = TcpStream::connect(server.addr(1)).await.err().unwrap();
    assert_eq!(refusal.kind(), ErrorKind::ConnectionRefused);
    server.start(move || async move {
        let (stream, _) = TcpListener::bind(&server.addr(1))
            .await
            .unwrap()
            .accept()
            .await
            .unwrap();
        let (mut reader, mut writer) = tokio::io::split(stream);
        tokio::io::copy(&mut reader, &mut writer)
            .await
            .map(drop)
            .map_err(|error| error.to_string())
    });
    sleep(SECOND).await;
    let mut stream = TcpStream::connect(server.addr(1)).await.unwrap();
    server.set_link(
        Machine::CONTROLLER,
        LinkBehavior {
            is_cut: true,
            ..LinkBehavior::default()
        },
    );
    stream.write_u8(7).await.unwrap();
    assert!(timeout(SECOND, stream.read_u8()).await.is_err());
    server.set_link(Machine::CONTROLLER, LinkBehavior::default());
    assert_eq!(stream.read_u8().await.unwrap(), 7);
    server.crash(CrashKind::PowerCut);
    stream.write_u8(8).await.unwrap();
    assert!(timeout(SECOND, stream.read_u8()).await.is_err());
    server.start(std::future::pending);
    assert_eq!(
        stream.read_u8().await.unwrap_err().kind(),
        ErrorKind::ConnectionReset
    );
}

async fn clocks_pause_and_drift() {
    // The expected seconds in which the process ran, on its monotonic clock, and on its wall clock.
    let doubled: fn(Machine) = |machine| machine.set_clock_rate(2.0);
    for (fault, expected) in [
        (doubled, [9, 9, 9]),
        (Machine::pause, [2, 5, 5]),
        (Machine::suspend, [2, 2, 5]),
        (|machine| machine.set_clock_speed(0), [2, 2, 2]),
    ] {
        let machine = Machine::add();
        let readings = Rc::new(RefCell::new(Vec::new()));
        let recorded = readings.clone();
        machine.start(|| async move {
            loop {
                recorded
                    .borrow_mut()
                    .push((Instant::now(), kvorum_platform::unix_time()));
                sleep(SECOND / 100).await;
            }
        });
        sleep(SECOND).await;
        fault(machine);
        sleep(3 * SECOND).await;
        machine.resume();
        machine.set_clock_speed(100);
        sleep(SECOND).await;
        let readings = readings.take();
        let first = readings[0];
        let last = readings[readings.len() - 1];
        let passed = [
            SECOND / 100 * readings.len() as u32,
            last.0 - first.0,
            last.1 - first.1,
        ];
        assert_eq!(
            passed.map(|time| time.as_secs_f64().round() as u64),
            expected
        );
    }
}
