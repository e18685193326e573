//! The public service.

use crate::nodes::key_range;
use kvorum_client::ScanOptions;
use kvorum_gateway::{CallRoute, GrpcMethod, GrpcService};
use kvorum_protocol::v1;
use kvorum_types::KeyRange;

const DEFAULT_HOT_KEYS: u32 = 10;

pub fn methods() -> Vec<GrpcMethod> {
    GrpcService::new("kvorum.v1.Activity", CallRoute::DATA, ())
        .unary(
            "ListLocks",
            |call, request: v1::ListLocksRequest| async move {
                let client = call.client_for(request.header).await?;
                client.connection().list_locks(or_all(request.range)).await
            },
        )
        .unary(
            "CancelTransaction",
            |call, request: v1::CancelTransactionRequest| async move {
                let client = call.client_for(request.header).await?;
                client.connection().cancel_transaction(request.id).await
            },
        )
        .unary(
            "GetHotKeys",
            |call, request: v1::GetHotKeysRequest| async move {
                let limit = match request.limit {
                    0 => DEFAULT_HOT_KEYS,
                    limit => limit,
                };
                let client = call.client_for(request.header).await?;
                client
                    .connection()
                    .hot_keys(or_all(request.range), limit)
                    .await
            },
        )
        .unary(
            "EstimateSize",
            |call, request: v1::RangeRequest| async move {
                let client = call.client_for(request.header).await?;
                client
                    .connection()
                    .estimate_size(or_all(request.range))
                    .await
            },
        )
        .unary("CountKeys", |call, request: v1::RangeRequest| async move {
            let KeyRange { start, end } = or_all(request.range);
            let mut options = ScanOptions::all();
            options.start = start;
            options.end = end;
            let keys = call
                .client_for(request.header)
                .await?
                .count(options)
                .await?;
            Ok(v1::CountKeysReply { keys })
        })
        .finish()
}

fn or_all(range: Option<v1::KeyRange>) -> KeyRange {
    range.map_or_else(KeyRange::all, key_range)
}
