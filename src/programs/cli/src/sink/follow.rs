//! Shows the state of a running sink, and the progress of its snapshot.

use indicatif::ProgressBar;
use tokio::time::sleep;

use crate::tuning::SINK_REFRESH_INTERVAL;
use kvorum_client::sink::{SinkHandle, SinkState};
use kvorum_client::{Client, ScanOptions};
use kvorum_command::progress::{self, Unit};
use kvorum_types::{KeyRange, Result};

pub async fn show_progress(sink: &SinkHandle, client: &Client, ranges: &[KeyRange]) -> ! {
    let mut shown = SinkState::Starting;
    loop {
        sleep(SINK_REFRESH_INTERVAL).await;
        let state = sink.status().state;
        if state == shown {
            continue;
        }
        shown = state;

        let activity = match state {
            SinkState::Standby => "another process runs this sink; waiting to take over",
            SinkState::Clearing => "clearing the target",
            SinkState::Scanning => "copying the snapshot",
            SinkState::Streaming => "following the changelog",
            // The driver logs errors.
            _ => continue,
        };
        tracing::info!(sink = sink.name(), "{activity}");
        let counter = progress::bar(None, Unit::Keys);
        if state == SinkState::Scanning && !counter.is_hidden() {
            // Until the total is known, only the copied keys are shown.
            let total = tokio::select! {
                Ok(total) = count(client, ranges) => total,
                () = show_snapshot(sink, counter) => continue,
            };
            show_snapshot(sink, progress::bar(Some(total), Unit::Keys)).await;
        }
    }
}

async fn show_snapshot(sink: &SinkHandle, bar: ProgressBar) {
    bar.set_position(sink.status().snapshot_rows);
    bar.reset_eta();
    while sink.status().state == SinkState::Scanning {
        bar.set_position(sink.status().snapshot_rows);
        sleep(SINK_REFRESH_INTERVAL).await;
    }
}

async fn count(client: &Client, ranges: &[KeyRange]) -> Result<u64> {
    let mut total = 0;
    for range in ranges {
        total += client.count(ScanOptions::within(range.clone())).await?;
    }
    Ok(total)
}
