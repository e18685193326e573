//! Another program fills the disk while the engine writes. Each call must then succeed or fail, but not wait.

use std::fs::File;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::Duration;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use kvorum_rocksdb::{RocksEngine, RocksOptions};
use kvorum_rows::engine::{Durability, Engine, Family, WriteBatch};
use kvorum_types::{KeyRange, Result};

const ROUNDS: u64 = 12;
const HANG_TIMEOUT: Duration = Duration::from_secs(20);

struct Tmpfs(tempfile::TempDir);

impl Tmpfs {
    fn mount() -> Self {
        let dir = tempfile::tempdir().expect("a directory");
        let mount = Command::new("mount")
            .args(["-t", "tmpfs", "-o", "size=32m", "tmpfs"])
            .arg(dir.path())
            .status();
        assert!(mount.expect("runs").success());
        Self(dir)
    }

    fn path(&self) -> &Path {
        self.0.path()
    }

    fn fill(&self) {
        let mut filler = File::create(self.path().join("filler")).expect("creates");
        std::io::copy(&mut std::io::repeat(1), &mut filler).expect_err("the disk is limited");
    }
}

impl Drop for Tmpfs {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("-l").arg(self.path()).status();
    }
}

#[derive(Clone, Copy, Debug)]
enum Writer {
    Rows { value_bytes: usize },
    Deletions,
    Syncs,
}

impl Writer {
    fn write_until(
        self,
        must_stop: &AtomicBool,
        engine: &RocksEngine,
        random: &mut SmallRng,
    ) -> Result<()> {
        while !must_stop.load(Ordering::Relaxed) {
            self.write(engine, random)?;
            thread::sleep(Duration::from_micros(random.random_range(0..500)));
        }
        Ok(())
    }

    fn write(self, engine: &RocksEngine, random: &mut SmallRng) -> Result<()> {
        let mut batch = WriteBatch::new();
        let mut key = || random.random::<u16>().to_be_bytes().to_vec();
        for family in [Family::Current, Family::Lock, Family::Group] {
            match self {
                Self::Rows { value_bytes } => batch.put(family, key(), vec![1; value_bytes]),
                Self::Deletions => batch.delete_range(family, KeyRange::prefix(key())),
                Self::Syncs => batch.put(family, key(), "synced"),
            }
        }
        match self {
            Self::Syncs => engine.write(batch, Durability::Synced),
            _ => engine.write(batch, Durability::Buffered),
        }
    }
}

/// Returns the number of writers that have received an error.
fn fill_during_writes(round: u64) -> usize {
    let mut random = SmallRng::seed_from_u64(kvorum_test_support::seeded::seed() ^ round);
    let disk = Tmpfs::mount();
    // With small memtables, writes often wait for a flush. After a failed one, RocksDB resumes only when 64 MiB are free.
    let options = RocksOptions {
        write_buffer_bytes: 1 << 20,
        ..RocksOptions::default()
    };
    let engine = Arc::new(RocksEngine::open(&disk.path().join("db"), &options).expect("opens"));

    let value_bytes = [1000, 100_000][round as usize % 2];
    let mut writers = vec![Writer::Rows { value_bytes }, Writer::Deletions];
    writers.extend(vec![Writer::Syncs; round as usize % 3]);
    let must_stop = Arc::new(AtomicBool::new(false));
    let (ended, has_ended) = mpsc::channel();
    for writer in writers.clone() {
        let engine = engine.clone();
        let must_stop = must_stop.clone();
        let ended = ended.clone();
        let mut random = SmallRng::seed_from_u64(random.random());
        thread::spawn(move || {
            let outcome = writer.write_until(&must_stop, &engine, &mut random);
            drop(engine);
            ended.send(outcome).expect("the test waits");
        });
    }
    // The last writer closes the engine.
    drop(engine);

    thread::sleep(Duration::from_millis(random.random_range(0..50)));
    disk.fill();
    thread::sleep(Duration::from_millis(random.random_range(0..100)));
    std::fs::remove_file(disk.path().join("filler")).expect("removes");

    must_stop.store(true, Ordering::Relaxed);
    let mut failures = 0;
    for _ in &writers {
        let Ok(outcome) = has_ended.recv_timeout(HANG_TIMEOUT) else {
            panic!("a call hangs in round {round}: {writers:?}");
        };
        failures += usize::from(outcome.is_err());
    }
    failures
}

/// Debian's RocksDB 7.8 has faults of its own on a full disk; see docs/decisions/storage/rocksdb.md.
#[test]
#[cfg_attr(
    system_rocksdb,
    ignore = "needs RocksDB 11: run scripts/release test --all"
)]
#[cfg_attr(not(system_rocksdb), ignore = "needs root: run scripts/test --all")]
fn as_root_no_call_waits_for_a_disk_that_another_program_has_filled() {
    let failures: usize = (0..ROUNDS).map(fill_during_writes).sum();
    assert!(failures > 0, "no write has met the full disk");
}
