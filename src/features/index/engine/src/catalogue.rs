//! The catalogue of indexes. It consists of records in the system keyspace, which only the leader of the
//! system shard changes.
//!
//! An index has *versions*. The *active* one serves queries, while a rebuild creates the next one. Users create, rebuild,
//! swap, cancel and drop. Nodes report when a version is `Built` or `Cleared`, or needs a `Restart`.

use bytes::Bytes;

use crate::wire::record_to_proto;
use kvorum_definitions::index::keys::{index_record, index_records};
use kvorum_definitions::lease_keys;
use kvorum_index_core::CatalogueEntry;
use kvorum_member::system_records::SystemRecords;
use kvorum_protocol::convert::{index_spec_from_proto, is_same_index};
use kvorum_protocol::v1;
use kvorum_protocol::v1::index_catalogue_request::What;
use kvorum_protocol::validate;
use kvorum_types::{Error, Result, Timestamp};

/// The maximum number of indexes in a cluster. There is a limit because each index has its own projector,
/// which processes all changes to the indexed rows.
const MAX_INDEXES: usize = 200;
/// The maximum length of the stored reason for a rebuild, in characters. Longer reasons are truncated.
const MAX_REASON: usize = 500;

/// The changes that succeed without an effect if their index no longer exists.
#[derive(Clone, Copy)]
enum IndexEvent {
    /// A user drops the index.
    Drop,
    /// A node has finished building a version.
    Built,
    /// A node has deleted the rows of a version.
    Cleared,
    /// A version can't continue, and must be built again.
    Restart,
}

/// Serves requests about the catalogue of indexes.
pub struct IndexCatalogue<'a>(pub SystemRecords<'a>);

impl IndexCatalogue<'_> {
    /// Serves one request. Repeating a request has no further effect, except for a rebuild without
    /// `after_version`.
    ///
    /// # Errors
    ///
    /// `Moved` if this node doesn't lead the system shard. `Invalid` if the index doesn't exist, or if the
    /// request isn't valid in the index's current state.
    pub async fn serve(&self, what: What) -> Result<v1::IndexCatalogueReply> {
        self.0.check_leads()?;

        // The restore can end during the read, and a new leader may learn of it only then.
        let was_restoring = self.is_restoring();
        let indexes = self.execute(what).await?;
        Ok(v1::IndexCatalogueReply {
            indexes,
            restore_unfinished: was_restoring || self.is_restoring(),
        })
    }

    /// Returns whether the restore of a whole cluster is unfinished. No other restore takes keys of the system keyspace offline.
    fn is_restoring(&self) -> bool {
        let state = self.0.reads.replica.group().state();
        let leases = lease_keys::lease_records();
        state
            .constraints
            .is_offline(Timestamp::MAX, |range| range.covers(&leases))
    }

    async fn execute(&self, what: What) -> Result<Vec<v1::IndexRecord>> {
        let index = match &what {
            What::List(_) => return self.list().await,
            What::Find(name) => self.find(name).await?,
            What::Create(spec) => self.create(spec).await?,
            What::Rebuild(rebuild) => self.rebuild(rebuild).await?,
            What::Swap(version) => {
                self.user_change(version, |index| index.swap(version.version))
                    .await?
            }
            What::Cancel(version) => {
                self.user_change(version, |index| index.cancel(version.version))
                    .await?
            }
            What::Drop(version) => self.apply(IndexEvent::Drop, version).await?,
            What::Built(version) => self.apply(IndexEvent::Built, version).await?,
            What::Cleared(version) => self.apply(IndexEvent::Cleared, version).await?,
            What::Restart(version) => self.apply(IndexEvent::Restart, version).await?,
        };
        Ok(index.into_iter().collect())
    }

    async fn list(&self) -> Result<Vec<v1::IndexRecord>> {
        let found = self
            .0
            .list::<CatalogueEntry>(&index_records(), "the record of an index")
            .await?;
        let named = |(name, index): (Bytes, CatalogueEntry)| {
            record_to_proto(&String::from_utf8_lossy(&name), &index)
        };
        Ok(found.into_iter().map(named).collect())
    }

    async fn find(&self, name: &str) -> Result<Option<v1::IndexRecord>> {
        validate::name("an index", name)?;
        let found = self
            .0
            .find::<CatalogueEntry>(&index_record(name), &record_of(name))
            .await?;
        Ok(found.map(|index| record_to_proto(name, &index)))
    }

    async fn create(&self, requested: &v1::IndexSpec) -> Result<Option<v1::IndexRecord>> {
        let spec = index_spec_from_proto(requested.clone())?;
        let name = spec.name.clone();
        if self.find(&name).await?.is_none() && self.list().await?.len() >= MAX_INDEXES {
            return Err(Error::invalid(format!(
                "the cluster already has {MAX_INDEXES} indexes, which is the limit; drop one that is no \
                 longer needed"
            )));
        }
        let create = |old: Option<CatalogueEntry>, now| match old {
            None => Ok(Some(CatalogueEntry::create(spec.clone(), now)?)),
            Some(old) if old.dropped => Err(Error::invalid(format!(
                "index {name} was dropped, and its rows are still being deleted; try again when that is done"
            ))),
            Some(old) => {
                // A repeated request with the same definition succeeds.
                for version in old.active.iter().chain(&old.building) {
                    if is_same_index(requested, &version.spec)? {
                        return Ok(Some(old));
                    }
                }
                Err(Error::invalid(format!(
                    "index {name} already exists with another definition, and was not changed; rebuild it \
                     with the new one (`ensure`, or `kvorum index create --if-changed`), or drop it \
                     first"
                )))
            }
        };
        self.change(&name, &create).await
    }

    async fn rebuild(&self, rebuild: &v1::RebuildIndex) -> Result<Option<v1::IndexRecord>> {
        let v1::RebuildIndex {
            name,
            spec,
            hold,
            after_version,
        } = rebuild.clone();
        let spec = spec.map(index_spec_from_proto).transpose()?;
        let change = |index: &mut CatalogueEntry| {
            // With `after_version`, a repeated request doesn't start a second rebuild.
            let is_done =
                after_version > 0 && index.rebuilt_after(after_version, spec.as_ref()).is_some();
            if !is_done {
                index.rebuild(spec.clone(), hold)?;
            }
            Ok(())
        };
        self.user_change(
            &v1::IndexVersionRef {
                name,
                ..Default::default()
            },
            change,
        )
        .await
    }

    /// Changes an index at the request of a user. Returns an error if the index doesn't exist.
    async fn user_change(
        &self,
        version: &v1::IndexVersionRef,
        change: impl Fn(&mut CatalogueEntry) -> Result<()> + Sync,
    ) -> Result<Option<v1::IndexRecord>> {
        let name = &version.name;
        let changed = |old: Option<CatalogueEntry>, _| {
            let mut index = old
                .filter(|index| has_id(index, version))
                .ok_or_else(|| no_such_index(name))?;
            change(&mut index)?;
            Ok(Some(index))
        };
        self.change(name, &changed).await
    }

    async fn apply(
        &self,
        event: IndexEvent,
        version: &v1::IndexVersionRef,
    ) -> Result<Option<v1::IndexRecord>> {
        self.change(&version.name, &|old, _| {
            change_existing(old, event, version)
        })
        .await
    }

    /// Replaces the record of an index, and returns the new one. `change` receives the current record and a new timestamp,
    /// and returns the new record, or `None` to delete it. It is called again if another request changes the record first.
    async fn change(
        &self,
        name: &str,
        change: &(
             dyn Fn(Option<CatalogueEntry>, Timestamp) -> Result<Option<CatalogueEntry>> + Sync
         ),
    ) -> Result<Option<v1::IndexRecord>> {
        validate::name("an index", name)?;
        let (_, index) = self
            .0
            .change(&index_record(name), &record_of(name), change)
            .await?;
        Ok(index.map(|index| record_to_proto(name, &index)))
    }
}

/// Returns the new record of the index that `version` refers to, or `None` to delete it. Does nothing if that index no
/// longer exists, even if a newer index has the same name.
fn change_existing(
    mut record: Option<CatalogueEntry>,
    event: IndexEvent,
    version: &v1::IndexVersionRef,
) -> Result<Option<CatalogueEntry>> {
    let Some(index) = record.as_mut().filter(|index| has_id(index, version)) else {
        return Ok(record);
    };
    let reason: String = version.reason.chars().take(MAX_REASON).collect();
    match event {
        IndexEvent::Drop => {
            // A client's `ensure` names a version to withdraw the first build of a new index. That build may have
            // become active in the meantime, so such a drop applies only if no version is active.
            let names_version = version.version != 0;
            if !names_version || index.active.is_none() {
                index.mark_dropped();
            }
        }
        // These two return whether they have changed the entry. That isn't needed: an unchanged record is not written.
        IndexEvent::Built => _ = index.mark_built(version.version),
        IndexEvent::Restart => _ = index.restart(version.version, &reason)?,
        IndexEvent::Cleared => {
            let is_record_obsolete = index.mark_deleted(version.version);
            if is_record_obsolete {
                return Ok(None);
            }
        }
    }
    Ok(record)
}

/// Whether a request refers to this index, and not to an earlier index with the same name. An id of 0 refers
/// to any index.
fn has_id(index: &CatalogueEntry, version: &v1::IndexVersionRef) -> bool {
    version.id == 0 || version.id == index.id
}

/// Names a record in error messages.
fn record_of(name: &str) -> String {
    format!("the record of index {name}")
}

fn no_such_index(name: &str) -> Error {
    Error::invalid(format!(
        "there is no index {name}; `kvorum index list` shows all of them"
    ))
}
