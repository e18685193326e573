//! `kvorum import --from-etcd` and `--from-etcd-snapshot`.
//!
//! ```text
//! check all keys -> copy them at revision R -> watch from R -> Ctrl-C -> apply the changes up to etcd's revision
//!                   ^                          |
//!                   +-- after an interruption, a compaction or the loss of a lease
//! ```
//!
//! The copy compares both sides, and writes only the differences. So it can continue from any state, without etcd's
//! history. Keys keep their revisions and versions, so locks and elections keep their order.
//!
//! The *source* is etcd, and the *target* is this cluster. To *switch over* is to point etcd's clients at the target. Until
//! then, the import keeps a copy of each of etcd's leases alive in the target. If such a copy expires nevertheless, its keys
//! are deleted there, and the import must compare all keys again.

mod connection;
mod leases;
mod source;

use std::ffi::OsStr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde_json::json;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use crate::tuning::{LEASE_LIST_INTERVAL, MAX_COPY_REPEATS};
use crate::{input, signals};
pub use connection::EtcdSourceArgs;
use connection::{RunningEtcd, to_row};
use kvorum_backup_tool::ImportTarget;
use kvorum_client::Client;
use kvorum_command::context::CliContext;
use kvorum_command::exit::{CliError, Exit};
use kvorum_command::progress;
use kvorum_etcd::pb::WatchResponse;
use kvorum_etcd::pb::event::EventType;
use kvorum_types::{Error, ErrorKind, Result};
use leases::CopiedLeases;
use source::EtcdSource;

#[derive(Default)]
struct EtcdImportStats {
    /// The keys of the source that the initial check has read.
    checked: u64,
    /// The keys that the latest copy has found equal or written.
    copied: u64,
    /// The keys that all copies have written, because the cluster's keys differed.
    written: u64,
    /// The events of the watch that have been applied.
    changes: u64,
    repeats: u32,
}

/// How long an import applies etcd's changes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum FollowPhase {
    /// Until the user asks to switch over.
    Following,
    /// The user has asked to switch over, when etcd was at `last_revision`. The changes up to it are still applied.
    Draining { last_revision: u64 },
}

impl FollowPhase {
    fn needs_changes_after(self, revision: u64) -> bool {
        match self {
            Self::Following => true,
            Self::Draining { last_revision } => revision < last_revision,
        }
    }
}

struct EtcdImport<'a> {
    source: EtcdSource,
    target: ImportTarget<'a>,
    leases: Arc<CopiedLeases>,
    stats: EtcdImportStats,
    /// The revision of etcd that the copy reflects.
    revision: u64,
}

pub async fn run(
    context: &CliContext,
    args: EtcdSourceArgs,
    prefix: &OsStr,
    retry_timeout: Duration,
) -> Result<Exit, CliError> {
    input::check_plain_prefix("--prefix", prefix.as_encoded_bytes())?;
    let prefix = input::bound(prefix, context.hex)?;
    let mut source = match &args.from_etcd_snapshot {
        Some(path) => EtcdSource::open_file(path)?,
        None => EtcdSource::Running(Box::new(RunningEtcd::new(&args, retry_timeout)?)),
    };
    let follows = args.from_etcd_snapshot.is_none() && !args.no_follow;

    // Check all keys before anything is written.
    let client = context.client().await?.with_deadline(retry_timeout);
    let unwritten = |error: Error| Error::new(error.kind, format!("{error}. Nothing was written"));
    let checked = source.check(&prefix).await.map_err(unwritten)?;
    if args.replace {
        check_replacement(&client, &prefix, checked).await?;
    }
    let (name, revision) = source.identify().await.map_err(unwritten)?;
    let target = ImportTarget::begin(&client, prefix.clone(), name, revision, args.replace).await?;

    let leases = CopiedLeases::new(client.clone(), prefix);
    let _renewals = AbortOnDropHandle::new(tokio::spawn(leases.clone().keep_alive()));
    let stats = EtcdImportStats {
        checked,
        ..Default::default()
    };
    let mut import = EtcdImport {
        source,
        target,
        leases,
        stats,
        revision,
    };
    let stop = signals::stop_on_signals()?;
    let copied = stop.run_until_cancelled(import.copy()).await;
    copied
        .unwrap_or_else(|| Err(Error::unavailable("a signal has stopped the copy")))
        .map_err(|error| import.unfinished(&error))?;

    // `finish` applies etcd's changes until `stop` is cancelled. An import that doesn't follow cancels it right away.
    if follows {
        import.report(
            context,
            "following",
            "Following its changes; press Ctrl-C to switch over.",
        )?;
    } else {
        stop.cancel();
    }
    import
        .finish(&stop)
        .await
        .map_err(|error| import.unfinished(&error))?;
    import.report(context, "finished", "Clients can switch over now.")?;
    Ok(Exit::Success)
}

/// Refuses a source that is empty or has far fewer keys than the cluster, as after a mistyped address.
async fn check_replacement(client: &Client, prefix: &Bytes, source_keys: u64) -> Result<()> {
    if source_keys == 0 {
        return Err(Error::invalid(
            "the source has no keys, so --replace would only delete those of the cluster. Nothing was written: check the \
             source",
        ));
    }
    let own_keys = ImportTarget::count_keys(client, prefix.clone(), 2 * source_keys + 1).await?;
    if own_keys > 2 * source_keys {
        return Err(Error::invalid(format!(
            "the source has {source_keys} keys, fewer than half of those that --replace would delete or overwrite. Nothing \
             was written: check the source and --prefix. If they are right, create a backup, and delete the cluster's keys first"
        )));
    }
    Ok(())
}

impl EtcdImport<'_> {
    fn report(&self, context: &CliContext, event: &str, advice: &str) -> Result<(), CliError> {
        let EtcdImportStats {
            copied,
            written,
            changes,
            ..
        } = self.stats;
        let revision = self.revision;
        let text = format!(
            "copied {copied} keys and {changes} changes, up to revision {revision} of etcd. {advice}"
        );
        let json = json!({
            "event": event, "keys": copied, "written_keys": written, "leases": self.leases.count(),
            "changes": changes, "revision": revision,
        });
        context.print(text, json)
    }

    fn unfinished(&self, error: &Error) -> Error {
        let EtcdImportStats {
            checked,
            copied,
            changes,
            ..
        } = self.stats;
        // Remove a remark such as "Nothing was written". It is about one request, and would be wrong for the import.
        let reason = error
            .message
            .split(". Nothing was")
            .next()
            .unwrap_or_default();
        let message = format!(
            "{reason}. The import is unfinished: it has copied at least {copied} of {} keys, and {changes} changes. To \
             continue, repeat the command",
            checked.max(copied)
        );
        Error::new(error.kind, message)
    }

    /// Counts another repetition of the copy if that can overcome the error, and otherwise returns the error. `TooOld`
    /// means that etcd has compacted its history, or that the copy of a lease has expired.
    fn allow_repeat(&mut self, error: Error) -> Result<()> {
        if error.kind != ErrorKind::TooOld || self.stats.repeats == MAX_COPY_REPEATS {
            return Err(error);
        }
        tracing::warn!(%error, "comparing all keys again");
        self.stats.repeats += 1;
        Ok(())
    }

    async fn copy(&mut self) -> Result<()> {
        while let Err(error) = self.copy_once().await {
            self.allow_repeat(error)?;
        }
        Ok(())
    }

    async fn copy_once(&mut self) -> Result<()> {
        let (_, revision) = self.source.identify().await?;
        self.revision = revision;
        self.stats.copied = 0;
        self.target.advance_time_past(self.revision).await?;

        let mut next = Some(Bytes::new());
        let bar = progress::bar(Some(self.stats.checked), progress::Unit::Keys);
        while let Some(from) = next {
            let mut page = self.source.page(&from, self.revision).await?;
            self.leases
                .copy_for(&mut self.source, &mut page.rows)
                .await?;
            page.rows.retain(|row| row.value.is_some());
            let keys = page.rows.len() as u64;
            next = page.next.clone();
            self.stats.written += self.target.replace(&from, page).await?;
            self.stats.copied += keys;
            bar.set_position(self.stats.copied);
        }
        Ok(())
    }

    /// Follows etcd's changes until `stop` is cancelled, and then marks the import as complete.
    async fn finish(&mut self, stop: &CancellationToken) -> Result<()> {
        while let Err(error) = self.follow(stop).await {
            self.allow_repeat(error)?;
            self.copy().await?;
        }
        self.target.finish().await
    }

    /// Applies the changes until `stop` is cancelled, and then up to etcd's revision at that time.
    async fn follow(&mut self, stop: &CancellationToken) -> Result<()> {
        let mut phase = FollowPhase::Following;
        // The open watch. `None` before the first one, and after a watch has ended.
        let mut events = None;
        let status = progress::spinner(String::new());
        let mut lease_list = tokio::time::interval(LEASE_LIST_INTERVAL);
        // `self.revision` advances only with events. It does reach `last_revision`, because the watch covers all keys, and
        // therefore has an event for each revision.
        while phase.needs_changes_after(self.revision) {
            let EtcdSource::Running(etcd) = &mut self.source else {
                // A snapshot file has no changes.
                break;
            };
            let responses = match &mut events {
                Some(responses) => responses,
                // Start at the revision that is already applied. If the watch started at the next one, and etcd had
                // compacted at exactly that revision, etcd would omit its deletions without reporting an error.
                None => events.insert(etcd.watch(self.revision).await?),
            };
            tokio::select! {
                () = stop.cancelled(), if phase == FollowPhase::Following => {
                    let header = etcd.header().await?;
                    phase = FollowPhase::Draining { last_revision: header.revision.cast_unsigned() };
                }
                _ = lease_list.tick() => {
                    self.copy_leases().await?;
                    lease_list.reset();
                }
                response = responses.message() => match response {
                    Ok(Some(response)) => self.apply(response).await?,
                    ended => {
                        events = None;
                        let cause = ended.err().unwrap_or(tonic::Status::unavailable("the watch has ended"));
                        etcd.switch_member(&cause).await?;
                    }
                },
            }
            progress::set_message(
                &status,
                format!(
                    "{} changes, up to revision {}",
                    self.stats.changes, self.revision
                ),
            );
        }

        // Clients take over the leases next, so give them as much time as possible.
        self.leases.renew_all().await?;
        self.copy_leases().await
    }

    async fn copy_leases(&mut self) -> Result<()> {
        // `copy_all` revokes the copies of leases that etcd no longer has. But another command may have taken over this
        // import and finished it. The leases then belong to the clients, and must not be revoked. So first call `claim`,
        // which fails if another command has taken over.
        self.target.claim().await?;
        self.leases.copy_all(&mut self.source).await
    }

    async fn apply(&mut self, response: WatchResponse) -> Result<()> {
        if response.compact_revision != 0 {
            let message = format!(
                "etcd has compacted the changes after revision {}",
                self.revision
            );
            return Err(Error::new(ErrorKind::TooOld, message));
        }
        if response.canceled {
            return Err(Error::denied(format!(
                "etcd has cancelled the watch: {}",
                response.cancel_reason
            )));
        }
        // A watch starts at a revision that is already applied, so skip the events up to it.
        let mut rows = Vec::new();
        for event in response.events {
            let is_put = event.r#type() == EventType::Put;
            let Some(kv) = event.kv else { continue };
            let row = to_row(is_put, kv);
            if row.original_ts > self.revision {
                rows.push(row);
            }
        }
        let Some(newest) = rows.last().map(|row| row.original_ts) else {
            return Ok(());
        };
        self.leases.copy_for(&mut self.source, &mut rows).await?;
        self.target.advance_time_past(newest).await?;
        let changes = rows.len() as u64;
        self.target.apply(rows).await?;
        self.stats.changes += changes;
        // etcd splits a large response into fragments, even within a revision. If more fragments follow, `newest` may
        // have more events, so it doesn't count as applied yet.
        self.revision = if response.fragment {
            newest - 1
        } else {
            newest
        };
        Ok(())
    }
}
