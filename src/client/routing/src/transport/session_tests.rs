//! Tests of a session's queue and of its sent calls. The session's task doesn't run unless a test says so, and its node
//! returns each message unchanged.

use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use tonic::codegen::http::{HeaderMap, Response};

use super::*;

struct Echo {
    session: Arc<Session>,
    messages: ReplyReader,
}

impl Echo {
    async fn open() -> Self {
        let (client, node) = tokio::io::duplex(1024);
        tokio::spawn(kvorum_duplex::serve(node, async |request| {
            Response::new(request.into_body())
        }));
        let call =
            kvorum_duplex::begin(client, "/", &HeaderMap::new(), Duration::from_secs(60)).await;
        let (writer, mut messages) = call.expect("begun");
        messages.metadata().await.expect("accepted");
        let session = Session::new(writer);
        Self { session, messages }
    }

    fn start(&self, size_bytes: usize) -> PendingCall {
        self.session.start(request(size_bytes))
    }

    /// Returns the next message that the session has sent without its task.
    async fn received(&mut self) -> Vec<v1::SessionRequest> {
        let message = self
            .messages
            .message::<v1::SessionRequests>(usize::MAX, || {});
        message.await.expect("read").expect("open").requests
    }

    /// Like `received`, while the session's task sends.
    async fn sent_by_task(&mut self) -> Vec<v1::SessionRequest> {
        let session = Arc::clone(&self.session);
        tokio::select! {
            requests = self.received() => requests,
            error = session.send_all() => panic!("{error}"),
        }
    }

    fn answer(&self, calls: &[u64]) {
        let reply = |call: &u64| v1::SessionReply {
            call: *call,
            reply: Some(timestamp(*call)),
        };
        let replies = calls.iter().map(reply).collect();
        self.session.resolve(v1::SessionReplies { replies });
    }

    fn queued_and_waiting(&self) -> (usize, usize) {
        let state = self.session.state.lock();
        (state.queue.len(), state.waiting.len())
    }
}

fn request(size_bytes: usize) -> Request {
    Request::Empty(v1::EmptyRequest {
        payload: Bytes::from(vec![0; size_bytes]),
    })
}

fn timestamp(ts: u64) -> Reply {
    Reply::Timestamp(v1::TimestampReply { ts })
}

fn far() -> AttemptDeadline {
    (Instant::now() + Duration::from_secs(60)).into()
}

#[tokio::test]
async fn a_lone_caller_needs_no_task_and_others_share_a_message() {
    let mut echo = Echo::open().await;
    for call in 1..=3 {
        let _pending = echo.start(1);
        assert_eq!(echo.received().await[0].call, call);
        echo.answer(&[call]);
    }

    let _burst = [1, 1, 1].map(|size_bytes| echo.start(size_bytes));
    assert_eq!(echo.received().await.len(), 1);
    assert_eq!(echo.sent_by_task().await.len(), 2);
    echo.answer(&[4]);
    echo.answer(&[5, 6]);
    let _next = [1, 1].map(|size_bytes| echo.start(size_bytes));
    assert_eq!(echo.sent_by_task().await.len(), 2);
}

#[tokio::test]
async fn the_task_finishes_a_large_message_of_a_lone_caller() {
    let mut echo = Echo::open().await;
    let _pending = echo.start(100_000);
    assert_eq!(echo.sent_by_task().await[0].request, Some(request(100_000)));
}

#[tokio::test]
async fn queued_calls_are_sent_in_messages_of_limited_size() {
    let mut echo = Echo::open().await;
    let _small: Vec<_> = (0..201).map(|_| echo.start(1)).collect();
    for calls in [1, MESSAGE_CALLS, 200 - MESSAGE_CALLS] {
        assert_eq!(echo.sent_by_task().await.len(), calls);
    }
    let _large: Vec<_> = (0..6).map(|_| echo.start(100 * 1024)).collect();
    for _ in 0..2 {
        let requests = echo.sent_by_task().await;
        assert_eq!(
            requests.len(),
            3,
            "a message ends once it exceeds its size limit"
        );
    }
}

#[tokio::test]
async fn calls_stay_in_the_queue_while_the_socket_is_full() {
    let echo = Echo::open().await;
    let _blocking = echo.start(1 << 20);
    let limit = (Instant::now() + Duration::from_millis(20)).into();
    tokio::select! {
        late = echo.start(1).wait(limit) => assert!(matches!(late, Err(LinkError::NotSent(_))), "{late:?}"),
        error = echo.session.send_all() => panic!("{error}"),
    }
}

#[tokio::test]
async fn calls_cancelled_in_the_queue_are_never_sent() {
    let mut echo = Echo::open().await;
    let _lone = echo.start(0);
    echo.received().await;
    let late = echo.start(1).wait(Instant::now().into()).await;
    assert!(matches!(late, Err(LinkError::NotSent(_))), "{late:?}");
    let [dropped, _kept] = [2, 3].map(|size_bytes| echo.start(size_bytes));
    drop(dropped);
    let sent = echo
        .sent_by_task()
        .await
        .into_iter()
        .map(|sent| sent.request);
    assert_eq!(Vec::from_iter(sent), [Some(request(3))]);
    assert_eq!(echo.queued_and_waiting(), (0, 2));
}

#[tokio::test]
async fn calls_cancelled_after_sending_leave_nothing_behind() {
    let echo = Echo::open().await;
    let dropped = echo.start(1);
    assert_eq!(echo.queued_and_waiting(), (0, 1));
    drop(dropped);
    assert_eq!(echo.queued_and_waiting(), (0, 0));
    // A late reply is ignored.
    echo.answer(&[1]);
}

#[tokio::test]
async fn sent_calls_have_an_unknown_outcome_at_their_deadline() {
    let echo = Echo::open().await;
    let result = echo.start(1).wait(Instant::now().into()).await;
    assert!(matches!(result, Err(LinkError::Unknown(_))), "{result:?}");
    assert_eq!(echo.queued_and_waiting(), (0, 0));
}

#[tokio::test]
async fn when_the_connection_breaks_only_sent_calls_have_an_unknown_outcome() {
    let echo = Echo::open().await;
    let [sent, queued] = [1, 1].map(|size_bytes| echo.start(size_bytes));
    echo.session.fail_all("it broke");
    assert_eq!(echo.queued_and_waiting(), (0, 0));
    assert!(matches!(sent.wait(far()).await, Err(LinkError::Unknown(_))));
    for unsent in [queued, echo.start(1)] {
        assert!(matches!(
            unsent.wait(far()).await,
            Err(LinkError::NotSent(_))
        ));
    }
}

#[tokio::test]
async fn replies_may_arrive_in_any_order() {
    let echo = Echo::open().await;
    let calls = [1, 1, 1].map(|size_bytes| echo.start(size_bytes));
    echo.answer(&[3, 1, 2]);
    for (call, number) in calls.into_iter().zip(1..) {
        assert_eq!(call.wait(far()).now_or_never(), Some(Ok(timestamp(number))));
    }
}

#[tokio::test]
async fn an_unknown_type_of_reply_means_an_unknown_outcome() {
    let echo = Echo::open().await;
    let call = echo.start(1);
    let replies = vec![v1::SessionReply {
        call: 1,
        reply: None,
    }];
    echo.session.resolve(v1::SessionReplies { replies });
    assert!(matches!(call.wait(far()).await, Err(LinkError::Unknown(_))));
}

#[tokio::test]
async fn a_request_above_the_limit_fails_alone() {
    let echo = Echo::open().await;
    let reply = echo.start(MAX_REQUEST_BYTES).wait(far()).await;
    assert!(matches!(reply, Ok(Reply::Error(error)) if error.message.contains("the limit is")));
    assert_eq!(echo.queued_and_waiting(), (0, 0));
}
