//! Tests of archives, and of snapshots that are hard to get from a real etcd. `tests/cluster` imports real ones.

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::Message;
use ring::digest::{SHA256, digest};
use tempfile::NamedTempFile;

use crate::archive::{self, ArchiveReader};
use crate::bolt::{self, BoltPair, PAGE_BYTES, revision_key};
use crate::etcd_snapshot::{ENTRY_BYTES, EtcdKeyRow, EtcdLeaseRow, EtcdSnapshotFile};
use crate::file::encode_numbers;
use crate::manifest::{DataFile, Manifest, Section};
use kvorum_protocol::v1::BackupRow;
use kvorum_types::{ErrorKind, Result, Timestamp};

const ROOT: usize = 3 * PAGE_BYTES;

fn put(revision: u64, key: u8, lease: u64) -> BoltPair {
    let key = vec![key].into();
    let value = "value".into();
    let row = EtcdKeyRow {
        key,
        value,
        create_revision: 2,
        mod_revision: revision,
        version: 1,
        lease,
    };
    (revision_key(revision), row.encode_to_vec())
}

fn delete(revision: u64, key: u8) -> BoltPair {
    let row = EtcdKeyRow {
        key: vec![key].into(),
        ..Default::default()
    };
    (
        [revision_key(revision), vec![b't']].concat(),
        row.encode_to_vec(),
    )
}

/// Returns a database with the lease 7, during a compaction at `scheduled`.
fn database(changes: Vec<BoltPair>, scheduled: u64) -> Vec<u8> {
    let lease = (
        7_u64.to_be_bytes().to_vec(),
        EtcdLeaseRow { id: 7, ttl_s: 60 }.encode_to_vec(),
    );
    let meta = vec![
        ("finishedCompactRev".into(), revision_key(1)),
        ("scheduledCompactRev".into(), revision_key(scheduled)),
    ];
    bolt::encode(&[("key", changes), ("lease", vec![lease]), ("meta", meta)])
}

fn file(content: &[u8]) -> NamedTempFile {
    let mut file = NamedTempFile::new().unwrap();
    std::io::Write::write_all(&mut file, content).unwrap();
    file
}

fn open(database: &[u8]) -> Result<EtcdSnapshotFile> {
    EtcdSnapshotFile::open(
        file(&[database, digest(&SHA256, database).as_ref()].concat()).path(),
        &|_, _| {},
    )
}

/// Returns the first byte, the revision and the lease of each key.
fn keys(snapshot: &mut EtcdSnapshotFile) -> Vec<(u8, u64, u64)> {
    let mut keys = Vec::new();
    let mut next = Some(Bytes::new());
    while let Some(from) = next {
        let page = snapshot.page(&from).unwrap();
        assert!(page.rows.len() <= (snapshot.max_index_bytes / ENTRY_BYTES).max(1));
        keys.extend(
            page.rows
                .iter()
                .map(|row| (row.key[0], row.original_ts, row.lease)),
        );
        next = page.next;
    }
    keys
}

#[test]
fn an_unfinished_compaction_sets_the_revision_and_its_old_rows_are_ignored() {
    let changes = vec![
        put(2, 1, 9),
        put(3, 2, 9),
        put(4, 1, 7),
        delete(5, 2),
        put(6, 3, 9),
    ];
    for (scheduled, revision) in [(5, 6), (8, 8)] {
        let mut snapshot = open(&database(changes.clone(), scheduled)).unwrap();
        assert_eq!(
            (keys(&mut snapshot), snapshot.revision),
            (vec![(1, 4, 7), (3, 6, 0)], revision)
        );
        assert_eq!(snapshot.lease_ttls_s, BTreeMap::from([(7, 60)]));
    }
}

#[test]
fn the_empty_row_of_a_bumped_revision_is_not_a_key() {
    let changes = vec![
        put(2, 1, 0),
        (revision_key(1000), Vec::new()),
        put(1001, 2, 0),
    ];
    let mut snapshot = open(&database(changes, 1000)).unwrap();
    assert_eq!(
        (keys(&mut snapshot), snapshot.revision),
        (vec![(1, 2, 0), (2, 1001, 0)], 1001)
    );
}

#[test]
fn the_keys_are_the_same_with_any_size_of_the_index() {
    let mut changes = Vec::new();
    let mut expected = BTreeMap::new();
    for revision in 2..60 {
        let key = (revision * 7 % 17) as u8;
        if revision % 3 == 1 {
            changes.push(delete(revision, key));
            expected.remove(&key);
        } else {
            changes.push(put(revision, key, 0));
            expected.insert(key, (key, revision, 0));
        }
    }
    let expected: Vec<_> = expected.into_values().collect();
    for entries in 0..20 {
        let mut snapshot = open(&database(changes.clone(), 1)).unwrap();
        snapshot.max_index_bytes = entries * ENTRY_BYTES;
        assert_eq!(
            [keys(&mut snapshot), keys(&mut snapshot)],
            [&expected[..]; 2]
        );
    }
}

#[test]
fn a_malformed_database_with_a_correct_checksum_fails_when_it_is_opened_or_not_at_all() {
    let intact = database(vec![put(2, 1, 7), put(3, 2, 0), delete(4, 1)], 1);
    for at in (0..80).chain(ROOT..ROOT + 512) {
        for bits in [1, 3, 0xff] {
            let mut changed = intact.clone();
            changed[at] ^= bits;
            match open(&changed) {
                Ok(mut snapshot) => assert!(keys(&mut snapshot).len() <= 2),
                Err(error) => assert_eq!(error.kind, ErrorKind::Corrupt),
            }
        }
    }
    // The root is a branch page whose child is the root.
    let mut cyclic = intact;
    cyclic[ROOT..ROOT + 32]
        .copy_from_slice(&encode_numbers([3, 1, 1, 0, 0, 3], [8, 2, 2, 4, 8, 8]));
    assert!(open(&cyclic).is_err_and(|error| error.message.contains("page 3")));
    assert!(open(&database(vec![put(3, 1, 0), put(2, 1, 0)], 1)).is_err());
}

#[test]
fn an_archive_has_the_size_of_a_snapshot_and_its_damage_is_detected() {
    let (data, content) =
        DataFile::seal("", Section::Keys, vec![BackupRow::default()], None).unwrap();
    let ts = Timestamp(5);
    let name = data.name();
    let manifest = Manifest {
        cluster_version: kvorum_types::ClusterVersion::NEWEST,
        cluster_id: String::new(),
        ts,
        previous: None,
        files: vec![data],
        resume: None,
        mark: None,
        series: 0,
        lacks_keys: false,
        fingerprint: None,
    };
    let intact = [
        archive::header(ts),
        content.to_vec(),
        archive::trailer(&manifest).unwrap(),
    ]
    .concat();
    let is_intact = |archive: &[u8]| {
        ArchiveReader::open(file(archive).path())
            .is_ok_and(|reader| reader.get(&name).unwrap().unwrap() == content)
    };
    assert!(is_intact(&intact) && intact.len() % 512 == 32);
    for at in (0..intact.len()).rev().take(600).chain([0, 32, ROOT]) {
        let mut changed = intact.clone();
        changed[at] ^= 1;
        assert!(!is_intact(&changed) && !is_intact(&intact[..at]), "{at}");
    }
}
