//! Reads keys and leases from a running etcd or from a snapshot file.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;

use super::connection::RunningEtcd;
use kvorum_backup_format::etcd_snapshot::EtcdSnapshotFile;
use kvorum_command::{output, progress};
use kvorum_protocol::lease::limits;
use kvorum_protocol::v1::BackupReply;
use kvorum_protocol::validate;
use kvorum_types::{Error, Result};

/// The number of problems that the check names.
const MAX_LISTED_PROBLEMS: usize = 10;

pub enum EtcdSource {
    Running(Box<RunningEtcd>),
    File(Arc<Mutex<EtcdSnapshotFile>>),
}

impl EtcdSource {
    pub fn open_file(path: &Path) -> Result<Self> {
        let bar = progress::bar(Some(1), progress::Unit::Bytes);
        progress::set_message(&bar, "verifying");
        let opened = EtcdSnapshotFile::open(path, &|done_bytes, total_bytes| {
            bar.set_length(total_bytes);
            bar.set_position(done_bytes);
        });
        bar.finish_and_clear();
        let file = opened.map_err(|error| {
            Error::new(
                error.kind,
                format!("the file {} {error}. Nothing was written", path.display()),
            )
        })?;
        if file.users > 0 {
            output::note(format!(
                "warning: the snapshot's users ({}) and roles are not copied",
                file.users
            ));
        }
        Ok(Self::File(Arc::new(Mutex::new(file))))
    }

    /// Returns a text that identifies the source, and its newest revision.
    pub async fn identify(&mut self) -> Result<(String, u64)> {
        match self {
            Self::Running(etcd) => {
                let header = etcd.header().await?;
                Ok((
                    format!("the etcd cluster {:x}", header.cluster_id),
                    header.revision.cast_unsigned(),
                ))
            }
            Self::File(file) => {
                let file = file.lock();
                Ok((
                    format!("the snapshot with the checksum {}", file.sha256),
                    file.revision,
                ))
            }
        }
    }

    /// Returns the first keys from `from` on. The revision 0 stands for the newest one.
    pub async fn page(&mut self, from: &Bytes, revision: u64) -> Result<BackupReply> {
        match self {
            Self::Running(etcd) => etcd.page(from, revision).await,
            Self::File(file) => {
                let file = file.clone();
                let from = from.clone();
                let read = tokio::task::spawn_blocking(move || file.lock().page(&from)).await;
                read.map_err(|error| {
                    Error::unavailable(format!("the reading thread failed: {error}"))
                })?
                .map_err(|error| Error::new(error.kind, format!("the snapshot {error}")))
            }
        }
    }

    pub async fn leases(&mut self) -> Result<BTreeSet<u64>> {
        match self {
            Self::Running(etcd) => etcd.leases().await,
            Self::File(file) => Ok(file.lock().lease_ttls_s.keys().copied().collect()),
        }
    }

    /// Returns the granted time to live of a lease, or `None` if the lease has ended.
    pub async fn lease_ttl_s(&mut self, id: u64) -> Result<Option<u64>> {
        match self {
            Self::Running(etcd) => etcd.lease_ttl_s(id).await,
            Self::File(file) => Ok(file.lock().lease_ttls_s.get(&id).copied()),
        }
    }

    /// Checks that all keys, values and leases are within kvorum's limits. Returns the number of keys.
    pub async fn check(&mut self, prefix: &[u8]) -> Result<u64> {
        let leases = self.leases().await?.len();
        if leases > limits::MAX_LEASES {
            return Err(Error::invalid(format!(
                "etcd has {leases} leases, but the limit is {}",
                limits::MAX_LEASES
            )));
        }
        let mut keys = 0;
        let mut rejected = 0;
        let mut problems = Vec::new();
        let mut next = Some(Bytes::new());
        let status = progress::spinner(String::new());
        while let Some(from) = next {
            progress::set_message(&status, format!("checked {keys} keys"));
            let page = self.page(&from, 0).await?;
            keys += page.rows.len() as u64;
            next = page.next;

            for row in page.rows {
                let key = [prefix, &row.key[..]].concat();
                if let Err(error) = validate::entry(&key, &row.value.unwrap_or_default()) {
                    rejected += 1;
                    if rejected <= MAX_LISTED_PROBLEMS {
                        problems.push(error.message);
                    }
                }
            }
        }

        match rejected {
            0 => Ok(keys),
            _ => Err(Error::invalid(format!(
                "{rejected} of {keys} keys can't be imported: {}",
                problems.join("; ")
            ))),
        }
    }
}
