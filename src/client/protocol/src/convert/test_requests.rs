//! Converts operations back to requests, for the tests that check round trips.

use bytes::Bytes;

use super::{expect_to_proto, expiry_to_proto};
use crate::v1;
use crate::v1::session_request::Request;
use kvorum_types::codec::keyspace::strip_user;
use kvorum_types::{
    BatchStep, Condition, Error, KeyRange, Operation, Result, Timestamp, TxnPart, TxnWrite,
};

/// Converts an operation to a request. Returns `Corrupt` if a key is outside the user
/// keyspace.
pub fn operation_to_proto(operation: Operation, header: v1::Header) -> Result<Request> {
    let header = Some(header);
    Ok(match operation {
        Operation::Put { key, value, expiry } => Request::Put(v1::PutRequest {
            header,
            key: to_user_key(&key)?,
            value,
            expiry: super::expiry_to_proto(expiry),
        }),
        Operation::Delete { key } => Request::Delete(v1::DeleteRequest {
            header,
            key: to_user_key(&key)?,
        }),
        Operation::CompareAndSwap {
            key,
            expect,
            value,
            expiry,
        } => {
            let key = to_user_key(&key)?;
            let expect = Some(expect_to_proto(expect));
            Request::CompareAndSwap(v1::CompareAndSwapRequest {
                header,
                key,
                expect,
                value,
                expiry: expiry_to_proto(expiry),
            })
        }
        Operation::Add { key, delta, expiry } => Request::Add(v1::AddRequest {
            header,
            key: to_user_key(&key)?,
            delta,
            expiry: expiry_to_proto(expiry),
        }),
        Operation::Batch {
            conditions,
            then,
            otherwise,
        } => {
            let condition = |Condition { key, expect }| {
                Ok(v1::Condition {
                    key: to_user_key(&key)?,
                    expect: Some(expect_to_proto(expect)),
                })
            };
            Request::Batch(v1::BatchRequest {
                header,
                conditions: conditions
                    .into_iter()
                    .map(condition)
                    .collect::<Result<_>>()?,
                then: then.into_iter().map(step_to_proto).collect::<Result<_>>()?,
                otherwise: otherwise
                    .into_iter()
                    .map(step_to_proto)
                    .collect::<Result<_>>()?,
            })
        }
        Operation::Txn(_)
        | Operation::AdvanceSafePoint { .. }
        | Operation::DiscardHistory
        | Operation::Cleanup(_)
        | Operation::Expire { .. }
        | Operation::SetConstraint(_)
        | Operation::Split { .. }
        | Operation::Freeze { .. }
        | Operation::Unfreeze { .. }
        | Operation::Absorb { .. } => {
            return Err(Error::invalid(
                "this command is internal and can't be sent by a client",
            ));
        }
    })
}

fn step_to_proto(step: BatchStep) -> Result<v1::Step> {
    use v1::step::Step as Proto;
    let step = match step {
        BatchStep::Put { key, value, expiry } => Proto::Put(v1::PutStep {
            key: to_user_key(&key)?,
            value,
            expiry: super::expiry_to_proto(expiry),
        }),
        BatchStep::Delete { key } => Proto::Delete(to_user_key(&key)?),
        BatchStep::Add { key, delta, expiry } => Proto::Add(v1::AddStep {
            key: to_user_key(&key)?,
            delta,
            expiry: expiry_to_proto(expiry),
        }),
        BatchStep::Get { key } => Proto::Get(to_user_key(&key)?),
    };
    Ok(v1::Step { step: Some(step) })
}

pub(super) fn to_user_key(key: &Bytes) -> Result<Bytes> {
    strip_user(key).ok_or_else(|| {
        Error::corrupt(format!(
            "the key {} is outside the user keyspace",
            super::printable(key)
        ))
    })
}

/// Converts a transaction to a request. Returns `Corrupt` if a key is outside the user keyspace.
pub fn commit_to_proto(
    part: TxnPart,
    start_ts: Timestamp,
    header: Option<v1::Header>,
) -> Result<v1::CommitRequest> {
    let range = |range: KeyRange| {
        // If the range extends to the end of the user keyspace, leave `end` unset.
        let end = range.end.as_ref().and_then(strip_user);
        Ok(v1::KeyRange {
            start: to_user_key(&range.start)?,
            end,
        })
    };
    let write = |write: TxnWrite| {
        use v1::write::Write;
        let write = match write {
            TxnWrite::Put { options, .. } if options.origin.is_some() => {
                return Err(Error::invalid("only a restore can write restored values"));
            }
            TxnWrite::Put {
                key,
                value,
                options,
            } => match options.lease {
                None => Write::Put(v1::PutStep {
                    key: to_user_key(&key)?,
                    value,
                    expiry: expiry_to_proto(options.expiry),
                }),
                Some(lease) => Write::LeasedPut(v1::LeasedPut {
                    key: to_user_key(&key)?,
                    value,
                    lease: lease.id,
                    lease_ts: lease.exists_at.0,
                }),
            },
            TxnWrite::Delete { key } => Write::Delete(to_user_key(&key)?),
            TxnWrite::Add { key, delta, expiry } => Write::Add(v1::AddStep {
                key: to_user_key(&key)?,
                delta,
                expiry: expiry_to_proto(expiry),
            }),
        };
        Ok(v1::Write { write: Some(write) })
    };
    Ok(v1::CommitRequest {
        header,
        start_ts: start_ts.0,
        read_keys: part.reads.iter().map(to_user_key).collect::<Result<_>>()?,
        read_ranges: part.ranges.into_iter().map(range).collect::<Result<_>>()?,
        writes: part.writes.into_iter().map(write).collect::<Result<_>>()?,
        ..v1::CommitRequest::default()
    })
}
