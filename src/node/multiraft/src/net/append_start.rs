//! The first requests of an append stream.
//!
//! openraft searches for the end of a follower's log with requests that carry megabytes of entries. The follower rejects most
//! of them, or has their entries already. So we first ask with empty *probes*:
//!
//! ```text
//! request    after 4: 5 6 7 8
//! probes     4? yes   5? yes   7? no   6? yes
//! sent       after 6: 7 8
//! ```
//!
//! The next requests are split into pieces of growing size, so that a connection that soon breaks has delivered some entries.

use std::sync::Arc;
use std::time::Duration;

use openraft::errors::RPCError;
use openraft::raft::AppendError;

use super::append_stream::{AppendRequest, AppendResult, decode_result, encode, unreachable};
use crate::log::reader::Log;
use crate::transport::PeerConnection;
use crate::tuning::MIN_PROBED_BYTES;
use crate::{LogId, TypeConfig, Vote};
use kvorum_disk_policy::tuning::SMALL_APPEND_BYTES;
use kvorum_types::ShardId;

/// Asks a follower which entries it has.
pub(super) struct LogProber<'a> {
    pub connection: &'a Arc<PeerConnection>,
    pub group: ShardId,
    pub log: &'a Log,
    /// The timeout for a probe that makes no progress.
    pub stall: Duration,
}

impl LogProber<'_> {
    /// Removes the entries that the follower has from `request`, which the caller must then send. Returns a rejection
    /// instead if the follower refuses the first probe, which has the vote and the `prev_log_id` of the request.
    ///
    /// Even if no entry remains, the follower accepts the request only when the removed ones are on its disk.
    pub async fn trim(
        &self,
        request: &mut AppendRequest,
    ) -> Result<Option<AppendError<TypeConfig>>, RPCError<TypeConfig>> {
        if self.log.loaded_bytes(&request.entries) < MIN_PROBED_BYTES {
            return Ok(None);
        }
        if let Err(rejection) = self.probe(request.vote, request.prev_log_id).await? {
            return Ok(Some(rejection));
        }

        // A binary search for the first entry that the follower lacks. Usually, this is the very first one.
        // `unknown` holds the positions of the entries that it may or may not have.
        let mut unknown = 0..request.entries.len();
        let mut position = 0;
        while !unknown.is_empty() {
            let probed = Some(request.entries[position].log_id);
            if self.probe(request.vote, probed).await?.is_ok() {
                request.prev_log_id = probed;
                unknown.start = position + 1;
            } else {
                unknown.end = position;
            }
            position = unknown.start.midpoint(unknown.end);
        }
        request.entries.drain(..unknown.start);
        Ok(None)
    }

    /// Each probe has its own stream, because a rejection ends it.
    async fn probe(&self, vote: Vote, prev_log_id: Option<LogId>) -> AppendResult {
        let request = AppendRequest {
            vote,
            prev_log_id,
            entries: Vec::new(),
            leader_commit: None,
        };
        let opened =
            tokio::time::timeout(self.stall, self.connection.open_append(self.group.0)).await;
        let mut call = opened.map_err(unreachable)?.map_err(unreachable)?;
        let mut timer = call.stall_timer(self.stall);
        let exchange = async {
            call.send(encode(&request)).await?;
            call.recv().await
        };
        tokio::select! {
            biased;
            answer = exchange => decode_result(answer),
            () = timer.expired() => Err(unreachable(format!("no response to a probe within {:?}", self.stall))),
        }
    }
}

/// Splits requests into pieces of about a quarter of what the stream has sent before.
pub(super) struct SlowStart {
    log: Arc<Log>,
    /// The size of the entries in all earlier pieces.
    sent_bytes: u64,
}

#[derive(Default)]
struct PieceSize {
    entry_count: usize,
    size_bytes: u64,
}

impl SlowStart {
    pub fn new(log: Arc<Log>) -> Self {
        Self { log, sent_bytes: 0 }
    }

    pub fn split(
        &mut self,
        mut request: AppendRequest,
    ) -> impl Iterator<Item = AppendRequest> + use<> {
        let mut pieces = Vec::new();
        loop {
            let piece = self.next_piece(&request);
            self.sent_bytes += piece.size_bytes;
            if piece.entry_count == request.entries.len() {
                break;
            }

            // Split the piece off. The rest of the request then follows the last entry of the piece.
            let entries: Vec<_> = request.entries.drain(..piece.entry_count).collect();
            let last = entries.last().map(|entry| entry.log_id);
            pieces.push(AppendRequest { entries, ..request });
            request.prev_log_id = last;
        }
        // The remaining entries are the last piece.
        pieces.into_iter().chain([request])
    }

    /// Measures the next piece: the first entries of `request` that together reach the target size, or all of them.
    fn next_piece(&self, request: &AppendRequest) -> PieceSize {
        // A follower accepts appends below `SMALL_APPEND_BYTES` even on a full disk. If pieces were smaller than that, a
        // large request would bypass its check for free space.
        let target_bytes = SMALL_APPEND_BYTES.max(self.sent_bytes / 4);
        let mut piece = PieceSize::default();
        for entry in &request.entries {
            if piece.size_bytes >= target_bytes {
                break;
            }
            piece.entry_count += 1;
            piece.size_bytes += self.log.loaded_bytes(std::slice::from_ref(entry));
        }
        piece
    }
}
