//! The status of indexes, and the progress of their builds.

use bytes::Bytes;
use futures::{StreamExt, stream};
use kvorum::client::{DeadLetter, IndexPhase, IndexProgress, IndexSpec, IndexStatus, IndexVersion};
use pyo3::prelude::*;
use tokio::sync::mpsc;

use crate::call::NativeCall;
use crate::connection::{ClientHandle, closed_error};
use crate::stream::NativeStream;

/// The fields of Python's `DeadLetter`, a row that can't be indexed: its key, its commit timestamp, and the reason.
type DeadLetterTuple = (Bytes, u64, String);

/// The fields of Python's `IndexProgress`.
#[derive(IntoPyObject)]
pub struct ProgressKeywords {
    version: u32,
    phase: &'static str,
    watermark: Option<u64>,
    scanned_rows: u64,
    changed_rows: u64,
    dead_letters: u64,
    halted_at: Option<DeadLetterTuple>,
    lag_ms: Option<u64>,
    failing: Option<String>,
}

pub fn dead_letter(letter: DeadLetter) -> DeadLetterTuple {
    (letter.key, letter.commit_ts.0, letter.reason)
}

fn progress(progress: IndexProgress) -> ProgressKeywords {
    ProgressKeywords {
        version: progress.version,
        phase: match progress.phase {
            IndexPhase::Ready => "ready",
            IndexPhase::Halted => "halted",
            _ => "building",
        },
        watermark: progress.watermark.map(|watermark| watermark.0),
        scanned_rows: progress.scanned_rows,
        changed_rows: progress.changed_rows,
        dead_letters: progress.dead_letters,
        halted_at: progress.halted_at.map(dead_letter),
        lag_ms: progress.lag_ms,
        failing: progress.failing,
    }
}

/// Returns the active version, the version that is being built, and whether the index was deleted.
pub fn status(status: IndexStatus) -> (Option<ProgressKeywords>, Option<ProgressKeywords>, bool) {
    let find = |version: Option<IndexVersion>| {
        let number = version?.number;
        status
            .progress
            .iter()
            .find(|one| one.version == number)
            .cloned()
            .map(progress)
    };
    (
        find(status.record.active),
        find(status.record.building),
        status.record.dropped,
    )
}

/// Starts to build an index. The stream has its progress, and ends together with the call.
pub fn ensure(client: &ClientHandle, spec: IndexSpec) -> PyResult<(NativeStream, NativeCall)> {
    let (sender, mut receiver) = mpsc::channel::<ProgressKeywords>(1);
    let reports = stream::poll_fn(move |context| receiver.poll_recv(context));
    let reports = client.with(|_| Ok(NativeStream::new(reports.map(Ok))))?;
    let report = move |reported: IndexProgress| {
        // A slow reader misses some reports.
        if let Ok(slot) = sender.try_reserve() {
            slot.send(progress(reported));
        }
    };
    let closed = client.closed().clone();
    let built = client.spawn(|client| async move {
        let built = closed
            .run_until_cancelled(client.indexes().ensure_with(spec, report))
            .await;
        built.ok_or_else(closed_error)?.map(drop)
    })?;
    Ok((reports, built))
}
