//! Registers indexes with a node.

use std::sync::Arc;

use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::permissions::{self, NameLookup};
use crate::{IndexCatalogue, IndexStore, Projectors, dump, query, run, serve_version};
use kvorum_core::access::{AccessLevel, GrantScope, Permissions};
use kvorum_node::access::RequestCheck;
use kvorum_node::{Feature, FeatureContext, unknown_request};
use kvorum_rpc::v1::session_reply::Reply;
use kvorum_rpc::v1::session_request::Request;
use kvorum_rpc::v1::{self, index_catalogue_request, index_version_reply, index_version_request};
use kvorum_types::codec::keyspace;
use kvorum_types::{Error, KeyRange, RequestId, Result};

pub struct IndexFeature {
    node: Arc<FeatureContext>,
    store: IndexStore,
    projectors: Arc<Projectors>,
    lookup: NameLookup,
}

#[tonic::async_trait]
impl Feature for IndexFeature {
    fn new(node: Arc<FeatureContext>) -> Self {
        Self {
            store: IndexStore::new(node.rows.clone()),
            projectors: Arc::new(Projectors::new(node.memory.connection_account())),
            lookup: NameLookup::new(node.client.clone()),
            node,
        }
    }

    fn methods() -> Vec<kvorum_gateway::GrpcMethod> {
        crate::service::methods()
    }

    fn name(&self) -> &'static str {
        kvorum_rpc::feature::INDEX
    }

    fn keyspace(&self) -> KeyRange {
        keyspace::index_range()
    }

    async fn run(&self, stopping: CancellationToken) {
        let (client, lag) = (Arc::downgrade(&self.node.client), self.node.member.lag().clone());
        run(client, self.store.clone(), self.projectors.clone(), lag, stopping).await;
    }

    async fn authorize(&self, check: RequestCheck<'_>, request: &mut Request) -> Result<()> {
        match request {
            Request::IndexCatalogue(request) => permissions::index_catalogue(check, request.what.as_ref()),
            Request::IndexVersion(request) => permissions::index_version(check, &self.lookup, request).await,
            _ => check.unrestricted(),
        }
    }

    fn administrative_action(&self, request: &Request) -> Option<(&'static str, String)> {
        Some(match request {
            Request::IndexCatalogue(request) => index_action(request.what.as_ref()?)?,
            Request::IndexVersion(request) => match request.what.as_ref()? {
                index_version_request::What::Resume(_) => ("index.resume", format!("id {}", request.id)),
                index_version_request::What::Replay(_) => ("index.replay", format!("id {}", request.id)),
                _ => return None,
            },
            _ => return None,
        })
    }

    async fn handle(&self, request: Request, _id: Option<RequestId>, deadline: Instant) -> Result<Reply> {
        match request {
            Request::IndexCatalogue(v1::IndexCatalogueRequest { what: Some(what), .. }) => {
                let system = self.node.rows.system()?;
                IndexCatalogue(self.node.rows.records(&system, deadline))
                    .serve(what)
                    .await
                    .map(Reply::IndexCatalogue)
            }
            Request::IndexVersion(v1::IndexVersionRequest { id, version, what: Some(what), .. }) => {
                let what = self.handle_version((id, version), what, deadline).await?;
                Ok(Reply::IndexVersion(v1::IndexVersionReply { what: Some(what) }))
            }
            Request::IndexCatalogue(_) => Err(Error::invalid(
                "the index catalogue request is empty: set one of create, rebuild, swap, cancel, \
                 drop, find, list",
            )),
            Request::IndexVersion(_) => Err(Error::invalid(
                "the index version request is empty: set one of query, reach_ts, progress, resume, \
                 dead_letters_from, replay, dump",
            )),
            _ => Err(unknown_request(self.name())),
        }
    }

    fn filter_reply(&self, permissions: &Permissions, reply: &mut Reply) {
        if let Reply::IndexCatalogue(reply) = reply {
            reply
                .indexes
                .retain(|index| permissions.allows(AccessLevel::Read, GrantScope::Index, &index.name));
        }
    }
}

impl IndexFeature {
    /// Any replica can serve queries and dumps. All other requests need the leader.
    async fn handle_version(
        &self,
        version: (u64, u32),
        what: index_version_request::What,
        deadline: Instant,
    ) -> Result<index_version_reply::What> {
        match what {
            index_version_request::What::Query(request) => {
                let guard = self.node.in_flight.begin_read()?;
                let mut page = query(&self.store, version, request, deadline).await?;
                page.load = guard.load();
                page.slow_nodes = self.node.member.health().slow_nodes().to_vec();
                Ok(index_version_reply::What::Page(page))
            }
            index_version_request::What::Dump(from) => {
                let _guard = self.node.in_flight.begin_read()?;
                dump(&self.store, version, from, deadline).await.map(index_version_reply::What::Dump)
            }
            what => {
                let _guard = self.node.in_flight.begin_wait()?;
                serve_version(&self.store, &self.projectors, version, what, deadline).await
            }
        }
    }
}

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
