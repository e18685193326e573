//! Registers sagas with a node, and routes its requests: those for the catalogue of definitions, those for single
//! sagas, and the parts of users' transactions that concern sagas.

use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::catalogue::SagaCatalogue;
use crate::engines::SagaEngines;
use crate::permissions::SagaAuthorizer;
use crate::requests::serve;
use crate::transactions::add_to_commit;
use kvorum_access::{AccessLevel, GrantScope};
use kvorum_permissions::RequestAuthorizer;
use kvorum_protocol::v1::saga_reply::What;
use kvorum_protocol::v1::session_reply::Reply;
use kvorum_protocol::v1::session_request::Request;
use kvorum_protocol::v1::{self, saga_catalogue_request, saga_request};
use kvorum_requests::{CommitBuilder, Feature, FeatureContext, unknown_request};
use kvorum_two_phase_commit::TxnCommit;
use kvorum_types::bugs::Bug;
use kvorum_types::codec::{self, keyspace};
use kvorum_types::{Error, KeyRange, RequestId, Result, limits};

pub struct SagaFeature {
    node: Arc<FeatureContext>,
    engines: SagaEngines,
}

impl Feature for SagaFeature {
    fn new(node: Arc<FeatureContext>) -> Self {
        Self {
            engines: SagaEngines::new(node.clone()),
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
        kvorum_protocol::feature::SAGA
    }

    fn keyspace(&self) -> KeyRange {
        keyspace::partitioned_range()
    }

    fn run(&self, stopping: CancellationToken) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.engines.run(&stopping).await;
        })
    }

    fn authorize<'a>(
        &'a self,
        check: RequestAuthorizer<'a>,
        request: &'a mut Request,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let sagas = SagaAuthorizer {
                check,
                client: &self.node.client,
            };
            match request {
                Request::SagaCatalogue(request) => sagas.saga_catalogue(request.what.as_ref()),
                Request::Saga(request) => sagas.saga(request).await,
                _ => check.unrestricted(),
            }
        })
    }

    fn administrative_action(&self, request: &Request) -> Option<(&'static str, String)> {
        Some(match request {
            Request::SagaCatalogue(request) => match request.what.as_ref()? {
                saga_catalogue_request::What::Define(json) => ("saga.define", defined_name(json)),
                saga_catalogue_request::What::SetQueue(queue) => {
                    ("saga.set_queue", queue.name.clone())
                }
                _ => return None,
            },
            Request::Saga(request) => saga_action(request.what.as_ref()?)?,
            _ => return None,
        })
    }

    /// Reserves permits for the rate limit of a queue, on behalf of another shard.
    fn call(&self, key: Bytes, body: Bytes, _deadline: Instant) -> BoxFuture<'_, Result<Bytes>> {
        Box::pin(async move {
            let rate = codec::decode_message(&body, "a rate limit")
                .map_err(|_| unknown_request(self.name()))?;
            let wait = self
                .engines
                .host
                .engine_for(&key)?
                .driver
                .buckets
                .reserve(&rate)?;
            Ok(codec::encode_message(&wait).into())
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
                Request::SagaCatalogue(v1::SagaCatalogueRequest {
                    what: Some(what), ..
                }) => {
                    let system = self.node.rows.system()?;
                    SagaCatalogue(self.node.rows.records(&system, deadline))
                        .serve(what)
                        .await
                        .map(Reply::SagaCatalogue)
                }
                Request::SagaCatalogue(_) => Err(Error::invalid(
                    "the saga catalogue request is empty: set one of define, find, set_queue, queues",
                )),
                Request::Saga(request) => {
                    let v1::SagaRequest { place, what, .. } = *request;
                    if place.first() != Some(&keyspace::PARTITIONED)
                        || place.len() > limits::MAX_KEY_BYTES
                    {
                        return Err(Error::invalid(
                            "invalid place in the saga request: set it to the prefix of the rows of the saga",
                        ));
                    }
                    let empty = "the saga request is empty: set one of its operations, such as start, get or wait";
                    let what = what.ok_or_else(|| Error::invalid(empty))?;
                    // Not counted as reads: some of these requests wait for a long time, but use few resources meanwhile.
                    let _guard = self.node.in_flight.begin_wait()?;
                    Ok(Reply::Saga(Box::new(
                        serve(&self.engines, place, what, deadline).await?,
                    )))
                }
                _ => Err(unknown_request(self.name())),
            }
        })
    }

    fn filter_reply(&self, check: RequestAuthorizer<'_>, reply: &mut Reply) {
        let permissions = &check.user.permissions;
        let may_read = |scope, name: &str| permissions.allows(AccessLevel::Read, scope, name);
        match reply {
            Reply::SagaCatalogue(reply) => {
                reply
                    .definitions
                    .retain(|definition| may_read(GrantScope::Saga, &definition.name));
                reply
                    .queues
                    .retain(|queue| may_read(GrantScope::Queue, &queue.name));
            }
            Reply::Saga(reply) => match &mut reply.what {
                Some(What::Page(page)) => page
                    .sagas
                    .retain(|saga| may_read(GrantScope::Saga, &saga.name)),
                Some(What::Schedules(page)) => page.schedules.retain(|schedule| {
                    schedule
                        .start
                        .as_ref()
                        .is_some_and(|start| may_read(GrantScope::Saga, &start.name))
                }),
                _ => {}
            },
            _ => {}
        }
    }

    fn authorize_commit<'a>(
        &'a self,
        check: RequestAuthorizer<'a>,
        commit: &'a v1::CommitRequest,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            SagaAuthorizer {
                check,
                client: &self.node.client,
            }
            .commit(commit)
            .await
        })
    }

    fn add_to_commit<'a>(
        &'a self,
        builder: &'a mut CommitBuilder,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            add_to_commit(
                &self.node.client_until(deadline).await?,
                &self.engines,
                builder,
            )
            .await
        })
    }

    fn before_restore(
        &self,
        commit: TxnCommit,
        _deadline: Instant,
    ) -> BoxFuture<'_, Result<TxnCommit>> {
        Box::pin(async move {
            self.engines.host.before_restore(&commit.part.writes)?;
            Ok(commit)
        })
    }
}

fn defined_name(json: &str) -> String {
    let definition = kvorum_saga_core::Definition::from_json(json);
    definition
        .map(|definition| format!("{} version {}", definition.name(), definition.version()))
        .unwrap_or_default()
}

/// Returns the action and its subject for an administrative request, and `None` for other requests.
fn saga_action(what: &saga_request::What) -> Option<(&'static str, String)> {
    use saga_request::What;
    Some(match what {
        What::Control(control) if control.action != "cancel" => {
            ("saga.control", format!("{} {}", control.action, control.id))
        }
        What::PutSchedule(schedule) => ("saga.put_schedule", schedule.name.clone()),
        What::DropSchedule(name) => ("saga.drop_schedule", name.clone()),
        What::TriggerSchedule(trigger) => ("saga.trigger_schedule", trigger.name.clone()),
        _ => return None,
    })
}
