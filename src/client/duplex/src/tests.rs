//! Calls between both sides of a connection in memory.

use std::time::Duration;

use futures::StreamExt;
use http_body::Frame;
use http_body_util::{BodyStream, StreamBody};
use tokio::io::{AsyncWriteExt, duplex};
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tonic::body::Body;
use tonic::codegen::http::{HeaderMap, Request, Response};
use tonic::{Code, Status};

use crate::{FrameWriter, PREFACE, ReplyReader, begin, serve};

const SILENCE_LIMIT: Duration = Duration::from_secs(3);
const MAX_BYTES: usize = 1 << 20;

/// Returns the metadata and the data of the request, and ends with an error after `parts` parts of its data.
fn echo(request: Request<Body>, parts: usize) -> Response<Body> {
    let (head, body) = request.into_parts();
    let end = Status::aborted(head.uri.path().to_owned()).into_http::<()>();
    let end = Frame::trailers(end.headers().clone());
    let frames = BodyStream::new(body)
        .take(parts)
        .chain(futures::stream::iter([Ok(end)]));
    let mut response = Response::new(Body::new(StreamBody::new(frames)));
    *response.headers_mut() = head.headers;
    response
}

async fn call(
    pipe_bytes: usize,
    handle: impl FnOnce(Request<Body>) -> Response<Body> + Send + 'static,
) -> (FrameWriter, ReplyReader, JoinHandle<Result<(), Status>>) {
    let (client, server) = duplex(pipe_bytes);
    let served = tokio::spawn(serve(server, async |request| handle(request)));
    let mut metadata = HeaderMap::new();
    metadata.insert("name", "a:b".parse().expect("a value"));
    let (writer, reader) = begin(client, "/a/b", &metadata, SILENCE_LIMIT)
        .await
        .expect("begun");
    (writer, reader, served)
}

async fn next(reader: &mut ReplyReader) -> Result<Option<Vec<u8>>, Status> {
    reader.message(MAX_BYTES, || {}).await
}

#[tokio::test]
async fn messages_and_metadata_arrive_however_the_bytes_are_divided() {
    for pipe_bytes in [24, 25, 26, 27, 28, 29, 1000, 1 << 20] {
        let (mut writer, mut reader, _) =
            call(pipe_bytes, |request| echo(request, usize::MAX)).await;
        let sent = [0, 1, 17, 0, 100_000, 3].map(|size_bytes| vec![7_u8; size_bytes]);
        let send = writer.send_messages(futures::stream::iter(sent.clone()));
        let receive = async {
            assert_eq!(reader.metadata().await.expect("accepted")["name"], "a:b");
            for message in sent {
                assert_eq!(next(&mut reader).await.expect("read"), Some(message));
            }
        };
        tokio::join!(send, receive).0.expect("sent");
    }
}

#[tokio::test]
async fn a_call_ends_with_its_status() {
    let (mut writer, mut reader, served) = call(1000, |request| echo(request, 1)).await;
    writer.push_message(&vec![1_u8]);
    writer.flush().await.expect("sent");
    reader.metadata().await.expect("accepted");
    assert_eq!(next(&mut reader).await.expect("read"), Some(vec![1]));
    let status = next(&mut reader).await.expect_err("the end");
    assert_eq!((status.code(), status.message()), (Code::Aborted, "/a/b"));
    drop((writer, reader));
    served.await.expect("joined").expect("complete");

    let (_writer, mut reader, _) =
        call(1000, |_| Status::permission_denied("no").into_http()).await;
    let status = reader.metadata().await.expect_err("refused");
    assert_eq!(status.code(), Code::PermissionDenied);
}

#[tokio::test]
async fn closing_the_connection_cancels_the_call() {
    let (writer, mut reader, served) = call(1000, |request| echo(request, usize::MAX)).await;
    reader.metadata().await.expect("accepted");
    drop((writer, reader));
    served.await.expect("joined").expect_err("cancelled");
}

#[tokio::test(start_paused = true)]
async fn heartbeats_keep_an_idle_call_open_and_silence_ends_it() {
    let (mut writer, mut reader, served) = call(1000, |request| echo(request, usize::MAX)).await;
    reader.metadata().await.expect("accepted");
    tokio::select! {
        _ = writer.send_messages(futures::stream::pending::<()>()) => panic!("the sending has ended"),
        read = next(&mut reader) => panic!("{read:?}"),
        () = tokio::time::sleep(Duration::from_millis(600_700)) => {}
    }
    let began = Instant::now();
    served
        .await
        .expect("joined")
        .expect_err("the client is silent");
    // The last heartbeat was 0.7 s ago. After the silence, the client has another second to close the connection.
    assert_eq!(began.elapsed().as_secs(), 20);

    let (client, mut server) = duplex(1000);
    server.write_all(PREFACE).await.expect("written");
    let call = begin(client, "/a/b", &HeaderMap::new(), SILENCE_LIMIT).await;
    let began = Instant::now();
    let status = call
        .expect("begun")
        .1
        .metadata()
        .await
        .expect_err("the node is silent");
    assert!(status.message().contains("nothing for 3s"), "{status}");
    assert_eq!(began.elapsed().as_secs(), 3);
}

#[tokio::test(start_paused = true)]
async fn a_client_soon_notices_that_its_data_no_longer_arrives() {
    let (_writer, mut reader, _served) = call(1000, |request| echo(request, usize::MAX)).await;
    reader.metadata().await.expect("accepted");
    let began = Instant::now();
    next(&mut reader).await.expect_err("no heartbeats");
    assert!(began.elapsed() <= SILENCE_LIMIT + Duration::from_secs(1));
}

#[tokio::test(start_paused = true)]
async fn a_call_survives_a_pause_of_its_client_and_a_handler_that_does_not_read() {
    let never_reads = |request: Request<Body>| {
        let frames = futures::stream::pending().chain(BodyStream::new(request.into_body()));
        Response::new(Body::new(StreamBody::new(frames)))
    };
    let reads = |request| echo(request, usize::MAX);
    for handle in [never_reads, reads] {
        let (mut writer, mut reader, _served) = call(1000, handle).await;
        reader.metadata().await.expect("accepted");
        let mut read = std::pin::pin!(next(&mut reader));
        let waited = tokio::time::timeout(Duration::from_millis(1700), &mut read).await;
        assert!(waited.is_err());

        tokio::time::sleep(Duration::from_secs(10)).await;
        writer.push_heartbeat();
        writer.flush().await.expect("sent");
        tokio::select! {
            _ = writer.send_messages(futures::stream::pending::<()>()) => panic!("the sending has ended"),
            read = read => panic!("{read:?}"),
            () = tokio::time::sleep(Duration::from_secs(60)) => {}
        }
    }
}

#[tokio::test(start_paused = true)]
async fn malformed_connections_are_closed_without_a_call() {
    let many_fields = [&b"\x01\0\0\x01\x2f\x12\xac\x02"[..], &b"a:\n".repeat(100)].concat();
    for (frames, reason) in [
        (&b"\x09\0\0\0\0"[..], "kind 9"),
        (b"\x02\0\0\0\x01", "kind 2"),
        (b"\x01\xff\xff\xff\xff", "4294967295 bytes"),
        (b"\x00\0\0\0\x01a", "before the head"),
        (b"\x01\0\0\0\x01\xff", "malformed"),
        (&many_fields, "more than 64 fields"),
        (b"\x01\0\0\0\x03\x0a\x01 ", "invalid uri"),
        (b"\x01\0\0\0\x09", "in time"),
    ] {
        let (mut client, server) = duplex(1000);
        client
            .write_all(&[PREFACE, frames].concat())
            .await
            .expect("written");
        let status = serve(server, async |_| panic!("called"))
            .await
            .expect_err(reason);
        assert!(status.message().contains(reason), "{status}");
    }
}

#[tokio::test]
async fn a_reply_above_the_limit_is_refused_by_its_prefix() {
    let (mut writer, mut reader, _) = call(1000, |request| echo(request, usize::MAX)).await;
    writer.push_data(b"\0\xff\xff\xff\xff");
    writer.flush().await.expect("sent");
    reader.metadata().await.expect("accepted");
    assert_eq!(
        next(&mut reader).await.expect_err("too large").code(),
        Code::OutOfRange
    );
}
