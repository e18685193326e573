//! The permissions that requests for indexes need.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;

use kvorum_access::AccessLevel::{self, Admin, Read, Write};
use kvorum_access::GrantScope;
use kvorum_context::internal_client::InternalClient;
use kvorum_index_core::{IndexDefinition, IndexKind, IndexVersionId};
use kvorum_permissions::{RequestAuthorizer, lacks};
use kvorum_protocol::convert::{index_spec_from_proto, indexed_keys};
use kvorum_protocol::v1;
use kvorum_types::{Error, ErrorKind, Result};

/// Finds the name of an index by its id, because grants refer to names. It reads with the permissions of the node.
pub struct NameLookup {
    client: Arc<InternalClient>,
    /// The definition of each index version, by id and version. They never change.
    indexes: Mutex<HashMap<IndexVersionId, IndexDefinition>>,
}

impl NameLookup {
    pub fn new(client: Arc<InternalClient>) -> Self {
        Self {
            client,
            indexes: Mutex::default(),
        }
    }

    /// Returns the definition of an index version, with its name and keys.
    pub async fn index(&self, version: IndexVersionId) -> Result<IndexDefinition> {
        if let Some(found) = self.indexes.lock().get(&version) {
            return Ok(found.clone());
        }

        // Replace the cache with all current versions.
        let mut all = HashMap::new();
        let client = self.client.get().await?.including_offline();
        for index in client.connection().indexes().await? {
            for version in index.active.into_iter().chain(index.building) {
                let spec = index_spec_from_proto(version.spec.unwrap_or_default())?;
                let definition = IndexDefinition::new(index.id, version.number, spec)?;
                all.insert(definition.version_id(), definition);
            }
        }
        let found = all.get(&version).cloned();
        *self.indexes.lock() = all;
        // After `TooOld`, the client looks up the current version.
        found.ok_or_else(|| {
            Error::new(
                ErrorKind::TooOld,
                "this version of the index was replaced or dropped",
            )
        })
    }
}

pub fn index_catalogue(
    check: RequestAuthorizer<'_>,
    what: Option<&v1::index_catalogue_request::What>,
) -> Result<()> {
    use v1::index_catalogue_request::What;
    let administer = |name: &str| check.named(Admin, GrantScope::Index, name);
    // A unique index rejects the writes of other users.
    let may_define = |spec: &v1::IndexSpec| {
        let keys = indexed_keys(spec);
        check.range(Read, &keys)?;
        if spec.kind == IndexKind::Unique.name() {
            check.range(Write, &keys)
        } else {
            Ok(())
        }
    };
    match what {
        Some(What::Create(spec)) => {
            administer(&spec.name)?;
            may_define(spec)
        }
        Some(What::Rebuild(rebuild)) => {
            administer(&rebuild.name)?;
            match &rebuild.spec {
                Some(spec) => may_define(spec),
                None => Ok(()),
            }
        }
        Some(What::Swap(version) | What::Cancel(version) | What::Drop(version)) => {
            administer(&version.name)
        }
        Some(What::Find(name)) => check.named(Read, GrantScope::Index, name),
        Some(What::List(_)) => check.any_in(Read, GrantScope::Index),
        Some(What::Built(_) | What::Cleared(_) | What::Restart(_)) | None => check.unrestricted(),
    }
}

/// An index contains keys and parts of their values, so the user must also be allowed to read these keys. A
/// [tenant](crate::tenant) can only query its own rows, and wait for the index.
pub async fn index_version(
    check: RequestAuthorizer<'_>,
    lookup: &NameLookup,
    request: &mut v1::IndexVersionRequest,
) -> Result<()> {
    use v1::index_version_request::What;
    let level = match request.what {
        Some(
            What::Query(_)
            | What::Lookup(_)
            | What::ReachTs(_)
            | What::ReachLatest(_)
            | What::Progress(_)
            | What::DeadLettersFrom(_)
            | What::Dump(_),
        ) => Read,
        Some(What::Resume(_) | What::Replay(_)) | None => Admin,
    };
    let definition = check_name(check, lookup, level, (request.id, request.version)).await?;
    let keys = definition.spec().keys();
    request.tenant = None;
    let Err(denied) = check.range(Read, &keys) else {
        return Ok(());
    };
    let mut readable = check.user.permissions.readable().iter();
    if !readable.any(|range| range.intersect(&keys).is_some()) {
        return Err(denied);
    }
    request.tenant = Some(match &request.what {
        Some(What::Query(query)) => crate::tenant::confine(check, &definition, query)?,
        Some(What::ReachTs(_) | What::ReachLatest(_)) => v1::TenantScope::default(),
        _ => return Err(denied),
    });
    Ok(())
}

/// A commit can depend on lookups in unique indexes that have found no row. It needs the permissions for these lookups.
pub async fn commit(
    check: RequestAuthorizer<'_>,
    lookup: &NameLookup,
    commit: &v1::CommitRequest,
) -> Result<()> {
    for value in &commit.absent_values {
        let definition = check_name(check, lookup, Read, (value.index_id, value.version)).await?;
        check.range(Read, &definition.spec().keys())?;
    }
    Ok(())
}

/// Checks that the user has `level` for an index version, and returns its definition.
async fn check_name(
    check: RequestAuthorizer<'_>,
    lookup: &NameLookup,
    level: AccessLevel,
    id: IndexVersionId,
) -> Result<IndexDefinition> {
    check.any_in(level, GrantScope::Index)?;
    let definition = lookup.index(id).await?;
    // The request has only the id, so the error must not reveal the name.
    if !check
        .user
        .permissions
        .allows(level, GrantScope::Index, definition.name())
    {
        let what = format!("the index with the id {}", id.0);
        return Err(lacks(check.user, level, &what));
    }
    Ok(definition)
}
