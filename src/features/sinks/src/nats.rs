//! A stream of NATS JetStream.
//!
//! Each event is a message, which is published after the previous one was acknowledged. With several messages in flight,
//! later ones could overtake a refused one. A message has three headers:
//!
//! - `Nats-Msg-Id`, with which the server and the consumers drop duplicates.
//! - `Nats-Expected-Last-Sequence`, so that the server refuses late messages of a paused process.
//! - `Kvorum-Position`. After any failure, the sink reads this header from the last message, and continues after it. This
//!   also works when the server has forgotten the ids. The header names the source cluster, so that the events of two
//!   clusters are not mixed.
//!
//! The sink's checkpoint is stored in the source cluster, not in the stream, so the target is `Untracked`. After a
//! failure, the stream can therefore be ahead of the checkpoint:
//!
//! ```text
//! write   publishes events 1 to 3, and fails before the checkpoint is stored
//! open    reads the position of event 3 from the last message, into `Session::stored`
//! write   receives events 1 to 5, skips 1 to 3, and publishes 4 and 5
//! ```

use std::error::Error as StdError;
use std::sync::{Arc, OnceLock};

use async_nats::jetstream::context::{
    CreateStreamErrorKind, GetStreamErrorKind, PublishError, PublishErrorKind,
};
use async_nats::jetstream::message::PublishMessage;
use async_nats::jetstream::stream::{
    Config, DiscardPolicy, LastRawMessageErrorKind, RetentionPolicy, Stream,
};
use async_nats::jetstream::{self, Context, ErrorCode};
use async_nats::{ConnectErrorKind, ConnectOptions, Event, ServerAddr, ServerError};
use bytes::Bytes;
use itertools::Itertools;
use kvorum_client::sink::{SinkBatch, SinkInfo, Target, TargetOptions, TargetState, async_trait};
use kvorum_types::{Error, ErrorKind, Result};
use percent_encoding::percent_decode_str;

use crate::errors::{self, SECRET_HINT};
use crate::position::Position;
use crate::tuning::{NATS_BATCH_EVENTS, NATS_REQUEST_TIMEOUT};
use crate::{Options, destination, parse_url};

const POSITION_HEADER: &str = "Kvorum-Position";

pub struct Nats {
    servers: Vec<ServerAddr>,
    options: Options,
    session: Option<Session>,
}

struct Session {
    jetstream: Context,
    server_version: String,
    subject: String,
    /// Identifies the stream and the subject. The servers of a stream may change.
    fingerprint: [u8; 4],
    /// The server reports a missing permission separately, and never answers the request.
    violation: Arc<OnceLock<String>>,
    /// The sequence number of the last message in the stream. Each new message expects it.
    last_sequence: u64,
    /// The last event that was in the stream when this session began.
    stored: Option<Position>,
}

impl Nats {
    pub fn new(urls: &str, options: Options) -> Result<Self> {
        let servers = urls.split(',').map(parse_server).collect::<Result<_>>()?;
        if let Some(subject) = &options.subject
            && !subject.split('.').all(is_token)
        {
            return Err(Error::invalid(format!(
                "invalid subject {subject:?}: use words of letters, digits, _ and -, separated by dots"
            )));
        }
        if let Some(stream) = &options.stream
            && !is_token(stream)
        {
            return Err(Error::invalid(format!(
                "invalid stream name {stream:?}: use letters, digits, _ and -"
            )));
        }
        Ok(Self {
            servers,
            options,
            session: None,
        })
    }

    async fn connect(&self, sink: &SinkInfo) -> Result<Session> {
        let violation = Arc::new(OnceLock::new());
        let reported = Arc::clone(&violation);
        let options = ConnectOptions::new()
            .name(format!("kvorum sink {}", sink.name))
            .tls_client_config(self.options.tls_config()?)
            .connection_timeout(NATS_REQUEST_TIMEOUT)
            // The driver reconnects. Without a limit, each abandoned client would keep trying, too.
            .max_reconnects(self.servers.len())
            .event_callback(move |event| {
                if let Event::ServerError(ServerError::Other(text)) = event
                    && text.to_lowercase().contains("permissions violation")
                {
                    reported.get_or_init(|| text);
                }
                std::future::ready(())
            });

        // A user without a password can be a token.
        let user = self.servers.iter().find_map(ServerAddr::username);
        let has_credentials = user.is_some() || self.options.secret.is_some();
        let needs_tls = has_credentials
            || self.options.tls.is_some()
            || self.servers.iter().any(ServerAddr::tls_required);
        let options = if needs_tls {
            options.require_tls(true)
        } else {
            options.tls_optional()
        };
        let options = match (user, self.options.secret.clone()) {
            (Some(user), Some(password)) => options.user_and_password(
                percent_decode_str(user).decode_utf8_lossy().into_owned(),
                password,
            ),
            (None, Some(token)) => options.token(token),
            (_, None) => options,
        };

        let client = options
            .connect(self.servers.clone())
            .await
            .map_err(|error| match error.kind() {
                ConnectErrorKind::AuthorizationViolation => Error::denied(format!(
                    "NATS rejects the credentials: check the user in the URL, and {SECRET_HINT}"
                )),
                ConnectErrorKind::Tls if has_credentials => Error::denied(format!(
                    "can't connect to NATS with TLS, and passwords and tokens are sent only over TLS: {error}"
                )),
                ConnectErrorKind::Tls => Error::denied(format!("can't connect to NATS: {error}")),
                _ => errors::connection_failed("NATS", &error),
            })?;

        let server_version = client.server_info().version;
        let mut jetstream = jetstream::new(client);
        jetstream.set_timeout(NATS_REQUEST_TIMEOUT);
        let subject = self
            .options
            .subject
            .clone()
            .unwrap_or_else(|| format!("kvorum.{}", sink.name));
        let stream = self.options.stream.as_ref().unwrap_or(&sink.name);
        let fingerprint = destination::fingerprint(&format!("{stream} {subject}"));
        Ok(Session {
            jetstream,
            server_version,
            subject,
            fingerprint,
            violation,
            last_sequence: 0,
            stored: None,
        })
    }
}

fn parse_server(text: &str) -> Result<ServerAddr> {
    let url = parse_url(text)?;
    if !url.has_host() || url.path().len() > 1 || url.query().is_some() {
        return Err(Error::invalid(
            "expected a URL such as nats://HOST:PORT: use --stream and --subject for the rest",
        ));
    }
    ServerAddr::from_url(url).map_err(|error| errors::malformed_url(&error))
}

fn is_token(text: &str) -> bool {
    !text.is_empty()
        && text
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"_-".contains(&byte))
}

/// In a pattern, the token `*` matches one token, and a final `>` matches one or more.
fn matches_subject(pattern: &str, subject: &str) -> bool {
    let mut tokens = subject.split('.');
    for wanted in pattern.split('.') {
        match tokens.next() {
            Some(_) if wanted == ">" => return true,
            Some(token) if wanted == "*" || wanted == token => {}
            _ => return false,
        }
    }
    tokens.next().is_none()
}

impl Session {
    async fn find_stream(&self, name: &str) -> Result<Option<Stream>> {
        match self.jetstream.get_stream(name).await {
            Ok(stream) => Ok(Some(stream)),
            Err(error) => match error.kind() {
                GetStreamErrorKind::JetStream(cause)
                    if cause.error_code() == ErrorCode::STREAM_NOT_FOUND =>
                {
                    Ok(None)
                }
                _ => Err(self.error(&error)),
            },
        }
    }

    async fn create_stream(&self, name: &str, num_replicas: usize) -> Result<Stream> {
        let subjects = vec![self.subject.clone()];
        let config = Config {
            name: name.to_owned(),
            subjects,
            num_replicas,
            ..Config::default()
        };
        self.jetstream
            .create_stream(config)
            .await
            .map_err(|error| match error.kind() {
                CreateStreamErrorKind::JetStream(cause)
                    if cause.code() != 503 && cause.error_code() != ErrorCode::CLUSTER_NO_PEERS =>
                {
                    Error::invalid(format!("NATS can't create the stream {name}: {cause}"))
                }
                _ => self.error(&error),
            })
    }

    /// Checks that the stream can take messages, and that its contents match the sink's checkpoint. `acknowledged` is the
    /// sequence number in that checkpoint.
    async fn check_stream(
        &self,
        name: &str,
        stream: &Stream,
        sink: &SinkInfo,
        acknowledged: u64,
    ) -> Result<()> {
        let info = stream.cached_info();
        self.check_config(&info.config)?;
        if info.config.num_replicas > 1
            && let Some(cluster) = &info.cluster
            && cluster.leader.is_none()
        {
            return Err(Error::unavailable(format!(
                "the stream {name} has no leader"
            )));
        }
        if self.last_sequence < acknowledged {
            return Err(errors::needs_rebuild(format!(
                "the stream {name} has lost messages: it ends at {}, but has acknowledged message {acknowledged}",
                self.last_sequence
            )));
        }
        if sink.is_new && !sink.rebuild && self.has_been_used(stream).await? {
            return Err(errors::needs_rebuild(format!(
                "the stream {name} has received events, but the cluster {} has no checkpoint of this sink: the \
                 source's address is wrong, the source was restored, or the sink was dropped",
                sink.cluster
            )));
        }
        Ok(())
    }

    /// Rejects streams that wouldn't store the messages, or would lose them unexpectedly.
    fn check_config(&self, config: &Config) -> Result<()> {
        let problem = if !config
            .subjects
            .iter()
            .any(|pattern| matches_subject(pattern, &self.subject))
        {
            format!("has no subject that matches {}", self.subject)
        } else if config.retention == RetentionPolicy::Interest {
            "has interest retention, which drops messages while there is no consumer".to_owned()
        } else if config.no_ack || config.sealed {
            "is sealed, or doesn't acknowledge messages".to_owned()
        } else if config.discard == DiscardPolicy::New
            && config.max_bytes > 0
            && self.server_version.starts_with("2.9.")
        {
            "has max_bytes, at which NATS 2.9 can delete unread messages despite the policy \"discard new\""
                .to_owned()
        } else {
            return Ok(());
        };
        Err(Error::invalid(format!(
            "the stream {} {problem}: change it, or use another --stream",
            config.name
        )))
    }

    /// Returns the position of the last event in the stream. Fails if that is from another cluster, except in a rebuild.
    async fn last_position(&self, stream: &Stream, sink: &SinkInfo) -> Result<Option<Position>> {
        let last = match stream.get_last_raw_message_by_subject(&self.subject).await {
            Ok(last) => last,
            Err(error) if error.kind() == LastRawMessageErrorKind::NoMessageFound => {
                return Ok(None);
            }
            Err(error) => return Err(self.error(&error)),
        };
        let Some(header) = last.headers.get(POSITION_HEADER) else {
            return Ok(None);
        };
        if let Some(cluster) = Position::cluster_of(header.as_str())
            && cluster != sink.cluster.to_string()
            && !sink.rebuild
        {
            return Err(errors::needs_rebuild(format!(
                "the last event with the subject {} is from the cluster {cluster}, but the source is the cluster {}",
                self.subject, sink.cluster
            )));
        }
        Ok(Position::decode(header.as_str(), sink))
    }

    /// Returns whether the stream has, or may have had, a message with the sink's subject.
    async fn has_been_used(&self, stream: &Stream) -> Result<bool> {
        match stream.get_last_raw_message_by_subject(&self.subject).await {
            Ok(_) => Ok(true),
            Err(error) if error.kind() == LastRawMessageErrorKind::NoMessageFound => {
                let state = &stream.cached_info().state;
                // Sequence numbers count all messages that were ever stored. If fewer messages are left, some were
                // deleted, and their subjects are unknown.
                let has_deleted_messages = state.messages < state.last_sequence;
                Ok(has_deleted_messages)
            }
            Err(error) => Err(self.error(&error)),
        }
    }

    async fn publish(&mut self, message: PublishMessage) -> Result<(), PublishError> {
        let message = message.expected_last_sequence(self.last_sequence);
        let sent = self
            .jetstream
            .send_publish(self.subject.clone(), message)
            .await?;
        let acknowledgement = sent.await?;
        // Older servers with replication also report a duplicate, without a sequence number, if the first copy is not
        // committed yet. An election can still discard that copy.
        if acknowledgement.sequence == 0 {
            let cause = std::io::Error::other(
                "an earlier attempt to publish the message is not stored yet",
            );
            return Err(PublishError::with_source(PublishErrorKind::Other, cause));
        }

        // A duplicate adds no message. Its acknowledgement has the sequence number of the first copy.
        if !acknowledgement.duplicate {
            self.last_sequence = acknowledgement.sequence;
        }
        Ok(())
    }

    fn error(&self, error: &(dyn StdError + 'static)) -> Error {
        if let Some(violation) = self.violation.get() {
            return Error::denied(format!(
                "NATS reports: {violation}. Grant this permission to the user"
            ));
        }
        if error_code(error) == Some(ErrorCode::STREAM_WRONG_LAST_SEQUENCE) {
            let message = format!(
                "the stream was changed by an earlier attempt or another publisher: {error}"
            );
            return Error::new(ErrorKind::Conflict, message);
        }
        errors::connection_failed("NATS JetStream", error)
    }
}

fn error_code(error: &(dyn StdError + 'static)) -> Option<ErrorCode> {
    error
        .source()?
        .downcast_ref()
        .map(jetstream::Error::error_code)
}

fn is_too_large(error: &PublishError) -> bool {
    error.kind() == PublishErrorKind::MaxPayloadExceeded
        || error_code(error) == Some(ErrorCode::STREAM_MESSAGE_EXCEEDS_MAXIMUM)
}

#[async_trait]
impl Target for Nats {
    fn describe(&self) -> String {
        self.servers
            .iter()
            .map(|server| format!("nats://{}:{}", server.host(), server.port()))
            .join(",")
    }

    fn options(&self) -> TargetOptions {
        TargetOptions {
            batch_events: NATS_BATCH_EVENTS,
            before_images: self.options.before_images,
            ..TargetOptions::default()
        }
    }

    async fn open(&mut self, sink: &SinkInfo) -> Result<TargetState> {
        self.session = None;
        let mut session = self.connect(sink).await?;
        let name = self.options.stream.as_ref().unwrap_or(&sink.name);

        // Each checkpoint of the sink stores the result of `receipt`: the fingerprint, and the stream's last sequence
        // number. Without a checkpoint, there is no number, and `acknowledged` is 0. Only while nothing has been
        // acknowledged may a missing stream be created.
        let sequence = destination::check(
            &sink.receipt,
            &session.fingerprint,
            "--to, --stream or --subject",
        )?;
        let acknowledged = sequence.try_into().map_or(0, u64::from_be_bytes);
        let stream = match session.find_stream(name).await? {
            Some(stream) => stream,
            None if acknowledged == 0 => {
                session
                    .create_stream(name, self.options.stream_replicas.unwrap_or(1))
                    .await?
            }
            None => {
                return Err(errors::needs_rebuild(format!(
                    "the stream {name} no longer exists"
                )));
            }
        };

        session.last_sequence = stream.cached_info().state.last_sequence;
        session
            .check_stream(name, &stream, sink, acknowledged)
            .await?;

        session.stored = session.last_position(&stream, sink).await?;
        self.session = Some(session);
        Ok(TargetState::Untracked)
    }

    async fn write(&mut self, batch: &mut SinkBatch<'_>) -> Result<()> {
        let envelope = self.options.envelope.unwrap_or_default();
        let session = self.session.as_mut().ok_or_else(errors::not_open)?;
        while let Some(events) = batch.next_events().await? {
            for event in &events {
                let position = Position::of(event);
                if session.stored.is_some_and(|stored| position <= stored) {
                    continue;
                }
                let message = PublishMessage::build()
                    .message_id(event.id())
                    .header(POSITION_HEADER, position.encode(batch.sink()))
                    .payload(envelope.message(&batch.sink().name, event).into());
                match session.publish(message).await {
                    Ok(()) => {}
                    Err(error) if is_too_large(&error) => {
                        batch.refuse(event, &error.to_string()).await?
                    }
                    Err(error) => return Err(session.error(&error)),
                }
            }
        }
        Ok(())
    }

    async fn clear(&mut self, batch: &SinkBatch<'_>) -> Result<()> {
        let body = self
            .options
            .envelope
            .unwrap_or_default()
            .truncation(&batch.sink().name, batch.ts());
        let session = self.session.as_mut().ok_or_else(errors::not_open)?;
        session.stored = None;
        let message = PublishMessage::build()
            .message_id(batch.id())
            .header(POSITION_HEADER, Position::encode_truncation(batch.sink()))
            .payload(body.into());
        let published = session.publish(message).await;
        published.map_err(|error| session.error(&error))
    }

    fn receipt(&self) -> Bytes {
        let Some(session) = &self.session else {
            return Bytes::new();
        };
        let sequence = session.last_sequence.to_be_bytes();
        [&session.fingerprint[..], &sequence[..]].concat().into()
    }
}
