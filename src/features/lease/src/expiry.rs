//! The lessor's background tasks: they start the timers of stored leases, delete expired leases, and remove outdated
//! attachments. Without leases, they only read the local replica, so that the system shard can hibernate.
//!
//! The *lessor* is the leader of the system shard. An *attachment* is a row that says that a key was written with a
//! lease. It is outdated once the key has been deleted, or written without this lease.
//!
//! A *term* is the time for which one node is the lessor, and holds the timers in its memory. Its *epoch* identifies it.
//!
//! Three loops run side by side. `search` starts the timers that are missing, `expire` deletes the leases whose timers
//! have run out, and `sweep` removes outdated attachments. `search` and `sweep` skip their work while nothing is written
//! to the system shard. They recognize this by its *version*, which is the timestamp of its last applied log entry.

use std::sync::Arc;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::time::{Instant, sleep};

use crate::lessor::{LeaseFeature, LessorTerm};
use crate::rows::{DeletionReason, LeaseRows, decode};
use crate::timers::LeaseInstance;
use crate::tuning;
use kvorum_client::Client;
use kvorum_definitions::lease_keys;
use kvorum_member::internal_rows::local_rows;
use kvorum_platform::AlignedTimer;
use kvorum_types::codec::keyspace;
use kvorum_types::{Error, KeyRange, ReadAt, Result, Timestamp};

/// The circumstances of the last search for leases without a timer.
#[derive(Clone, Copy)]
struct LastSearch {
    /// The epoch of this node's term, or `None` if it had no term.
    epoch: Option<u128>,
    /// The result of `led_version`. If it is unchanged, no lease has been written since the search.
    version: Timestamp,
    finished_at: Instant,
}

impl LastSearch {
    /// Returns whether another search is due, given the current epoch and version.
    fn is_outdated(&self, epoch: Option<u128>, version: Timestamp) -> bool {
        // Timers exist only in the memory of a term, so a new term has to find all leases again.
        if self.epoch != epoch {
            return true;
        }
        self.version != version && self.finished_at.elapsed() >= tuning::SEARCH_INTERVAL
    }
}

impl LeaseFeature {
    /// Never returns.
    pub async fn run_tasks(&self) {
        tokio::join!(self.search(), self.expire(), self.sweep());
    }

    fn rows<'a>(&'a self, client: &'a Client) -> LeaseRows<'a> {
        LeaseRows {
            rows: &self.node.rows,
            limits: &self.limits,
            client,
            deadline: Instant::now() + tuning::STEP_TIMEOUT,
        }
    }

    /// Returns the version of the system shard, which changes with each write, or `None` if this node doesn't lead it.
    fn led_version(&self) -> Option<Timestamp> {
        let system = self.system().ok()?;
        let _leadership = system.group().leadership().token()?;
        Some(system.group().state().closed)
    }

    async fn local_rows(&self, range: KeyRange, max_rows: usize) -> Result<Vec<(Bytes, Bytes)>> {
        local_rows(&*self.system()?, range, max_rows).await
    }

    async fn is_restoring(&self) -> Result<bool> {
        let progress_key = KeyRange::single(keyspace::RESTORE_PROGRESS.into());
        let rows = self.local_rows(progress_key, 1).await?;
        Ok(!rows.is_empty())
    }

    /// No lease expires during a restore, because its client can't renew it yet.
    async fn may_expire(&self) -> bool {
        match self.is_restoring().await {
            Ok(is_restoring) => !is_restoring,
            Err(error) => {
                tracing::debug!(%error, "can't check for a restore; retrying");
                false
            }
        }
    }

    /// Starts the missing timers after a change of the lessor, and from time to time if the system shard has changed.
    async fn search(&self) {
        let mut timer = AlignedTimer::new(tuning::EXPIRY_TICK);
        let mut last: Option<LastSearch> = None;
        loop {
            timer.tick().await;
            let epoch = self.current_term().map(|term| term.epoch);
            let Some(version) = self.led_version() else {
                last = None;
                continue;
            };
            if last.is_some_and(|last| !last.is_outdated(epoch, version)) {
                continue;
            }

            if let Err(error) = self.start_timers().await {
                tracing::debug!(%error, "can't start the timers of the leases; retrying");
                continue;
            }
            last = Some(LastSearch {
                epoch,
                version,
                finished_at: Instant::now(),
            });
        }
    }

    /// Starts a timer for each stored lease that has none. If there are leases, this first takes over as the lessor.
    async fn start_timers(&self) -> Result<()> {
        let records = self
            .local_rows(lease_keys::lease_records(), usize::MAX)
            .await?;
        if records.is_empty() {
            return Ok(());
        }
        let term = self
            .take_over(Instant::now() + tuning::STEP_TIMEOUT)
            .await?;
        for (key, value) in records {
            let id = lease_keys::lease_of_record(&key)
                .ok_or_else(|| Error::corrupt("a lease has a malformed key"))?;
            term.timers
                .lock()
                .track(id, &decode(&value)?, term.now_ms());
            tokio::task::consume_budget().await;
        }
        Ok(())
    }

    /// Deletes the leases whose timers have run out, several at a time.
    async fn expire(&self) {
        let mut timer = AlignedTimer::new(tuning::EXPIRY_TICK);
        // The deletions that are in progress.
        let mut ending = FuturesUnordered::new();
        loop {
            tokio::select! {
                () = timer.tick() => {}
                Some(()) = ending.next() => {}
            }
            let term = self.current_term();
            let count = term.as_ref().map_or(0, |term| term.timers.lock().count()) as f64;
            // Only the leader of the system shard knows the number.
            let is_leader = self.led_version().is_some();
            metrics::gauge!("kvorum_leases").set(if is_leader { count } else { f64::NAN });

            let Some(term) = term else { continue };
            let has_due = term.timers.lock().has_due(term.now_ms());
            if !has_due {
                continue;
            }

            // Check for a restore only before the first of a series of deletions. The deletions in `ending` are not
            // polled while this check waits.
            if ending.is_empty() && !self.may_expire().await {
                continue;
            }
            while ending.len() < tuning::MAX_CONCURRENT_EXPIRIES {
                let Some(lease) = term.timers.lock().next_expired(term.now_ms()) else {
                    break;
                };
                ending.push(self.delete_expired(term.clone(), lease));
            }
        }
    }

    async fn delete_expired(&self, term: Arc<LessorTerm>, (id, grant): LeaseInstance) {
        let delete = async {
            let client = self.node.client.get().await?;
            let reason = DeletionReason::Expired {
                grant,
                epoch: term.epoch,
            };
            let ended = self.rows(&client).end(id, reason).await;

            // The deletion may have failed because another node has become the lessor, and has stored its own epoch. That
            // node receives the renewals now, so this term's timers are outdated.
            if ended.is_err()
                && self.rows(&client).read(id, ReadAt::Latest).await?.epoch != Some(term.epoch)
            {
                self.resign(&term);
            }
            ended
        };
        match delete.await {
            Ok(_) => term.timers.lock().forget((id, grant)),
            Err(error) => {
                tracing::debug!(lease = id, %error, "can't delete an expired lease; retrying");
                term.timers.lock().retry_at(
                    (id, grant),
                    term.now_ms() + tuning::EXPIRY_TICK.as_millis() as u64,
                );
            }
        }
    }

    /// Calls `sweep_once` regularly, unless the system shard is unchanged since the last sweep.
    async fn sweep(&self) {
        let mut pause = tuning::SWEEP_INTERVAL;
        let mut swept = None;
        loop {
            sleep(pause).await;
            let began = Instant::now();
            let version = self.led_version();
            if version.is_some() && version != swept {
                match self.sweep_once().await {
                    Ok(()) => swept = version,
                    Err(error) => {
                        tracing::debug!(%error, "can't check the attachments of leases; retrying")
                    }
                }
            }
            pause = (began.elapsed() * tuning::SWEEP_PAUSE_FACTOR)
                .clamp(tuning::SWEEP_INTERVAL, tuning::SWEEP_INTERVAL * 30);
        }
    }

    /// Deletes outdated attachments, and the keys of leases that have no record.
    async fn sweep_once(&self) -> Result<()> {
        let mut range = lease_keys::attachments();
        if self.local_rows(range.clone(), 1).await?.is_empty() {
            return Ok(());
        }
        let client = self.node.client.get().await?;
        loop {
            let at = self.node.rows.now().await?;
            let (attachments, next) = self
                .rows(&client)
                .attachments(&range, at, &mut None)
                .await?;
            // A restore may write the keys before their leases. These keys would look as if their lease had ended.
            if self.is_restoring().await? {
                return Ok(());
            }
            self.rows(&client).prune(&attachments, at).await?;
            for of_lease in attachments.chunk_by(|a, b| a.lease == b.lease) {
                // If the lease has no record any more, its remaining keys are orphans, and are deleted. Otherwise, this
                // call does nothing.
                self.rows(&client)
                    .end(of_lease[0].lease, DeletionReason::Orphaned)
                    .await?;
            }
            let Some(next) = next else { return Ok(()) };
            range.start = next;
        }
    }
}
