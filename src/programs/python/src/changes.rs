//! Subscriptions and named consumers.

use bytes::Bytes;
use futures::TryStreamExt;
use kvorum::client::{
    CancellationToken, ChangeEvent, ChangeStream, Consumer, Cursor, Delivery, Since,
    SubscribeOptions, Timestamp,
};
use kvorum::types::KeyRange;
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;

use crate::call::NativeCall;
use crate::convert::{PythonExpiry, RangeTuple, exception};
use crate::runtime::InRuntime;
use crate::stream::NativeStream;

/// The fields of Python's `Event`: the kind, the timestamp, the changes, and the cursor.
type EventTuple = (&'static str, u64, Vec<ChangeTuple>, Bytes);
/// The fields of Python's `Change`: the key, the value (`None` for a deletion), the lease, and the expiry.
type ChangeTuple = (Bytes, Option<Bytes>, Option<u64>, Option<PythonExpiry>);

/// Converts the argument `since`: a cursor, the name of a position, or a timestamp.
fn parse_since(since: &Bound<'_, PyAny>) -> PyResult<Since> {
    if let Ok(cursor) = since.extract::<&[u8]>() {
        return Cursor::decode(cursor).map(Since::Cursor).map_err(exception);
    }
    match since.extract::<&str>() {
        Ok("now") => Ok(Since::Now),
        Ok("scan") => Ok(Since::Scan),
        Ok("oldest") => Ok(Since::Oldest),
        Ok(other) => Err(PyValueError::new_err(format!(
            "since is {other:?}; expected now, scan, oldest, a timestamp or a cursor"
        ))),
        Err(_) => Ok(Since::Timestamp(Timestamp(since.extract()?))),
    }
}

/// Each range is given by its bounds if it has an end, and by its prefix otherwise.
pub fn options(ranges: Vec<RangeTuple>, since: &Bound<'_, PyAny>) -> PyResult<SubscribeOptions> {
    let mut options = SubscribeOptions::all().since(parse_since(since)?);
    for (prefix, start, end) in ranges {
        options = match end {
            Some(end) => {
                options.and_range(KeyRange::new(Bytes::from(start), Some(Bytes::from(end))))
            }
            None => options.and_prefix(prefix),
        };
    }
    Ok(options)
}

fn event(delivery: Delivery) -> EventTuple {
    let cursor = delivery.cursor().encode();
    match delivery.event {
        ChangeEvent::Row(row) => {
            let (key, value, commit_ts, _, _, lease, expiry) = crate::convert::row(row);
            (
                "row",
                commit_ts,
                vec![(key, Some(value), lease, expiry)],
                cursor,
            )
        }
        ChangeEvent::Changes(committed) => {
            let changes = committed.changes.into_iter().map(|change| {
                let lease = change.lease_id().map(|lease| lease.0);
                (
                    change.key,
                    change.value,
                    lease,
                    PythonExpiry::of(change.expiry),
                )
            });
            (
                "transaction",
                committed.commit_ts.0,
                changes.collect(),
                cursor,
            )
        }
        ChangeEvent::Progress(ts) => ("progress", ts.0, Vec::new(), cursor),
    }
}

pub fn events(changes: ChangeStream, client_closed: &CancellationToken) -> NativeStream {
    NativeStream::until(changes.map_ok(event), client_closed)
}

#[pyclass(frozen, name = "Consumer", module = "kvorum._native")]
pub struct NativeConsumer {
    pub consumer: InRuntime<Consumer>,
    pub closed: CancellationToken,
}

#[pymethods]
impl NativeConsumer {
    fn subscribe(&self) -> PyResult<NativeStream> {
        self.consumer
            .with(|consumer| Ok(events(consumer.subscribe()?, &self.closed)))
    }

    fn acknowledge(&self, cursor: &[u8]) -> PyResult<NativeCall> {
        let cursor = Cursor::decode(cursor).map_err(exception)?;
        self.consumer
            .spawn(|consumer| async move { consumer.acknowledge(&cursor).await })
    }
}
