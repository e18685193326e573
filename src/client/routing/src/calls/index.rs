//! The calls for secondary indexes: create, rebuild, inspect and query them.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::Connection;
use crate::request::{SendMode, expect_reply, unexpected_reply};
use crate::router::Destination;
use kvorum_definitions::index::keys::index_version_range;
use kvorum_protocol::convert::indexed_keys;
use kvorum_protocol::v1::index_catalogue_request::What as CatalogueRequest;
use kvorum_protocol::v1::index_version_reply::What as ReplyKind;
use kvorum_protocol::v1::index_version_request::What as RequestKind;
use kvorum_protocol::v1::session_reply::Reply;
use kvorum_protocol::v1::session_request::Request;
use kvorum_protocol::v1::{self, DeadLetter, IndexProgress, IndexRecord, IndexSpec, IndexStatus};
use kvorum_types::{Error, ErrorKind, KeyRange, Result, Timestamp};

/// In a request to drop an index, this version number stands for all versions.
const ALL_VERSIONS: u32 = 0;

/// The stored rows of an index at one timestamp. Returned by [`Connection::dump_index`].
#[derive(Clone, PartialEq, Debug)]
pub struct IndexDump {
    /// The index's id.
    pub id: u64,
    /// The number of the index version.
    pub version: u32,
    /// The version's definition.
    pub spec: IndexSpec,
    /// The timestamp at which the index was read.
    pub read_ts: Timestamp,
    /// The index includes all writes up to this timestamp.
    pub watermark: Timestamp,
    /// The keys and values of the stored rows. Each row is an index entry, or a group with its count. In an
    /// index of the kind `sum`, a group also has its sum. The keys don't contain the keyspace byte.
    pub rows: BTreeMap<Bytes, Bytes>,
}

impl Connection {
    /// Creates an index. It is built in the background from the existing rows; [`index`](Self::index) returns
    /// its progress. Has no effect if the index exists with the same definition. Programs that need the index
    /// when they start should call [`ensure_index`](Self::ensure_index) instead.
    pub async fn create_index(&self, spec: IndexSpec) -> Result<IndexRecord> {
        self.change_index(CatalogueRequest::Create(spec)).await
    }

    /// Returns all indexes, sorted by name. Fails while a restore may still add some.
    pub async fn indexes(&self) -> Result<Vec<IndexRecord>> {
        let reply = self
            .send_to_catalogue(SendMode::LeaderRead, CatalogueRequest::List(true))
            .await?;
        self.check_catalogue_complete(&reply)?;
        Ok(reply.indexes)
    }

    fn check_catalogue_complete(&self, reply: &v1::IndexCatalogueReply) -> Result<()> {
        if reply.restore_unfinished && !self.includes_offline {
            return Err(Error::offline());
        }
        Ok(())
    }

    /// Returns an index with the progress of each version, or `None` if it doesn't exist.
    pub async fn index(&self, name: &str) -> Result<Option<IndexStatus>> {
        let Some(record) = self.find_index(name).await? else {
            return Ok(None);
        };

        let mut progress = Vec::new();
        for version in record.active.iter().chain(&record.building) {
            let mut version_progress = self.index_progress(record.id, version.number).await?;
            // The lag is measured from the watermark. 0 means that the version has none yet.
            if version_progress.watermark > 0 {
                let keys = version
                    .spec
                    .as_ref()
                    .map_or_else(KeyRange::all, indexed_keys);
                self.measure_lag(&mut version_progress, keys).await?;
            }
            progress.push(version_progress);
        }

        Ok(Some(IndexStatus {
            record: Some(record),
            progress,
        }))
    }

    async fn measure_lag(&self, progress: &mut IndexProgress, keys: KeyRange) -> Result<()> {
        let watermark = Timestamp(progress.watermark);
        let now = self.timestamp().await?;
        progress.lag_ms = Some(now.ms().saturating_sub(watermark.ms()));
        progress.lag_entries = match self.count_changes_after(&[keys], watermark).await {
            Ok(entries) => Some(entries),
            // The number of changes is unknown, because the changelog was truncated or a shard is
            // unavailable.
            Err(error) if matches!(error.kind, ErrorKind::TooOld | ErrorKind::Unavailable) => None,
            Err(error) => return Err(error),
        };
        Ok(())
    }

    /// Drops an index, and returns whether it existed. The rows of the index are deleted in the background.
    /// After that, the name can be used again.
    pub async fn drop_index(&self, name: &str) -> Result<bool> {
        let Some(record) = self.find_index(name).await? else {
            return Ok(false);
        };
        // The request has the id, so a retry can't drop a new index with the same name.
        self.index_catalogue_request(CatalogueRequest::Drop(version_ref(
            name,
            &record,
            ALL_VERSIONS,
        )))
        .await?;
        Ok(true)
    }

    /// Rebuilds an index, with a new definition if one is given. Queries use the old version until the new
    /// one is built. With `hold`, queries use the old version until [`swap_index`](Self::swap_index) is
    /// called.
    pub async fn rebuild_index(
        &self,
        name: &str,
        spec: Option<IndexSpec>,
        hold: bool,
    ) -> Result<IndexRecord> {
        let record = self.require_index(name).await?;
        let after_version = record
            .active
            .iter()
            .chain(&record.building)
            .map(|version| version.number)
            .max();
        let after_version = after_version.unwrap_or_default();
        let rebuild = v1::RebuildIndex {
            name: name.to_owned(),
            spec,
            hold,
            after_version,
        };

        // A repetition would start another build if the first one has been cancelled or replaced.
        first_index(
            self.send_to_catalogue(SendMode::Unrepeatable, CatalogueRequest::Rebuild(rebuild))
                .await?
                .indexes,
        )
    }

    /// Switches queries to the new version of an index that was rebuilt with `hold`.
    pub async fn swap_index(&self, name: &str) -> Result<IndexRecord> {
        let record = self.require_index(name).await?;
        // The request names the version, so that a retry doesn't swap again.
        let build = building_ref(name, &record);
        self.change_index(CatalogueRequest::Swap(build)).await
    }

    /// Cancels the build of a new version of an index.
    pub async fn cancel_index_build(&self, name: &str) -> Result<IndexRecord> {
        let record = self.require_index(name).await?;
        let build = building_ref(name, &record);
        self.change_index(CatalogueRequest::Cancel(build)).await
    }

    /// Resumes an index that has halted at a row that can't be indexed. With `skip_row`, the row is skipped
    /// and recorded as a dead letter. Returns the progress of the halted version, or of the active version if
    /// none was halted.
    pub async fn resume_index(&self, name: &str, skip_row: bool) -> Result<IndexProgress> {
        let resume_if_halted = |progress: &IndexProgress| {
            let halted_key = progress.halted_key.clone();
            let halted_ts = progress.halted_ts;
            let resume = v1::ResumeVersion {
                halted_key,
                halted_ts,
                skip_row,
            };
            (progress.state == "halted").then_some(RequestKind::Resume(resume))
        };
        self.request_for_versions(name, resume_if_halted).await
    }

    /// Tries again to index all rows that are recorded as dead letters, with their current values. Returns
    /// the index's progress.
    pub async fn replay_dead_letters(&self, name: &str) -> Result<IndexProgress> {
        let replay = |progress: &IndexProgress| {
            (progress.dead_letters > 0).then_some(RequestKind::Replay(true))
        };
        self.request_for_versions(name, replay).await
    }

    /// Returns a page of the rows that could not be indexed, sorted by key. Pass an empty `from` to get the
    /// first page. The second value in the result is the `from` of the next page, or `None` after the last
    /// page.
    pub async fn dead_letters(
        &self,
        name: &str,
        from: Bytes,
    ) -> Result<(Vec<DeadLetter>, Option<Bytes>)> {
        let record = self.require_index(name).await?;
        let version = record
            .active
            .as_ref()
            .or(record.building.as_ref())
            .map_or(0, |version| version.number);
        let reply = self
            .index_version_request((record.id, version), RequestKind::DeadLettersFrom(from))
            .await?;
        expect_reply!(reply, ReplyKind::DeadLetters).map(|page| (page.letters, page.next))
    }

    /// Returns all stored rows of the active version at a single timestamp.
    pub async fn dump_index(&self, name: &str) -> Result<IndexDump> {
        let record = self.require_index(name).await?;
        let version = record.active.clone().ok_or_else(|| not_built(name))?;

        // The first request has the timestamp 0, which means now. Its reply sets `read_ts` for all further pages.
        let mut rows = IndexDump {
            id: record.id,
            version: version.number,
            spec: version.spec.unwrap_or_default(),
            read_ts: Timestamp::ZERO,
            watermark: Timestamp::ZERO,
            rows: BTreeMap::new(),
        };
        let mut next = Some(Bytes::new());
        while let Some(from) = next.take() {
            let dump = v1::DumpIndex {
                from,
                read_ts: rows.read_ts.0,
            };
            let reply = self
                .index_version_request((rows.id, rows.version), RequestKind::Dump(dump))
                .await?;
            let page = expect_reply!(reply, ReplyKind::Dump)?;
            rows.read_ts = Timestamp(page.read_ts);
            rows.watermark = Timestamp(page.watermark);
            rows.rows
                .extend(page.rows.into_iter().map(|row| (row.key, row.value)));
            next = page.next;
        }
        Ok(rows)
    }

    /// Sends a request to each version of an index. `request` returns the request for a version with the
    /// given progress, or `None` to skip this version. Returns the new progress of the newest version that
    /// received a request. If all versions were skipped, returns the progress of the active version.
    async fn request_for_versions(
        &self,
        name: &str,
        request: impl Fn(&IndexProgress) -> Option<RequestKind>,
    ) -> Result<IndexProgress> {
        let record = self.require_index(name).await?;

        // Visit the newer version first, which is the one that is being built.
        let mut newest_reply = None;
        let mut oldest_skipped = IndexProgress::default();
        for version in record.building.iter().chain(&record.active) {
            let progress = self.index_progress(record.id, version.number).await?;
            let Some(request) = request(&progress) else {
                oldest_skipped = progress;
                continue;
            };
            let reply = self
                .index_version_request((record.id, version.number), request)
                .await?;
            let new_progress = expect_reply!(reply, ReplyKind::Progress)?;
            if newest_reply.is_none() {
                newest_reply = Some(new_progress);
            }
        }
        Ok(newest_reply.unwrap_or(oldest_skipped))
    }

    /// Returns the progress of a version without its lag, which would need a request to each of the indexed shards.
    pub async fn index_progress(&self, id: u64, version: u32) -> Result<IndexProgress> {
        let reply = self
            .index_version_request((id, version), RequestKind::Progress(true))
            .await?;
        expect_reply!(reply, ReplyKind::Progress)
    }

    /// Changes the catalogue, and returns the new record of the index.
    pub async fn change_index(&self, change: CatalogueRequest) -> Result<IndexRecord> {
        first_index(self.index_catalogue_request(change).await?)
    }

    /// Returns `None` if the index doesn't exist. Fails instead while a restore may still add it.
    pub async fn find_index(&self, name: &str) -> Result<Option<IndexRecord>> {
        let mut reply = self
            .send_to_catalogue(
                SendMode::LeaderRead,
                CatalogueRequest::Find(name.to_owned()),
            )
            .await?;
        if reply.indexes.is_empty() {
            self.check_catalogue_complete(&reply)?;
        }
        Ok(reply.indexes.pop())
    }

    pub async fn require_index(&self, name: &str) -> Result<IndexRecord> {
        self.find_index(name).await?.ok_or_else(|| {
            Error::invalid(format!(
                "there is no index {name}; `kvorum index list` shows all of them"
            ))
        })
    }

    /// Sends a request about indexes to the leader of the system shard. Requests are idempotent, so they are
    /// retried.
    pub async fn index_catalogue_request(
        &self,
        what: CatalogueRequest,
    ) -> Result<Vec<IndexRecord>> {
        let is_read = matches!(what, CatalogueRequest::List(_) | CatalogueRequest::Find(_));
        let mode = if is_read {
            SendMode::LeaderRead
        } else {
            SendMode::Write
        };
        Ok(self.send_to_catalogue(mode, what).await?.indexes)
    }

    async fn send_to_catalogue(
        &self,
        mode: SendMode<'_>,
        what: CatalogueRequest,
    ) -> Result<v1::IndexCatalogueReply> {
        let request = Request::IndexCatalogue(v1::IndexCatalogueRequest {
            header: None,
            what: Some(what),
        });
        let reply = self.send(mode, Destination::System, &request).await?;
        expect_reply!(reply, Reply::IndexCatalogue)
    }

    /// Sends a request about one version of an index. The request goes to the leader of the version's shard
    /// or, if it reads rows, to any replica.
    pub async fn index_version_request(
        &self,
        (id, version): (u64, u32),
        what: RequestKind,
    ) -> Result<ReplyKind> {
        let key = index_version_range(id, version).start;
        let mode = match what {
            RequestKind::Resume(_) | RequestKind::Replay(_) => SendMode::Idempotent,
            RequestKind::Query(_) | RequestKind::Lookup(_) | RequestKind::Dump(_) => {
                SendMode::ReplicaRead(self.routing())
            }
            _ => SendMode::LeaderRead,
        };
        let request = v1::IndexVersionRequest {
            header: None,
            id,
            version,
            what: Some(what),
            tenant: None,
        };
        let reply = self
            .send(
                mode,
                Destination::Internal(&key),
                &Request::IndexVersion(request),
            )
            .await?;
        expect_reply!(reply, Reply::IndexVersion)?
            .what
            .ok_or_else(unexpected_reply)
    }
}

fn first_index(indexes: Vec<IndexRecord>) -> Result<IndexRecord> {
    indexes
        .into_iter()
        .next()
        .ok_or_else(|| Error::corrupt("a node replied without the requested index"))
}

/// Refers to the version that is being built. If `record` has none, the number is 0, which leaves it to the catalogue
/// to look for such a version.
fn building_ref(name: &str, record: &IndexRecord) -> v1::IndexVersionRef {
    let number = record.building.as_ref().map_or(0, |version| version.number);
    version_ref(name, record, number)
}

fn version_ref(name: &str, record: &IndexRecord, version: u32) -> v1::IndexVersionRef {
    v1::IndexVersionRef {
        name: name.to_owned(),
        id: record.id,
        version,
        reason: String::new(),
    }
}

pub fn not_built(name: &str) -> Error {
    Error::unavailable(format!(
        "index {name} is still being built; `kvorum index status {name}` shows its progress"
    ))
}
