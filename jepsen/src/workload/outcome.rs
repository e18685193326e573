//! The outcomes of requests, and their derivation from the store's responses.

use kvorum::client::{Record, Row, ScanOptions, Timestamp};
use kvorum::{Client, Error, ErrorKind};

use super::WorkloadRequest;
use crate::history::{MicroOp, Op, OpType, OpValue};

/// The value that a request returned and its commit or snapshot timestamp, or the store's error.
pub type RequestResult = Result<(OpValue, Option<u64>), Error>;

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RequestOutcome {
    /// The request took effect. Contains the response and the commit or snapshot timestamp.
    Ok(OpValue, Option<u64>),
    /// The request had no effect and never will.
    Fail(String),
    /// The outcome is unknown.
    Info(String),
    /// The store reported corrupt data, or returned data that no client wrote. This is always reported as an
    /// anomaly. In the history, the outcome is unknown if `may_have_effect` is true. Otherwise, the request
    /// counts as failed.
    Corrupt { why: String, may_have_effect: bool },
}

/// The maximum length of error messages in histories. Longer messages are truncated.
const MESSAGE_CHARS: usize = 300;

impl RequestOutcome {
    /// Returns the outcome of a request that failed with an error. The outcome of a write is unknown after
    /// `Undetermined` and `Corrupt`. With every other error, the store guarantees that the write had no
    /// effect, and the checker verifies this.
    pub fn of_error(request: &WorkloadRequest, error: &Error) -> Self {
        let message: String = error.message.chars().take(MESSAGE_CHARS).collect();
        let text = format!("{}: {message}", error.kind);
        let writes = !request.is_read_only();
        match error.kind {
            // If the store reports corrupt data, it is unknown whether the write had an effect.
            ErrorKind::Corrupt => Self::Corrupt {
                why: text,
                may_have_effect: writes,
            },
            ErrorKind::Undetermined if writes => Self::Info(text),
            ErrorKind::Undetermined
            | ErrorKind::Conflict
            | ErrorKind::Moved
            | ErrorKind::Unavailable
            | ErrorKind::Invalid
            | ErrorKind::TooOld
            | ErrorKind::Denied => Self::Fail(text),
        }
    }

    /// Returns the outcome of a request that the client abandoned.
    pub fn abandoned(request: &WorkloadRequest, why: &str) -> Self {
        if request.is_read_only() {
            Self::Fail(why.to_owned())
        } else {
            Self::Info(why.to_owned())
        }
    }

    pub fn of(request: &WorkloadRequest, result: RequestResult) -> Self {
        match result {
            Ok((value, timestamp)) => Self::Ok(value, timestamp),
            Err(error) => Self::of_error(request, &error),
        }
    }

    /// Returns the history entry that completes an invocation.
    pub fn complete(self, invoke: &Op) -> Op {
        match self {
            Self::Ok(value, timestamp) => Op {
                timestamp,
                ..invoke.ok(value)
            },
            Self::Fail(why)
            | Self::Corrupt {
                why,
                may_have_effect: false,
            } => invoke.fail(why),
            Self::Info(why)
            | Self::Corrupt {
                why,
                may_have_effect: true,
            } => invoke.info(why),
        }
    }

    /// Returns the type of the history entry that [`complete`](Self::complete) returns.
    pub fn kind(&self) -> OpType {
        match self {
            Self::Ok(..) => OpType::Ok,
            Self::Fail(_)
            | Self::Corrupt {
                may_have_effect: false,
                ..
            } => OpType::Fail,
            Self::Info(_)
            | Self::Corrupt {
                may_have_effect: true,
                ..
            } => OpType::Info,
        }
    }
}

/// Reads all rows at a new timestamp.
pub async fn all_rows(client: &Client) -> Result<(Vec<Row>, Timestamp), Error> {
    let at = client.timestamp().await?;
    let scan = client.scan(ScanOptions::all().at(at));
    Ok((scan.collect_rows().await?, at))
}

pub fn unsupported(step: &MicroOp) -> Error {
    Error::invalid(format!(
        "operation {step:?} is not supported by this workload"
    ))
}

pub fn text(key: &[u8]) -> String {
    String::from_utf8_lossy(key).into_owned()
}

/// Parses a number that is stored as text.
///
/// # Errors
///
/// Returns a `Corrupt` error if the text is not a number, because clients write only numbers.
pub fn number(bytes: &[u8]) -> Result<i64, Error> {
    let parsed = std::str::from_utf8(bytes)
        .ok()
        .and_then(|text| text.parse().ok());
    parsed.ok_or_else(|| {
        Error::corrupt(format!(
            "a key holds {:?}, which no client wrote",
            String::from_utf8_lossy(bytes)
        ))
    })
}

/// Reads keys one by one in a read-only transaction, and thus at a single snapshot.
///
/// # Errors
///
/// Returns the store's error.
pub async fn one_by_one(
    client: &Client,
    keys: &[String],
) -> Result<(Vec<Option<Record>>, Timestamp), Error> {
    let read = client.read_only(|txn| async move {
        let mut records = Vec::new();
        for key in keys {
            records.push(txn.get(key).await?);
        }
        Ok(records)
    });
    let read = read.await?;
    Ok((read.value, read.commit_ts))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::Function;

    #[test]
    fn only_writes_have_unknown_outcomes() {
        let write = WorkloadRequest::with_key("k", Function::Write, OpValue::Int(1));
        let read = WorkloadRequest::with_key("k", Function::Read, OpValue::Nil);
        let kind = |request, error| RequestOutcome::of_error(request, &error).kind();
        assert_eq!(kind(&write, Error::undetermined("lost")), OpType::Info);
        assert_eq!(kind(&write, Error::corrupt("bits")), OpType::Info);
        assert_eq!(kind(&write, Error::unavailable("no reply")), OpType::Fail);
        assert_eq!(kind(&read, Error::undetermined("lost")), OpType::Fail);
        assert_eq!(
            RequestOutcome::abandoned(&write, "late").kind(),
            OpType::Info
        );
        assert_eq!(
            RequestOutcome::abandoned(&read, "late").kind(),
            OpType::Fail
        );
    }

    #[test]
    fn corruption_is_recorded_as_a_failure_or_an_unknown_outcome() {
        for (request, kind) in [
            (
                WorkloadRequest::with_key("k", Function::Write, OpValue::Int(1)),
                OpType::Info,
            ),
            (
                WorkloadRequest::with_key("k", Function::Read, OpValue::Nil),
                OpType::Fail,
            ),
        ] {
            let outcome = RequestOutcome::of(&request, Err(Error::corrupt("bits")));
            assert!(
                matches!(outcome, RequestOutcome::Corrupt { .. }),
                "{outcome:?}"
            );
            let invoke = Op::invoke(0, request.f, request.value.clone());
            let done = outcome.complete(&invoke);
            assert_eq!(done.kind, kind);
            assert!(done.error.is_some_and(|why| why.contains("bits")));
        }
    }

    #[test]
    fn a_value_that_is_not_a_number_is_corrupt() {
        assert_eq!(number(b"-12"), Ok(-12));
        assert_eq!(number(b"1 2").unwrap_err().kind, ErrorKind::Corrupt);
    }
}
