//! Registers indexes with a node, and serves its requests: those for the catalogue, and those for one version of an
//! index, such as queries, progress, and an operator's commands.
//!
//! The *catalogue* is the list of indexes and their versions, in the system shard. Each version has a *projector*,
//! which applies the changes of the indexed rows to it, and runs on the leader of the version's first shard.

use std::sync::{Arc, Weak};

use futures::future::BoxFuture;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::catalogue::IndexCatalogue;
use crate::extraction;
use crate::permissions::{self, NameLookup};
use crate::projector::ProjectorCommand;
use crate::projectors::Projectors;
use crate::query::VersionReader;
use crate::store::IndexStore;
use crate::tuning::LETTERS_IN_PAGE;
use crate::unique::{self, UniqueCheck};
use crate::wire;
use kvorum_access::{AccessLevel, GrantScope};
use kvorum_index_core::{IndexCheckpoint, IndexVersionId, checkpoint_key, offline_marker_key};
use kvorum_permissions::RequestAuthorizer;
use kvorum_protocol::v1::session_reply::Reply;
use kvorum_protocol::v1::session_request::Request;
use kvorum_protocol::v1::{
    self, index_catalogue_request, index_version_reply, index_version_request,
};
use kvorum_replica::peer_call::CallHandlers;
use kvorum_requests::{CommitBuilder, Feature, FeatureContext, unknown_request};
use kvorum_transactions::WriteCheck;
use kvorum_types::bugs::Bug;
use kvorum_types::codec::keyspace;
use kvorum_types::{Error, KeyRange, ReadAt, RequestId, Result, Timestamp};

pub struct IndexFeature {
    node: Arc<FeatureContext>,
    store: IndexStore,
    projectors: Projectors,
    lookup: NameLookup,
    unique: Arc<dyn WriteCheck>,
}

impl Feature for IndexFeature {
    fn new(node: Arc<FeatureContext>) -> Self {
        let store = IndexStore::new(node.clone());
        Self {
            projectors: Projectors::new(node.clone(), store.clone()),
            unique: Arc::new(UniqueCheck(store.clone())),
            store,
            lookup: NameLookup::new(node.client.clone()),
            node,
        }
    }

    fn methods() -> Vec<kvorum_gateway::GrpcMethod> {
        crate::service::methods()
    }

    fn injected_bugs() -> &'static [Bug] {
        crate::injected_bugs::ALL
    }

    fn name(&self) -> &'static str {
        kvorum_protocol::feature::INDEX
    }

    fn keyspace(&self) -> KeyRange {
        keyspace::derived_range()
    }

    fn add_peer_calls(&self, handlers: &mut CallHandlers) {
        self.store.add_peer_calls(handlers);
        handlers.add(extraction::CALL, &self.store.parsing, extraction::answer);
    }

    fn write_check(&self) -> Option<Weak<dyn WriteCheck>> {
        Some(Arc::downgrade(&self.unique))
    }

    fn run(&self, stopping: CancellationToken) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.projectors.run(stopping).await;
        })
    }

    fn authorize<'a>(
        &'a self,
        check: RequestAuthorizer<'a>,
        request: &'a mut Request,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            match request {
                Request::IndexCatalogue(request) => {
                    permissions::index_catalogue(check, request.what.as_ref())
                }
                Request::IndexVersion(request) => {
                    permissions::index_version(check, &self.lookup, request).await
                }
                _ => check.unrestricted(),
            }
        })
    }

    fn authorize_commit<'a>(
        &'a self,
        check: RequestAuthorizer<'a>,
        commit: &'a v1::CommitRequest,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(permissions::commit(check, &self.lookup, commit))
    }

    fn add_to_commit<'a>(
        &'a self,
        builder: &'a mut CommitBuilder,
        _deadline: Instant,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            // A transaction that has found no row with a unique value must conflict if a row takes that value. So add
            // two internal keys to its reads: the one that records the value's owner, and the index's definition. With
            // these keys, the commit may exceed the limits for users, so the internal limits apply instead.
            let absent = std::mem::take(&mut builder.operations.absent_values);
            if !absent.is_empty() {
                builder.has_internal_limits = true;
            }
            let reads = unique::reads_for_absent_values(&absent)?;
            builder.commit.part.reads.extend(reads);
            Ok(())
        })
    }

    fn administrative_action(&self, request: &Request) -> Option<(&'static str, String)> {
        Some(match request {
            Request::IndexCatalogue(request) => index_action(request.what.as_ref()?)?,
            Request::IndexVersion(request) => match request.what.as_ref()? {
                index_version_request::What::Resume(_) => {
                    ("index.resume", format!("id {}", request.id))
                }
                index_version_request::What::Replay(_) => {
                    ("index.replay", format!("id {}", request.id))
                }
                _ => return None,
            },
            _ => return None,
        })
    }

    fn handle(
        &self,
        request: Request,
        _id: Option<RequestId>,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Reply>> {
        Box::pin(async move {
            match request {
                Request::IndexCatalogue(v1::IndexCatalogueRequest {
                    what: Some(what), ..
                }) => {
                    self.check_version(&what)?;
                    let system = self.node.rows.system()?;
                    let catalogue = IndexCatalogue(self.node.rows.records(&system, deadline));
                    catalogue.serve(what).await.map(Reply::IndexCatalogue)
                }
                Request::IndexVersion(v1::IndexVersionRequest {
                    id,
                    version,
                    what: Some(what),
                    tenant,
                    ..
                }) => {
                    let what = self
                        .handle_version((id, version), what, tenant, deadline)
                        .await?;
                    Ok(Reply::IndexVersion(v1::IndexVersionReply {
                        what: Some(what),
                    }))
                }
                Request::IndexCatalogue(_) => Err(Error::invalid(
                    "the index catalogue request is empty: set one of create, rebuild, swap, cancel, \
                     drop, find, list",
                )),
                Request::IndexVersion(_) => Err(Error::invalid(
                    "the index version request is empty: set one of query, reach_ts, reach_latest, progress, resume, \
                     dead_letters_from, replay, dump, lookup",
                )),
                _ => Err(unknown_request(self.name())),
            }
        })
    }

    fn filter_reply(&self, check: RequestAuthorizer<'_>, reply: &mut Reply) {
        let permissions = &check.user.permissions;
        if let Reply::IndexCatalogue(reply) = reply {
            reply.indexes.retain(|index| {
                permissions.allows(AccessLevel::Read, GrantScope::Index, &index.name)
            });
        }
    }
}

impl IndexFeature {
    /// Checks that all nodes can read the definition in a request.
    fn check_version(&self, what: &v1::index_catalogue_request::What) -> Result<()> {
        use v1::index_catalogue_request::What;
        if let What::Create(spec)
        | What::Rebuild(v1::RebuildIndex {
            spec: Some(spec), ..
        }) = what
            && kvorum_protocol::convert::index_spec_from_proto(spec.clone())?.has_commit_ts()
        {
            let needed = kvorum_types::ClusterVersion::COMMIT_ORDER;
            return self
                .node
                .member
                .check_version(needed, "the field commit-ts");
        }
        Ok(())
    }

    /// Any replica of the version's first shard can serve queries, lookups and dumps. All other requests need its leader.
    async fn handle_version(
        &self,
        id: IndexVersionId,
        what: index_version_request::What,
        tenant: Option<v1::TenantScope>,
        deadline: Instant,
    ) -> Result<index_version_reply::What> {
        use index_version_reply::What as Reply;
        use index_version_request::What;
        let guard = if matches!(what, What::Query(_) | What::Lookup(_) | What::Dump(_)) {
            self.store.containing(&checkpoint_key(id))?;
            self.node.in_flight.begin_read()?
        } else {
            self.store.check_leads(&checkpoint_key(id))?;
            self.node.in_flight.begin_wait()?
        };
        let reader = VersionReader {
            store: &self.store,
            id,
            deadline,
            is_for_tenant: tenant.is_some(),
        };
        Ok(match what {
            What::Query(request) => {
                let aliases = tenant.unwrap_or_default().aliases;
                let mut page = reader.query(request, &aliases).await?;
                self.check_not_offline(id, Timestamp(page.read_ts))?;
                if reader.is_for_tenant {
                    crate::tenant::restrict(&mut page);
                }
                page.load = guard.load();
                page.slow_nodes = self.node.member.health.slow_nodes().to_vec();
                Reply::Page(page)
            }
            What::Lookup(lookup) => {
                let result = unique::lookup(&self.store, id, lookup, deadline).await?;
                let marker = offline_marker_key(id);
                let state = self.store.containing(&marker)?.group().state();
                let is_marked = |range: &KeyRange| range.contains(&marker);
                state
                    .constraints
                    .check_online(Timestamp(result.at_ts), is_marked)?;
                Reply::Lookup(result)
            }
            What::Dump(from) => Reply::Dump(reader.dump(from).await?),
            What::ReachTs(ts) => Reply::Reached(self.reach(&reader, Timestamp(ts)).await?),
            What::ReachLatest(_) => {
                Reply::Reached(self.reach(&reader, self.store.now().await?).await?)
            }
            What::Progress(_) => Reply::Progress(self.progress(id, deadline).await?),
            What::Resume(resume) => {
                // Without a halted row, only the existing rows of a unique index can have stopped the build.
                let is_for_duplicates = resume.halted_key.is_empty();
                self.projectors
                    .command(id, ProjectorCommand::Resume(resume), deadline)
                    .await?;
                let progress = self.progress(id, deadline).await?;
                if is_for_duplicates && progress.state == "halted" {
                    return Err(Error::invalid(format!(
                        "the index can't be resumed: {}",
                        progress.halted_reason
                    )));
                }
                Reply::Progress(progress)
            }
            What::Replay(_) => {
                self.projectors
                    .command(id, ProjectorCommand::Replay, deadline)
                    .await?;
                Reply::Progress(self.progress(id, deadline).await?)
            }
            What::DeadLettersFrom(from) => Reply::DeadLetters(
                reader
                    .dead_letters(&from, LETTERS_IN_PAGE, ReadAt::Latest)
                    .await?,
            ),
        })
    }

    async fn reach(&self, reader: &VersionReader<'_>, ts: Timestamp) -> Result<v1::IndexReached> {
        self.check_not_offline(reader.id, ts)?;
        let status = match self.projectors.reach(reader.id, ts, reader.deadline).await {
            Err(error) if reader.is_for_tenant => Err(crate::tenant::without_failure(error)),
            status => status,
        }?;
        Ok(v1::IndexReached {
            read_ts: status.checkpoint_ts.0,
            watermark: status.watermark.0,
            stored_watermark: status.stored_watermark.0,
        })
    }

    /// Fails if a restore has taken keys of the version offline at or before `at`, and is still unfinished. The projector
    /// receives none of their changes meanwhile.
    fn check_not_offline(&self, id: IndexVersionId, at: Timestamp) -> Result<()> {
        let marker = offline_marker_key(id);
        let state = self.store.containing(&marker)?.group().state();
        if state
            .constraints
            .is_offline(at, |range| range.contains(&marker))
        {
            return Err(Error::offline());
        }
        Ok(())
    }

    async fn progress(&self, id: IndexVersionId, deadline: Instant) -> Result<v1::IndexProgress> {
        let key = checkpoint_key(id);
        let version = id.1;
        let (_, Some(record)) = self.store.get(key, ReadAt::Latest, deadline).await? else {
            return Ok(v1::IndexProgress {
                version,
                ..Default::default()
            });
        };
        let checkpoint = IndexCheckpoint::decode(&record.value)?;
        let mut progress = wire::progress_to_proto(version, &checkpoint);
        // The projector's watermark may be newer than the checkpoint: while no row changes, the projector
        // advances its watermark without writing a checkpoint.
        if let Some(status) = self.projectors.status(id) {
            progress.watermark = progress.watermark.max(status.watermark.0);
            progress.failing = status.failing.unwrap_or_default();
        }
        progress.shards = self
            .store
            .shards(id)
            .await?
            .iter()
            .map(|(shard, _)| shard.id.0)
            .collect();
        let reader = VersionReader {
            is_for_tenant: false,
            store: &self.store,
            id,
            deadline,
        };
        progress.first_dead_letter = reader
            .first_dead_letter(&checkpoint, ReadAt::Latest)
            .await?;
        unique::add_progress(&self.store, id, &mut progress, deadline).await?;
        Ok(progress)
    }
}

/// Returns the action and the index's name for a request that changes the catalogue.
fn index_action(what: &index_catalogue_request::What) -> Option<(&'static str, String)> {
    use index_catalogue_request::What;
    let (action, name) = match what {
        What::Create(spec) => ("index.create", &spec.name),
        What::Rebuild(rebuild) => ("index.rebuild", &rebuild.name),
        What::Swap(version) => ("index.swap", &version.name),
        What::Cancel(version) => ("index.cancel", &version.name),
        What::Drop(version) => ("index.drop", &version.name),
        What::Built(version) | What::Cleared(version) | What::Restart(version) => {
            ("index.update", &version.name)
        }
        What::Find(_) | What::List(_) => return None,
    };
    Some((action, name.clone()))
}
