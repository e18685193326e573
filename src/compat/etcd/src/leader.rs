//! The metadata `hasleader`, with which a client asks a node that is cut off to fail instead of waiting.
//!
//! New calls are refused, and streams end. Other calls that have begun continue, because "no leader" tells the client
//! that nothing was written.

use std::sync::Arc;

use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt, TryFutureExt};
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use crate::errors;
use crate::node::EtcdNode;
use crate::tuning::{LEADER_CHECK_INTERVAL, LEADER_TIMEOUT};
use kvorum_gateway::{AdmittedCall, CallHead, GrpcMethod, GrpcReplies, MethodHandler};
use kvorum_platform::{AlignedTimer, task};

type CallHandler<R> = Box<
    dyn Fn(Arc<AdmittedCall>, R) -> BoxFuture<'static, Result<GrpcReplies, Status>> + Send + Sync,
>;

pub fn is_required(head: &CallHead) -> bool {
    // The second name is that of the JSON gateway.
    head.header("hasleader")
        .or_else(|| head.header("grpc-metadata-hasleader"))
        == Some("true")
}

/// Tracks whether the node has lost the leader of the system shard.
pub struct LeaderMonitor {
    node: Arc<dyn EtcdNode>,
    is_lost: watch::Sender<bool>,
}

impl LeaderMonitor {
    pub fn start(node: Arc<dyn EtcdNode>, stopping: CancellationToken) -> Arc<Self> {
        let monitor = Arc::new(Self {
            node,
            is_lost: watch::Sender::new(false),
        });
        task::spawn(stopping.run_until_cancelled_owned(monitor.clone().run()));
        monitor
    }

    async fn run(self: Arc<Self>) {
        let mut timer = AlignedTimer::new(LEADER_CHECK_INTERVAL);
        let mut missing_since = None::<Instant>;
        loop {
            timer.tick().await;
            if self.node.has_leader() {
                missing_since = None;
                self.set_lost(false);
            } else {
                let since = missing_since.get_or_insert_with(Instant::now);
                self.set_lost(since.elapsed() >= LEADER_TIMEOUT);
            }
        }
    }

    fn set_lost(&self, is_lost: bool) {
        self.is_lost
            .send_if_modified(|was_lost| std::mem::replace(was_lost, is_lost) != is_lost);
    }

    /// Checks a new call. This must precede its admission, which waits for the cluster to check permissions.
    pub fn check(&self, head: &CallHead) -> Result<(), Status> {
        if !*self.is_lost.borrow() || !is_required(head) {
            return Ok(());
        }
        if !self.node.has_leader() {
            return Err(lost());
        }
        // The leader has returned since the last tick.
        self.set_lost(false);
        Ok(())
    }

    /// Makes the streams of a method end when the leader is lost, if their callers require one.
    pub fn guard(self: &Arc<Self>, mut method: GrpcMethod) -> GrpcMethod {
        method.handler = match method.handler {
            MethodHandler::Single(handler) => {
                MethodHandler::Single(self.clone().guard_handler(handler))
            }
            MethodHandler::Streaming(handler) => {
                MethodHandler::Streaming(self.clone().guard_handler(handler))
            }
        };
        method
    }

    fn guard_handler<R: 'static>(self: Arc<Self>, handler: CallHandler<R>) -> CallHandler<R> {
        Box::new(move |call, request| {
            if !is_required(&call.head) {
                return handler(call, request);
            }
            let is_lost = self.is_lost.subscribe();
            handler(call, request)
                .map_ok(move |replies| until_lost(replies, is_lost))
                .boxed()
        })
    }
}

fn until_lost(replies: GrpcReplies, mut is_lost: watch::Receiver<bool>) -> GrpcReplies {
    let GrpcReplies::Stream(replies) = replies else {
        return replies;
    };

    let ended = async move {
        match is_lost.wait_for(|is_lost| *is_lost).await {
            Ok(_) => lost(),
            Err(_) => errors::stopped(),
        }
    };
    let mut replies = replies.take_until(ended.boxed());
    GrpcReplies::Stream(Box::pin(async_stream::stream! {
        while let Some(reply) = replies.next().await {
            yield reply;
        }
        if let Some(status) = replies.take_result() {
            yield Err(status);
        }
    }))
}

fn lost() -> Status {
    errors::with_details(
        errors::no_leader(),
        "this node reaches no working leader of the system shard: use another node, and run `kvorum status`",
    )
}
