//! `Snapshot`: streams a full backup as an archive.
//!
//! The archive consists of a header, one file for each page of rows, and a trailer with the *manifest*, which lists the
//! files. All pages are read at one timestamp. If that takes long, the snapshot *protects* this timestamp, so that
//! garbage collection keeps the versions that it still has to read.

use bytes::Bytes;
use tokio::time::Instant;
use tonic::Status;

use crate::call::EtcdCall;
use crate::cluster::VERSION;
use crate::errors::OrStatus;
use crate::pb;
use crate::tuning::{MEMORY_TIMEOUT, PROTECT_AFTER, PROTECTION_TTL, SNAPSHOT_BLOB_BYTES};
use kvorum_backup_format::archive;
use kvorum_backup_format::manifest::{BackupKind, DataFile, Manifest, Section, descriptive_ranges};
use kvorum_definitions::lease_keys;
use kvorum_gateway::MessageStream;
use kvorum_memory::Purpose;
use kvorum_types::codec::keyspace;
use kvorum_types::{ClusterVersion, KeyRange, limits};

/// The memory for a page of rows, its encoding, its compressed form and its file.
const PAGE_MEMORY_BYTES: usize = 4 * (limits::MAX_PAGE_BYTES + limits::MAX_VALUE_BYTES);
/// The memory for the description of a data file, including its encodings in the manifest.
const DESCRIPTION_BYTES: usize = 768;

/// Reads with the caller's permissions, so each page requires the grant `read backup`.
pub fn snapshot(call: EtcdCall, _: pb::SnapshotRequest) -> MessageStream<pb::SnapshotResponse> {
    Box::pin(async_stream::try_stream! {
        let mut manifest = begin(&call).await?;
        let header = call.header(manifest.ts);

        // Reserve the memory for one page before the first response, and reuse it for all pages, so that none waits for
        // it.
        let mut memory = call.memory.reservation(Purpose::Streams);
        memory.grow(PAGE_MEMORY_BYTES).or_status()?;
        for response in responses(header, archive::header(manifest.ts), PartPosition::BeforeLast) {
            yield response;
        }

        // Each page of rows becomes one file of the archive.
        let began = Instant::now();
        let owner = format!("backup/etcd-{}", manifest.ts);
        let mut protection = call.client.connection().protection(owner).with_ttl(PROTECTION_TTL);
        for (section, mut range) in sections(&call.prefix().0, manifest.cluster_version) {
            while !range.is_empty() {
                if began.elapsed() >= PROTECT_AFTER {
                    protection.hold(manifest.ts).await.or_status()?;
                }
                memory.grow_within(DESCRIPTION_BYTES, MEMORY_TIMEOUT).await.or_status()?;
                let file = next_file(&call, &mut manifest, section, &mut range).await?;
                for response in responses(header, file, PartPosition::BeforeLast) {
                    yield response;
                }
            }
        }

        if began.elapsed() >= PROTECT_AFTER {
            protection.release(manifest.ts).await.or_status()?;
        }
        let trailer = call.work(memory.size_bytes(), move || archive::trailer(&manifest).or_status()).await?;
        for response in responses(header, trailer, PartPosition::Last) {
            yield response;
        }
    })
}

/// Where a part is in the archive. The last part is the trailer.
#[derive(Clone, Copy)]
enum PartPosition {
    BeforeLast,
    Last,
}

/// Cuts a part of the archive into responses.
///
/// Some clients stop when `remaining_bytes` is 0, but the size of the archive is unknown until its end. So the field is
/// a lower bound: the rest of this part, plus one byte if more parts follow.
fn responses(
    header: Option<pb::ResponseHeader>,
    part: Vec<u8>,
    position: PartPosition,
) -> impl Iterator<Item = pb::SnapshotResponse> {
    let later_bytes: usize = match position {
        PartPosition::BeforeLast => 1,
        PartPosition::Last => 0,
    };
    let mut rest = Bytes::from(part);
    std::iter::from_fn(move || {
        if rest.is_empty() {
            return None;
        }
        let blob = rest.split_to(rest.len().min(SNAPSHOT_BLOB_BYTES));
        let remaining_bytes = (rest.len() + later_bytes) as u64;
        Some(pb::SnapshotResponse {
            header,
            remaining_bytes,
            blob,
            version: VERSION.into(),
        })
    })
}

/// Chooses the timestamp of the snapshot, and returns a manifest without files.
async fn begin(call: &EtcdCall) -> Result<Manifest, Status> {
    let client = &call.client;
    let ts = client.timestamp().await.or_status()?;
    let restores = client
        .connection()
        .read_for_backup(&KeyRange::prefix(keyspace::RESTORE_PROGRESS), ts)
        .await;
    if !restores.or_status()?.rows.is_empty() {
        return Err(Status::failed_precondition(
            "kvorum: the data is incomplete, because a restore or an import is unfinished: finish or abandon it first",
        ));
    }

    let cluster_id = client.connection().cluster_id();
    let cluster_version = client.connection().cluster_version().await.or_status()?;
    Ok(Manifest {
        cluster_version,
        cluster_id,
        ts,
        previous: None,
        files: Vec::new(),
        resume: None,
        mark: None,
        series: 0,
        lacks_keys: false,
        fingerprint: None,
    })
}

/// With `--etcd-prefix`, a snapshot contains only what etcd's API shows.
fn sections(prefix: &Bytes, version: ClusterVersion) -> Vec<(Section, KeyRange)> {
    if prefix.is_empty() {
        return BackupKind::Full.sections(version);
    }
    let mut sections = vec![
        (
            Section::System,
            KeyRange::single(keyspace::ACCESS_RULES.into()),
        ),
        (Section::System, lease_keys::lease_records()),
        (
            Section::Keys,
            keyspace::user_range(&KeyRange::prefix(prefix.clone())),
        ),
    ];
    let descriptive = descriptive_ranges(version).into_iter();
    sections.extend(descriptive.map(|range| (Section::System, range)));
    sections
}

/// Removes the first page from `range`, adds it to the manifest, and returns the contents of its file. An empty page has
/// no file, so the result is then empty.
async fn next_file(
    call: &EtcdCall,
    manifest: &mut Manifest,
    section: Section,
    range: &mut KeyRange,
) -> Result<Vec<u8>, Status> {
    // A snapshot can take long, so check for each page that the caller would still be admitted. There are no keys to
    // check.
    call.check_keys(&[], &[]).await?;
    let page = call
        .client
        .connection()
        .read_for_backup(range, manifest.ts)
        .await
        .or_status()?;
    // After the last page, the start moves to the end of the range, which makes the range empty.
    range.start = page.next.or(range.end.clone()).unwrap_or_default();
    let id = manifest.id();
    let rows = page.rows;
    if rows.is_empty() {
        return Ok(Vec::new());
    }
    let seal = move || DataFile::seal(&id, section, rows, None).or_status();
    let (file, content) = call.work(PAGE_MEMORY_BYTES, seal).await?;
    manifest.files.push(file);
    Ok(content.into())
}
