//! The public index service, for callers in any language. Requests are handled by the node's internal client,
//! which sends them to the right nodes.

use bytes::Bytes;
use futures::Stream;
use prost::Message;

use kvorum_gateway::{
    CallRoute, GrpcMethod, GrpcService, ServiceCall, count_fitting, refuse_request_id, required,
};
use kvorum_index_core::Freshness;
use kvorum_protocol::v1;
use kvorum_types::{Error, Result, Timestamp, limits};

const CHECK_BEFORE_RETRY: &str = "call `GetIndex` before you repeat the request";

pub fn methods() -> Vec<GrpcMethod> {
    GrpcService::new("kvorum.v1.Index", CallRoute::DATA, ())
        .unary(
            "CreateIndex",
            |call, request: v1::CreateIndexRequest| async move {
                let client = call.client_for(request.header).await?;
                client
                    .connection()
                    .create_index(required(request.spec, "spec")?)
                    .await
            },
        )
        .unary(
            "ListIndexes",
            |call, request: v1::ListIndexesRequest| async move {
                Ok(v1::ListIndexesReply {
                    indexes: call
                        .client_for(request.header)
                        .await?
                        .connection()
                        .indexes()
                        .await?,
                })
            },
        )
        .unary(
            "GetIndex",
            |call, request: v1::GetIndexRequest| async move {
                let found = call
                    .client_for(request.header)
                    .await?
                    .connection()
                    .index(&request.name)
                    .await?;
                found.ok_or_else(|| no_index(&request.name))
            },
        )
        .unary(
            "DropIndex",
            |call, request: v1::DropIndexRequest| async move {
                refuse_request_id(request.header.as_ref(), CHECK_BEFORE_RETRY)?;
                let existed = call
                    .client_for(request.header)
                    .await?
                    .connection()
                    .drop_index(&request.name)
                    .await?;
                Ok(v1::DropIndexReply { existed })
            },
        )
        .unary(
            "RebuildIndex",
            |call, request: v1::RebuildIndexRequest| async move {
                refuse_request_id(request.header.as_ref(), CHECK_BEFORE_RETRY)?;
                let v1::RebuildIndex {
                    name, spec, hold, ..
                } = required(request.rebuild, "rebuild")?;
                call.client_for(request.header)
                    .await?
                    .connection()
                    .rebuild_index(&name, spec, hold)
                    .await
            },
        )
        .unary(
            "SwapIndex",
            |call, request: v1::SwapIndexRequest| async move {
                refuse_request_id(request.header.as_ref(), CHECK_BEFORE_RETRY)?;
                call.client_for(request.header)
                    .await?
                    .connection()
                    .swap_index(&request.name)
                    .await
            },
        )
        .unary(
            "CancelIndexBuild",
            |call, request: v1::CancelIndexBuildRequest| async move {
                refuse_request_id(request.header.as_ref(), CHECK_BEFORE_RETRY)?;
                call.client_for(request.header)
                    .await?
                    .connection()
                    .cancel_index_build(&request.name)
                    .await
            },
        )
        .unary(
            "ResumeIndex",
            |call, request: v1::ResumeIndexRequest| async move {
                refuse_request_id(request.header.as_ref(), CHECK_BEFORE_RETRY)?;
                let client = call.client_for(request.header).await?;
                client
                    .connection()
                    .resume_index(&request.name, request.skip_row)
                    .await
            },
        )
        .stream("ListDeadLetters", dead_letters)
        .unary(
            "ReplayDeadLetters",
            |call, request: v1::ReplayDeadLettersRequest| async move {
                call.client_for(request.header)
                    .await?
                    .connection()
                    .replay_dead_letters(&request.name)
                    .await
            },
        )
        .unary("Query", query)
        .unary("Lookup", |call, request: v1::LookupRequest| async move {
            let client = call.client_for(request.header).await?;
            client
                .connection()
                .lookup(&request.name, required(request.lookup, "lookup")?)
                .await
        })
        .finish()
}

async fn dead_letters(
    call: ServiceCall,
    request: v1::ListDeadLettersRequest,
) -> Result<impl Stream<Item = Result<v1::DeadLetter>>> {
    let client = call.client_for(request.header).await?;
    Ok(async_stream::try_stream! {
        let mut next_from = Some(Bytes::new());
        while let Some(from) = next_from {
            let (page, next) = client.connection().dead_letters(&request.name, from).await?;
            for entry in page {
                yield entry;
            }
            next_from = next;
        }
    })
}

async fn query(call: ServiceCall, request: v1::QueryRequest) -> Result<v1::IndexPage> {
    let client = call.client_for(request.header).await?;
    let mut query = request.query.ok_or_else(|| {
        Error::invalid("the request has no query: set `query`, or an empty one to get all entries")
    })?;
    let at_least = Timestamp(request.at_least_ts);
    // Calls have no session, so the caller's own writes are among those of all clients.
    let waits_for_all = !request.allow_stale && at_least == Timestamp::ZERO;
    let freshness = if waits_for_all {
        Freshness::Latest
    } else {
        Freshness::Stale
    };
    loop {
        let page = client
            .connection()
            .query_index(&request.name, query.clone(), freshness, at_least)
            .await?;
        let sizes = page.items.iter().map(Message::encoded_len);
        let fits = count_fitting(sizes, limits::PORTABLE_REPLY_BYTES as u64);
        if fits == page.items.len() {
            // Clear the hints with which the internal client chooses among replicas.
            return Ok(v1::IndexPage {
                load: 0,
                slow_nodes: Vec::new(),
                ..page
            });
        }
        // The results are too large for one message. Query again with a lower limit. The page token then
        // covers the remaining results.
        query.limit = fits as u32;
    }
}

fn no_index(name: &str) -> Error {
    Error::invalid(format!(
        "there is no index {name:?}; ListIndexes returns all of them"
    ))
}
