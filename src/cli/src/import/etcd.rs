//! `kvorum import --from-etcd`: copy a running etcd, and follow its changes.
//!
//! ```text
//! copy all keys at revision R -> watch from R + 1 -> Ctrl-C -> apply the changes up to etcd's current revision
//! ```
//!
//! Keys keep their revisions and versions, so locks and elections keep their order.
//!
//! Leases keep their ids, so that clients can keep them alive after the switch-over. Until then, this command
//! renews them.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;
use serde_json::json;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tonic::Streaming;

use super::etcd_source::{EtcdSource, EtcdSourceArgs};
use crate::context::CliContext;
use crate::exit::{CliError, Exit};
use crate::{input, progress, serve};
use kvorum_client::{Client, ScanOptions};
use kvorum_etcd::pb::event::EventType;
use kvorum_etcd::pb::kv_client::KvClient;
use kvorum_etcd::pb::lease_client::LeaseClient;
use kvorum_etcd::pb::watch_client::WatchClient;
use kvorum_etcd::pb::watch_request::RequestUnion;
use kvorum_etcd::pb::{self, KeyValue};
use kvorum_rpc::lease::SHARED_OWNER;
use kvorum_rpc::v1::BackupRow;
use kvorum_rpc::v1::lease_request::What;
use kvorum_types::codec::keyspace;
use kvorum_types::{Error, ErrorKind, Result, Timestamp, key_after, limits};

const ALL_KEYS: Bytes = Bytes::from_static(&[0]);
/// The first page is small, because the size of the values is not known yet.
const FIRST_PAGE_KEYS: usize = 64;
const MAX_PAGE_KEYS: usize = 20_000;
const PAGE_BYTES: usize = 16 * 1024 * 1024;
/// The limits of a transaction during the copy, and of one that combines several revisions.
const GROUP_KEYS: usize = 1_000;
const GROUP_BYTES: usize = 1024 * 1024;
const CONCURRENT_WRITES: usize = 8;
const RENEWAL_TICK: Duration = Duration::from_millis(250);
/// How often the list of leases is compared with etcd's.
const LEASE_LIST_INTERVAL: Duration = Duration::from_secs(10);
const CONCURRENT_RENEWALS: usize = 64;

/// The new state of a key. `None` deletes it.
type CopiedWrite = (Bytes, Option<KeyValue>);

#[derive(Default)]
struct CopiedLeases {
    /// The time to live of each lease, and the time of its next renewal.
    held: BTreeMap<i64, (Duration, Instant)>,
    /// Whether the copy of a lease may have expired, and its keys with it, because the import was interrupted.
    may_be_lost: bool,
}

type HeldLeases = Arc<Mutex<CopiedLeases>>;

struct EtcdImport {
    source: EtcdSource,
    client: Client,
    prefix: Bytes,
    leases: HeldLeases,
    copied: u64,
    changes: u64,
    /// The revision of etcd that the copy reflects.
    revision: i64,
}

pub async fn run(
    context: &CliContext,
    args: EtcdSourceArgs,
    prefix: &OsStr,
    patience: Duration,
) -> Result<Exit, CliError> {
    let (source, prefix) = (EtcdSource::new(&args, patience)?, input::bound(prefix, context.hex)?);
    let client = context.client().await?.with_deadline(patience);
    let mut import =
        EtcdImport { source, client, prefix, leases: Arc::default(), copied: 0, changes: 0, revision: 0 };
    let _renewals = AbortOnDropHandle::new(tokio::spawn(renew(import.client.clone(), import.leases.clone())));
    match args.after_revision {
        Some(revision) => (import.revision, import.leases.lock().may_be_lost) = (revision, true),
        None => import.copy().await?,
    }
    let stop = CancellationToken::new();
    serve::stop_on_signals(&stop)?;
    if args.no_follow {
        stop.cancel();
    } else {
        import.report(context, "following", "Following its changes; press Ctrl-C to switch over.")?;
    }
    import.follow(&stop).await.map_err(|error| Error {
        message: match error.kind {
            ErrorKind::TooOld => format!("{}: delete the copy, and start again", error.message),
            _ => format!(
                "{}. To continue, repeat the command with --after-revision {}",
                error.message, import.revision
            ),
        },
        ..error
    })?;
    import.advance_time_past(import.revision).await?;
    // The snapshots during the import are incomplete.
    if !kvorum_backup::has_keys_outside(&import.client, &import.prefix).await? {
        import.client.discard_history().await?;
    }
    import.report(context, "finished", "Clients can switch over now.")?;
    Ok(Exit::Success)
}

impl EtcdImport {
    fn report(&self, context: &CliContext, event: &str, advice: &str) -> Result<(), CliError> {
        let Self { copied, changes, revision, .. } = self;
        let text = format!(
            "copied {copied} keys and {changes} changes, up to revision {revision} of etcd. {advice}"
        );
        let json = json!({ "event": event, "keys": copied, "changes": changes, "revision": revision });
        context.print(text, json)
    }

    async fn range(&mut self, request: pb::RangeRequest) -> Result<pb::RangeResponse> {
        let reply = self.source.call(async |etcd| {
            let mut kv = KvClient::new(etcd.channel.clone()).max_decoding_message_size(usize::MAX);
            kv.range(etcd.request(request.clone())).await
        });
        Ok(reply.await?.into_inner())
    }

    async fn copy(&mut self) -> Result<()> {
        if self
            .client
            .scan(ScanOptions::prefix(&self.prefix).keys_only().limit_rows(1))
            .next()
            .await
            .transpose()?
            .is_some()
        {
            return Err(Error::invalid(
                "the cluster already has keys with this prefix. Nothing was written: choose another --prefix, delete \
                 them with `kvorum delete --prefix`, or continue an import with --after-revision",
            ));
        }
        let mut request = pb::RangeRequest { key: ALL_KEYS, range_end: ALL_KEYS, ..Default::default() };
        let (mut page_keys, mut bar) = (FIRST_PAGE_KEYS, None);
        loop {
            let page = self.range(pb::RangeRequest { limit: page_keys as i64, ..request.clone() }).await?;
            if request.revision == 0 {
                request.revision = page.header.map_or(0, |header| header.revision);
                self.revision = request.revision;
                self.advance_time_past(self.revision).await?;
            }
            let bar =
                bar.get_or_insert_with(|| progress::bar(page.count.try_into().ok(), progress::Unit::Keys));
            request.key = page.kvs.last().map_or(request.key, |last| key_after(&last.key));
            let writes: Vec<CopiedWrite> =
                page.kvs.into_iter().map(|kv| (kv.key.clone(), Some(kv))).collect();
            page_keys = (PAGE_BYTES * writes.len() / size_bytes(&writes).max(1))
                .clamp(1, MAX_PAGE_KEYS.min(page_keys * 4));
            self.grant_leases(&writes).await?;
            let written = groups(&writes, |_, _| false).into_iter().map(|group| self.write(group));
            stream::iter(written).buffer_unordered(CONCURRENT_WRITES).try_collect::<()>().await?;
            self.copied += writes.len() as u64;
            bar.set_position(self.copied);
            if !page.more {
                bar.finish_and_clear();
                return Ok(());
            }
        }
    }

    /// Applies the changes until `stop` is cancelled, and then up to etcd's revision at that time.
    async fn follow(&mut self, stop: &CancellationToken) -> Result<()> {
        let (mut last, mut events, status) = (None, None, progress::spinner(String::new()));
        let mut lease_list = tokio::time::interval(LEASE_LIST_INTERVAL);
        lease_list.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        // Each revision of etcd has an event, because all keys are watched.
        while last.is_none_or(|last| self.revision < last) {
            let responses = match &mut events {
                Some(responses) => responses,
                None => events.insert(self.watch().await?),
            };
            tokio::select! {
                () = stop.cancelled(), if last.is_none() => {
                    let now = self.range(pb::RangeRequest { key: ALL_KEYS, ..Default::default() }).await?;
                    last = Some(now.header.map_or(0, |header| header.revision));
                }
                _ = lease_list.tick() => self.copy_all_leases().await?,
                response = responses.message() => match response {
                    Ok(Some(response)) => self.apply(response).await?,
                    ended => {
                        events = None;
                        self.source.switch_member(&ended.err().unwrap_or(tonic::Status::unavailable("the watch has ended"))).await?;
                    }
                },
            }
            status.set_message(format!("{} changes, up to revision {}", self.changes, self.revision));
        }
        renew_due(&self.client, &self.leases, None).await?;
        self.copy_all_leases().await
    }

    async fn watch(&mut self) -> Result<Streaming<pb::WatchResponse>> {
        let create = pb::WatchCreateRequest {
            key: ALL_KEYS,
            range_end: ALL_KEYS,
            start_revision: self.revision + 1,
            ..Default::default()
        };
        let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let opened = self.source.call(async |etcd| {
            let requests = stream::iter([request.clone()]).chain(stream::pending());
            WatchClient::new(etcd.channel.clone())
                .max_decoding_message_size(usize::MAX)
                .watch(etcd.request(requests))
                .await
        });
        Ok(opened.await?.into_inner())
    }

    async fn apply(&mut self, response: pb::WatchResponse) -> Result<()> {
        if response.compact_revision != 0 {
            let message = format!("etcd has compacted the changes after revision {}", self.revision);
            return Err(Error::new(ErrorKind::TooOld, message));
        }
        if response.canceled {
            return Err(Error::denied(format!("etcd has cancelled the watch: {}", response.cancel_reason)));
        }
        let events = response.events.into_iter().filter_map(|event| Some((event.r#type(), event.kv?)));
        let (writes, revisions): (Vec<CopiedWrite>, Vec<i64>) = events
            .map(|(kind, kv)| {
                ((kv.key.clone(), (kind == EventType::Put).then(|| kv.clone())), kv.mod_revision)
            })
            .unzip();
        self.grant_leases(&writes).await?;
        self.advance_time_past(revisions.last().copied().unwrap_or_default()).await?;
        let mut done = 0;
        for group in groups(&writes, |a, b| revisions[a] == revisions[b]) {
            self.write(group).await?;
            done += group.len();
            self.changes += group.len() as u64;
            if revisions.get(done) != Some(&revisions[done - 1]) {
                self.revision = revisions[done - 1];
            }
        }
        Ok(())
    }

    /// Makes sure that new revisions are above those of etcd. This matters only if etcd's revision is very large.
    async fn advance_time_past(&self, revision: i64) -> Result<()> {
        let ts = Timestamp(revision.cast_unsigned());
        if self.client.timestamp().await? > ts { Ok(()) } else { self.client.advance_time_past(ts).await }
    }

    async fn write(&self, writes: &[CopiedWrite]) -> Result<()> {
        let last_writes: BTreeMap<_, _> = writes.iter().map(|(key, kv)| (key, kv.as_ref())).collect();
        let rows: Vec<_> = last_writes.into_iter().map(|(key, kv)| self.row(key, kv)).collect();
        kvorum_backup::write_rows(&self.client, &rows).await
    }

    fn row(&self, key: &[u8], kv: Option<&KeyValue>) -> BackupRow {
        let deletion =
            BackupRow { key: keyspace::user_key(&[&self.prefix[..], key].concat()), ..BackupRow::default() };
        match kv {
            Some(kv) if kv.lease == 0 || self.leases.lock().held.contains_key(&kv.lease) => BackupRow {
                value: Some(kv.value.clone()),
                lease: kv.lease.cast_unsigned(),
                original_ts: kv.mod_revision.cast_unsigned(),
                create_ts: kv.create_revision.cast_unsigned(),
                version: kv.version.cast_unsigned(),
                ..deletion
            },
            // Either the key was deleted, or its lease has ended in the meantime.
            _ => deletion,
        }
    }

    async fn grant_leases(&mut self, writes: &[CopiedWrite]) -> Result<()> {
        for lease in
            writes.iter().filter_map(|(_, kv)| kv.as_ref()).map(|kv| kv.lease).filter(|lease| *lease != 0)
        {
            self.grant_lease(lease).await?;
        }
        Ok(())
    }

    /// Copies the leases that are missing, and revokes those that have ended.
    async fn copy_all_leases(&mut self) -> Result<()> {
        let list = self.source.call(async |etcd| {
            let mut leases = LeaseClient::new(etcd.channel.clone()).max_decoding_message_size(usize::MAX);
            leases.lease_leases(etcd.request(pb::LeaseLeasesRequest {})).await
        });
        let existing: BTreeSet<i64> = list.await?.into_inner().leases.iter().map(|lease| lease.id).collect();
        let ended: Vec<i64> =
            self.leases.lock().held.keys().copied().filter(|id| !existing.contains(id)).collect();
        for id in ended {
            // The list may come from a member that lags behind.
            if self.time_to_live(id, false).await?.granted_ttl == 0 {
                self.leases.lock().held.remove(&id);
                self.client.revoke_lease(id.cast_unsigned()).await?;
            }
        }
        for id in existing {
            self.grant_lease(id).await?;
        }
        Ok(())
    }

    async fn time_to_live(&mut self, id: i64, keys: bool) -> Result<pb::LeaseTimeToLiveResponse> {
        let lease = self.source.call(async |etcd| {
            let mut leases = LeaseClient::new(etcd.channel.clone()).max_decoding_message_size(usize::MAX);
            leases.lease_time_to_live(etcd.request(pb::LeaseTimeToLiveRequest { id, keys })).await
        });
        Ok(lease.await?.into_inner())
    }

    /// Copies a lease, unless it has already been copied or has ended.
    async fn grant_lease(&mut self, id: i64) -> Result<()> {
        if self.leases.lock().held.contains_key(&id) {
            return Ok(());
        }
        let with_keys = self.leases.lock().may_be_lost;
        let lease = self.time_to_live(id, with_keys).await?;
        let ttl_ms = u64::try_from(lease.granted_ttl).unwrap_or_default().saturating_mul(1000);
        if ttl_ms == 0 {
            return Ok(());
        }
        // After an interruption, the copy may still exist. If it has expired, it must be deleted first.
        let (client, copy) = (&self.client, id.cast_unsigned());
        while client.lease_request_as(SHARED_OWNER, copy, What::GrantTtlMs(ttl_ms)).await?.leases.is_empty()
            && client.keep_lease_alive(copy).await?.is_none()
        {
            client.revoke_lease(copy).await?;
        }
        self.leases.lock().held.insert(id, (Duration::from_millis(ttl_ms), Instant::now()));
        for key in lease.keys {
            let found =
                self.range(pb::RangeRequest { key, revision: self.revision, ..Default::default() }).await?;
            for kv in found.kvs.into_iter().filter(|kv| kv.lease == id) {
                self.write(&[(kv.key.clone(), Some(kv))]).await?;
            }
        }
        Ok(())
    }
}

fn size_bytes(writes: &[CopiedWrite]) -> usize {
    writes.iter().map(|(key, kv)| key.len() + kv.as_ref().map_or(0, |kv| kv.value.len())).sum()
}

/// Divides writes into transactions. The writes at two positions for which `belong_together` returns true are divided
/// only if kvorum's limits require it.
fn groups(writes: &[CopiedWrite], belong_together: impl Fn(usize, usize) -> bool) -> Vec<&[CopiedWrite]> {
    let (mut groups, mut start, mut size) = (Vec::new(), 0, 0);
    for end in 1..=writes.len() {
        size += size_bytes(&writes[end - 1..end]);
        let (max_keys, max_bytes) = if end < writes.len() && belong_together(end - 1, end) {
            (limits::MAX_TXN_KEYS, limits::MAX_TXN_BYTES / 2)
        } else {
            (GROUP_KEYS, GROUP_BYTES)
        };
        if end == writes.len() || end - start >= max_keys || size >= max_bytes {
            groups.push(&writes[start..end]);
            (start, size) = (end, 0);
        }
    }
    groups
}

/// Keeps the copied leases alive. etcd decides when their keys are deleted.
async fn renew(client: Client, leases: HeldLeases) {
    loop {
        sleep(RENEWAL_TICK).await;
        if let Err(error) = renew_due(&client, &leases, Some(Instant::now())).await {
            tracing::warn!(%error, "can't renew the copied leases; retrying");
        }
    }
}

/// Renews the leases that are due at the time `now`, or all leases.
async fn renew_due(client: &Client, leases: &HeldLeases, now: Option<Instant>) -> Result<()> {
    let is_due = |(_, (_, due)): &(&i64, &(Duration, Instant))| now.is_none_or(|now| *due <= now);
    let due: Vec<i64> = leases.lock().held.iter().filter(is_due).map(|(id, _)| *id).collect();
    let renew = |id: i64| async move {
        let sent = Instant::now();
        let renewed = client.keep_lease_alive(id.cast_unsigned()).await?;
        let mut leases = leases.lock();
        match renewed {
            Some(_) => _ = leases.held.entry(id).and_modify(|(ttl, due)| *due = sent + *ttl / 3),
            None => leases.may_be_lost |= leases.held.remove(&id).is_some(),
        }
        Ok(())
    };
    stream::iter(due).map(renew).buffer_unordered(CONCURRENT_RENEWALS).try_collect().await
}
