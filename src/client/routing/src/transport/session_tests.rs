//! Tests of a session's queue and of its sent calls. Most of the tests use no network, and take the role of
//! the gRPC stream.

use bytes::Bytes;
use futures::{StreamExt, poll};

use super::*;

type Outgoing = std::pin::Pin<Box<dyn Stream<Item = v1::SessionRequests> + Send>>;

fn session() -> (Arc<GrpcSession>, Outgoing) {
    let (queue, queued) = mpsc::channel(QUEUE_CALLS);
    let calls = Arc::new(SentCalls::new());
    let outgoing = Box::pin(messages(queued, Arc::clone(&calls)));
    (
        Arc::new(GrpcSession {
            queue,
            calls,
            renew_at: None,
            is_relayed: false,
        }),
        outgoing,
    )
}

fn request(bytes: usize) -> Request {
    Request::Empty(v1::EmptyRequest {
        payload: Bytes::from(vec![0; bytes]),
    })
}

fn far() -> Instant {
    Instant::now() + Duration::from_secs(60)
}

/// Starts a call. The call is exempt from tokio's cooperative budget, which the many polls in these tests
/// would exhaust.
fn begin(
    session: &GrpcSession,
    bytes: usize,
) -> std::pin::Pin<Box<impl Future<Output = Result<Reply, LinkError>>>> {
    Box::pin(tokio::task::unconstrained(
        session.call(Box::new(request(bytes)), far().into()),
    ))
}

fn sent_calls(session: &GrpcSession) -> usize {
    session
        .calls
        .replies_by_call
        .lock()
        .as_ref()
        .map_or(0, HashMap::len)
}

fn break_stream(session: &GrpcSession) {
    drop(ReplyReader {
        core: Weak::new(),
        calls: Arc::clone(&session.calls),
        reason: "it broke".into(),
    });
}

#[tokio::test]
async fn queued_calls_are_sent_in_messages_of_limited_size() {
    let (session, mut outgoing) = session();
    let mut small: Vec<_> = (0..200).map(|_| begin(&session, 1)).collect();
    for call in &mut small {
        assert!(poll!(call).is_pending());
    }
    let sizes = [outgoing.next().await, outgoing.next().await]
        .map(|message| message.expect("open").requests.len());
    assert_eq!(sizes, [MESSAGE_CALLS, 200 - MESSAGE_CALLS]);
    let mut large: Vec<_> = (0..6).map(|_| begin(&session, 100 * 1024)).collect();
    for call in &mut large {
        assert!(poll!(call).is_pending());
    }

    let sizes = [outgoing.next().await, outgoing.next().await]
        .map(|message| message.expect("open").requests.len());
    assert_eq!(
        sizes,
        [3, 3],
        "a message ends once it exceeds its size limit"
    );
}

#[tokio::test]
async fn callers_wait_while_the_queue_is_full() {
    let (session, mut outgoing) = session();
    let mut calls: Vec<_> = (0..=QUEUE_CALLS).map(|_| begin(&session, 1)).collect();
    for call in &mut calls {
        assert!(poll!(call).is_pending());
    }
    assert_eq!(session.queue.capacity(), 0);
    let late = session
        .call(Box::new(request(1)), Instant::now().into())
        .await
        .expect_err("no room");
    assert!(matches!(late, LinkError::NotSent(_)), "{late}");
    let mut sent = 0;
    while sent < QUEUE_CALLS {
        sent += outgoing.next().await.expect("open").requests.len();
    }
    for call in &mut calls {
        assert!(poll!(call).is_pending());
    }

    let last = outgoing.next().await.expect("open").requests.len();
    assert_eq!(
        sent + last,
        QUEUE_CALLS + 1,
        "the last call got a place in the queue"
    );
}

#[tokio::test]
async fn calls_cancelled_in_the_queue_are_never_sent() {
    let (session, mut outgoing) = session();
    let late = session
        .call(Box::new(request(1)), Instant::now().into())
        .await
        .expect_err("still in the queue");
    assert!(matches!(late, LinkError::NotSent(_)), "{late}");
    let mut dropped = begin(&session, 2);
    assert!(poll!(&mut dropped).is_pending());
    drop(dropped);
    let mut kept = begin(&session, 3);
    assert!(poll!(&mut kept).is_pending());
    let message = outgoing.next().await.expect("open");
    assert_eq!(
        message
            .requests
            .iter()
            .map(|sent| sent.request.clone())
            .collect::<Vec<_>>(),
        [Some(request(3))]
    );
    assert_eq!(sent_calls(&session), 1);
}

#[tokio::test]
async fn calls_cancelled_after_sending_leave_nothing_behind() {
    let (session, mut outgoing) = session();
    let mut dropped = begin(&session, 1);
    assert!(poll!(&mut dropped).is_pending());
    let call = outgoing.next().await.expect("open").requests[0].call;
    assert_eq!(sent_calls(&session), 1);
    drop(dropped);
    assert_eq!(sent_calls(&session), 0);
    // A late reply is ignored.
    session
        .calls
        .resolve(call, Some(Reply::Empty(v1::EmptyReply {})));
}

#[tokio::test]
async fn sent_calls_have_an_unknown_outcome_at_their_deadline() {
    let (session, mut outgoing) = session();
    let call = session.call(
        Box::new(request(1)),
        (Instant::now() + Duration::from_millis(50)).into(),
    );
    let (result, _message) = tokio::join!(call, outgoing.next());
    assert!(matches!(result, Err(LinkError::Unknown(_))), "{result:?}");
    assert_eq!(sent_calls(&session), 0);
}

#[tokio::test]
async fn when_the_stream_breaks_only_sent_calls_have_an_unknown_outcome() {
    let (session, mut outgoing) = session();
    let mut sent = begin(&session, 1);
    assert!(poll!(&mut sent).is_pending());
    outgoing.next().await.expect("open");
    let mut queued = begin(&session, 1);
    assert!(poll!(&mut queued).is_pending());
    break_stream(&session);

    // The second call was still in the queue when the stream broke, so it must not be sent now.
    assert!(poll!(outgoing.next()).is_pending());
    assert!(matches!(sent.await, Err(LinkError::Unknown(_))));
    assert!(matches!(queued.await, Err(LinkError::NotSent(_))));
    drop(outgoing);
    assert!(matches!(
        session.call(Box::new(request(1)), far().into()).await,
        Err(LinkError::NotSent(_))
    ));
}

#[tokio::test]
async fn replies_may_arrive_in_any_order() {
    let (session, mut outgoing) = session();
    let mut calls: Vec<_> = (0..3).map(|_| begin(&session, 1)).collect();
    for call in &mut calls {
        assert!(poll!(call).is_pending());
    }
    let sent = outgoing.next().await.expect("open").requests;
    for request in sent.iter().rev() {
        let ts = v1::TimestampReply { ts: request.call };
        session
            .calls
            .resolve(request.call, Some(Reply::Timestamp(ts)));
    }

    for (call, request) in calls.into_iter().zip(sent) {
        assert_eq!(
            call.await,
            Ok(Reply::Timestamp(v1::TimestampReply { ts: request.call }))
        );
    }
}

#[tokio::test]
async fn an_unknown_type_of_reply_means_an_unknown_outcome() {
    let (session, mut outgoing) = session();
    let mut call = begin(&session, 1);
    assert!(poll!(&mut call).is_pending());
    let sent = outgoing.next().await.expect("open").requests[0].call;
    session.calls.resolve(sent, None);
    assert!(matches!(call.await, Err(LinkError::Unknown(_))));
}

#[tokio::test]
async fn unreachable_nodes_are_not_dialled_for_every_call() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0")
        .await
        .expect("a free port");
    let addr = listener.local_addr().expect("bound").to_string();
    drop(listener);
    let to = NodeAddress {
        cluster_id: "1".into(),
        node: kvorum_types::NodeId(1),
        addr: addr.into(),
    };
    let core = Arc::new(SessionCore {
        to,
        routes: Arc::default(),
        state: Mutex::default(),
    });
    let link = SessionLink {
        core: Arc::clone(&core),
    };
    let first = link.call(request(1), far().into()).await.expect_err("gone");
    assert!(
        matches!(&first, LinkError::NotSent(reason) if reason.contains("refused")),
        "{first}"
    );
    core.state.lock().phase = SessionPhase::Backoff {
        until: far(),
        reason: Error::unavailable("remembered"),
    };
    let second = link.call(request(1), far().into()).await.expect_err("gone");
    assert_eq!(second, LinkError::NotSent("remembered".into()));
    assert!(core.state.lock().failures >= 1);
}
