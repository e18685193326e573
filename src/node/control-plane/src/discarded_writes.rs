//! The directory `discarded/`, which has the writes of log entries that a replica has given up for those of a newer
//! leader. They were never acknowledged, unless the disk of another node was rolled back.
//!
//! ```text
//! discarded/follower-shard-0-term-3-index-17.jsonl   received from another leader: the node reports this file
//! discarded/leader-shard-0-term-4-index-25.jsonl     proposed by this node just before it crashed
//! ```
//!
//! Each line is one write, with the field names of `kvorum export`. Only operators read and delete the files.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use serde_json::{Map, Value};
use tokio::sync::Notify;

use crate::identity;
use crate::tuning::DISCARDED_WRITES_INTERVAL;
use kvorum_definitions::records::backed_up_records;
use kvorum_health::{Problem, ProblemKind};
use kvorum_member::Member;
use kvorum_multiraft::{DiscardedEntries, DiscardedWrite};
use kvorum_platform::fs::{OpenMode, file_system};
use kvorum_platform::task;
use kvorum_types::codec::keyspace;
use kvorum_types::{Error, Result};

const DIRECTORY: &str = "discarded";
const REPORTED_PREFIX: &str = "follower-";

/// Makes the replicas of a member save the writes that they discard. Call this before they are started. Returns the task
/// that reports the files.
pub fn attach(member: &Arc<Member>, data_dir: &Path) -> impl Future<Output = ()> + use<> {
    let saved = Arc::new(Notify::new());
    let task = report(Arc::downgrade(member), data_dir.to_owned(), saved.clone());

    let directory = data_dir.join(DIRECTORY);
    let handler = move |entries: &DiscardedEntries| {
        save(&directory, entries).map_err(|error| {
            Error::unavailable(format!(
                "can't save discarded writes in {}: {error}. They remain in the Raft log: check the disk",
                directory.display()
            ))
        })?;
        saved.notify_one();
        Ok(())
    };
    member.multiraft().on_discard(Arc::new(handler));
    task
}

async fn report(member: Weak<Member>, data_dir: PathBuf, saved: Arc<Notify>) {
    loop {
        let data_dir = data_dir.clone();
        let found = task::run_blocking("listing discarded writes", move || problem(&data_dir));
        let found = found.await;
        let is_clear = matches!(found, Ok(None));
        match (found, member.upgrade()) {
            (_, None) => return,
            (Ok(problem), Some(member)) => *member.discarded_writes.lock() = problem,
            (Err(error), _) => tracing::warn!(%error, "can't list the discarded writes; retrying"),
        }

        if is_clear {
            saved.notified().await;
        } else {
            tokio::time::sleep(DISCARDED_WRITES_INTERVAL).await;
        }
    }
}

/// Returns a problem if a data directory has files that an operator should check. Can block.
pub fn problem(data_dir: &Path) -> Result<Option<Problem>> {
    let directory = data_dir.join(DIRECTORY);
    let shown = directory.display();
    let files = match file_system().list(&directory) {
        Ok(files) => files,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(Error::unavailable(format!("can't list {shown}: {error}"))),
    };
    let mut names = files.iter().filter_map(|file| file.file_name()?.to_str());
    if !names.any(|name| name.starts_with(REPORTED_PREFIX)) {
        return Ok(None);
    }

    Ok(Some(Problem::new(
        ProblemKind::DiscardedWrites,
        format!(
            "{shown} has writes that this node had stored, but that the cluster doesn't have. If the disk of another \
             node was rolled back, they may have been acknowledged"
        ),
        format!("check the writes with `cat '{shown}'/*.jsonl`, and then move the directory away"),
    )))
}

/// Writes a file durably, unless the entries contain no data of users.
fn save(directory: &Path, entries: &DiscardedEntries) -> io::Result<()> {
    let writes = entries.writes.iter().filter(|write| is_data(&write.key));
    let lines: String = writes
        .map(|write| to_json(write).to_string())
        .map(|json| format!("{}\n", kvorum_types::escape_controls(&json)))
        .collect();
    if lines.is_empty() {
        return Ok(());
    }

    let DiscardedEntries { shard, last, .. } = entries;
    let prefix = if entries.are_own {
        "leader-"
    } else {
        REPORTED_PREFIX
    };
    let (term, index) = (last.leader_id.term, last.index);
    let name = format!("{prefix}shard-{shard}-term-{term}-index-{index}.jsonl");
    let path = directory.join(&name);
    let temporary = directory.join(format!("{name}.new"));

    identity::create_dir_durably(directory)?;
    let file = file_system().open(&temporary, OpenMode::Truncate)?;
    file.write_all_at(lines.as_bytes(), 0)?;
    file.sync_all()?;
    file_system().rename(&temporary, &path)?;
    file_system().sync_dir(directory)?;
    tracing::warn!(%shard, path = %path.display(), "saved writes that the leader of the shard doesn't have");
    Ok(())
}

/// Whether backups contain an internal key. All other rows are derived, or describe the cluster itself.
fn is_data(key: &[u8]) -> bool {
    let records = backed_up_records();
    keyspace::is_data(key) || records.iter().any(|range| range.contains(key))
}

fn to_json(write: &DiscardedWrite) -> Value {
    let field = |name: &str, bytes: &[u8]| match std::str::from_utf8(bytes) {
        Ok(text) => (name.to_owned(), Value::from(text)),
        Err(_) => (format!("{name}_hex"), Value::from(hex::encode(bytes))),
    };
    let key = match keyspace::strip_user(&write.key) {
        Some(key) => field("key", &key),
        None => field("internal_key", &write.key),
    };
    let value = match &write.value {
        Some(value) => field("value", value),
        None => ("deleted".to_owned(), Value::from(true)),
    };
    let state = match write.commit_ts {
        Some(ts) => ("commit_ts".to_owned(), Value::from(ts.0)),
        None => ("prepared".to_owned(), Value::from(true)),
    };
    Value::Object(Map::from_iter([key, value, state]))
}
