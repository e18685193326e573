//! Handles requests about leases on the leader of the system shard, the *lessor*.
//!
//! The record of a lease is stored, but its timer exists only in the lessor's memory. A former lessor may not know yet
//! that it has been replaced. So each lessor first stores a random *epoch*, and checks it before it renews a lease:
//!
//! ```text
//! node 1   stores epoch A, and keeps the timers
//! node 2   becomes the leader, stores epoch B, and starts a timer with the full TTL for each lease that it sees
//! node 1   receives a keep-alive, reads epoch B, discards its timers, and fails the request
//! ```
//!
//! An *attachment* is a row that says that a key was written with a lease. It is *current* if the key still has it.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::rows::{
    Attachment, DeletionReason, LeaseLimits, LeaseRows, LeaseSnapshot, attachments_of, decode,
    not_lessor,
};
use crate::timers::{LeaseRenewal, LeaseTimers};
use kvorum_definitions::lease_keys::{self, LeaseRecord};
use kvorum_multiraft::LeaderToken;
use kvorum_protocol::lease::limits::MAX_LEASES;
use kvorum_protocol::v1::lease_request::What;
use kvorum_protocol::{convert, lease, v1, validate};
use kvorum_replica::replica::Replica;
use kvorum_requests::FeatureContext;
use kvorum_types::codec;
use kvorum_types::{
    Error, ErrorKind, Expect, Expiry, KeyRange, Operation, Outcome, ReadAt, RequestId, Result,
    Timestamp, limits,
};

/// The time during which this node keeps the leases. It ends with the leader term.
pub struct LessorTerm {
    pub leadership: LeaderToken,
    pub epoch: u128,
    began: Instant,
    pub timers: Mutex<LeaseTimers>,
}

impl LessorTerm {
    /// Returns the time for the timers.
    pub fn now_ms(&self) -> u64 {
        self.began.elapsed().as_millis() as u64
    }
}

/// The leases of a node. It acts as the lessor while it leads the system shard.
pub struct LeaseFeature {
    pub(super) node: Arc<FeatureContext>,
    pub(super) term: Mutex<Option<Arc<LessorTerm>>>,
    pub(super) taking_over: tokio::sync::Mutex<()>,
    pub(super) limits: LeaseLimits,
}

impl LeaseFeature {
    pub(super) fn system(&self) -> Result<Arc<Replica>> {
        self.node.rows.containing(lease_keys::LESSOR_EPOCH)
    }

    /// Returns the current term, if this node has already taken over. Discards a term whose leadership has ended.
    pub(super) fn current_term(&self) -> Option<Arc<LessorTerm>> {
        let leadership = self
            .system()
            .ok()
            .and_then(|system| system.group().leadership().token());
        let mut term = self.term.lock();
        term.take_if(|term| Some(term.leadership) != leadership);
        term.clone()
    }

    /// Returns the current term. If necessary, first takes over from the previous lessor.
    pub(super) async fn take_over(&self, deadline: Instant) -> Result<Arc<LessorTerm>> {
        if let Some(term) = self.current_term() {
            return Ok(term);
        }
        let _alone = tokio::time::timeout_at(deadline, self.taking_over.lock())
            .await
            .map_err(|_| not_lessor())?;
        if let Some(term) = self.current_term() {
            return Ok(term);
        }

        let leadership = self.system()?.leader_token()?;
        let epoch = kvorum_platform::random::<u128>();
        let put = Operation::Put {
            key: lease_keys::LESSOR_EPOCH.into(),
            value: codec::encode(&epoch).into(),
            expiry: Expiry::Never,
        };
        let id = RequestId {
            seen_ts: self.node.rows.now().await?,
            unique: epoch,
        };
        match self.system()?.execute(id, &put, deadline).await {
            Ok(Outcome::Put { .. }) => {}
            // The caller's request has not had an effect, even if the outcome of this write is unknown.
            _ => return Err(not_lessor()),
        }

        let term = Arc::new(LessorTerm {
            leadership,
            epoch,
            began: Instant::now(),
            timers: Mutex::default(),
        });
        *self.term.lock() = Some(term.clone());
        Ok(term)
    }

    /// Ends a term, because another epoch has been written.
    pub(super) fn resign(&self, term: &LessorTerm) {
        self.term
            .lock()
            .take_if(|current| current.epoch == term.epoch);
    }

    /// Handles a request. `request_id` identifies the attempts of a grant.
    pub(super) async fn serve(
        &self,
        request: v1::LeaseRequest,
        request_id: Option<RequestId>,
        deadline: Instant,
    ) -> Result<v1::LeaseReply> {
        let client = &self.node.client_until(deadline).await?;
        let what = request.what.ok_or_else(|| {
            Error::invalid(
                "the lease request is empty: set one of its operations, such as keep_alive",
            )
        })?;
        let id = request.id;
        let rows = LeaseRows {
            rows: &self.node.rows,
            limits: &self.limits,
            client,
            deadline,
        };
        if !matches!(what, What::List(_)) {
            lease::check_id(id)?;
        }
        let call = async || {
            let term = self.take_over(deadline).await?;
            Ok::<_, Error>(LessorCall {
                lessor: self,
                term,
                rows: &rows,
                id,
                user: &request.user,
            })
        };
        match what {
            What::GrantTtlMs(ttl_ms) => {
                lease::check_ttl(ttl_ms)?;
                call().await?.grant(ttl_ms, request_id).await
            }
            What::KeepAlive(_) => call().await?.keep_alive().await,
            What::Revoke(_) => call().await?.revoke(&request).await,
            What::GetWithKeys(with_keys) => call().await?.get(with_keys).await,
            What::List(_) => call().await?.list().await,
            What::ExistsAtTs(ts) => {
                let ts = validate::timestamp("exists_at_ts", ts)?;
                let snapshot = rows.read(id, ReadAt::Snapshot(ts)).await?;
                let exists = snapshot.record.is_some_and(|record| !record.is_ending);
                let lease = exists.then(|| v1::Lease {
                    id,
                    ..v1::Lease::default()
                });
                Ok(reply(lease, snapshot.changed_at.unwrap_or(snapshot.at)))
            }
        }
    }
}

/// One request about the lease `id`.
struct LessorCall<'a> {
    lessor: &'a LeaseFeature,
    term: Arc<LessorTerm>,
    rows: &'a LeaseRows<'a>,
    id: u64,
    /// The account of the caller. Empty if the caller may use all leases, as an administrator may.
    user: &'a str,
}

impl LessorCall<'_> {
    /// Creates the lease, and starts its timer. The reply has no lease if another one already has the id.
    async fn grant(&self, ttl_ms: u64, request_id: Option<RequestId>) -> Result<v1::LeaseReply> {
        let request_id = match request_id {
            Some(request_id) => request_id,
            None => self.lessor.node.member.new_request_id().await?,
        };
        let is_full = self.term.timers.lock().count() >= MAX_LEASES;
        // If the lease exists, this may be a retry, which must return the outcome of the first attempt.
        if is_full
            && self
                .rows
                .read(self.id, ReadAt::Latest)
                .await?
                .record
                .is_none()
        {
            return Err(Error::invalid(format!(
                "the cluster already has {} leases, which is the limit. Nothing was done: revoke leases, or let several \
                 keys share one",
                MAX_LEASES
            )));
        }

        // Without TLS, the client is unknown. So the lease gets an owner that lets every user use it.
        let is_anonymous = self.user.is_empty() && !self.lessor.node.security.uses_tls();
        let owner = if is_anonymous {
            lease::SHARED_OWNER
        } else {
            self.user
        };
        let record = LeaseRecord {
            ttl_ms,
            owner: owner.into(),
            grant: request_id.unique,
            is_ending: false,
        };
        let key = lease_keys::lease_record(self.id);
        let value = Some(codec::encode(&record).into());
        let create = Operation::CompareAndSwap {
            key,
            expect: Expect::Absent,
            value,
            expiry: Expiry::Never,
        };
        match self
            .lessor
            .system()?
            .execute(request_id, &create, self.rows.deadline)
            .await?
        {
            Outcome::Put { commit_ts, .. } => {
                self.term
                    .timers
                    .lock()
                    .renew(self.id, &record, self.term.now_ms());
                Ok(reply(Some(describe(self.id, &record, ttl_ms)), commit_ts))
            }
            Outcome::NotMatched { commit_ts, .. } => Ok(reply(None, commit_ts)),
            Outcome::Refused(refusal) => Err(convert::refusal_to_error(&refusal)),
            _ => Err(Error::invalid(
                "the request id was used before: generate a new id for each grant",
            )),
        }
    }

    /// Reads the lease, and checks that this node is still the lessor, and that the caller may use the lease.
    async fn read(&self) -> Result<LeaseSnapshot> {
        self.check_owner(self.read_as_lessor().await?)
    }

    /// Fails if another node has become the lessor. The timers of this node are then outdated.
    async fn read_as_lessor(&self) -> Result<LeaseSnapshot> {
        let lease = self.rows.read(self.id, ReadAt::Latest).await?;
        if lease.epoch != Some(self.term.epoch) {
            self.lessor.resign(&self.term);
            return Err(not_lessor());
        }
        Ok(lease)
    }

    fn check_owner(&self, lease: LeaseSnapshot) -> Result<LeaseSnapshot> {
        match &lease.record {
            Some(record) if !self.may_use(record) => Err(Error::denied(format!(
                "user {} has no permission for lease {}, which was granted to another user. Nothing was done",
                self.user, self.id
            ))),
            _ => Ok(lease),
        }
    }

    /// Whether the lease was granted to the caller, or the caller may use all leases. A list shows only these leases.
    fn owns(&self, record: &LeaseRecord) -> bool {
        self.user.is_empty() || record.owner == self.user
    }

    /// Whether the caller may read, renew and revoke the lease. Unlike [`owns`](Self::owns), this includes the shared
    /// leases, whose clients are unknown because they were granted without TLS or were imported.
    fn may_use(&self, record: &LeaseRecord) -> bool {
        self.owns(record) || record.owner.starts_with(lease::SHARED_OWNER)
    }

    /// Restarts the timer of the lease. The reply has no lease if it doesn't exist, or has expired.
    async fn keep_alive(&self) -> Result<v1::LeaseReply> {
        loop {
            let LeaseSnapshot { at, record, .. } = self.read().await?;
            let Some(record) = record else {
                return Ok(reply(None, at));
            };
            let renewal = self
                .term
                .timers
                .lock()
                .renew(self.id, &record, self.term.now_ms());
            match renewal {
                LeaseRenewal::Renewed => {
                    return Ok(reply(Some(describe(self.id, &record, record.ttl_ms)), at));
                }
                LeaseRenewal::Expired => return Ok(reply(None, at)),
                // The lease had no timer. Either this lessor has not seen it yet, or it has expired and was deleted after
                // the read above. Read the record again to find out. If it still exists, the timer is now running.
                LeaseRenewal::Started => {}
            }
        }
    }

    /// Deletes the lease and its keys. Fails with `Denied` if it has a key that the request must not delete.
    ///
    /// Unlike an expiry, a revocation doesn't depend on the timers, so it needn't check the epoch.
    async fn revoke(&self, request: &v1::LeaseRequest) -> Result<v1::LeaseReply> {
        let protected = &protected_attachments(request)?;
        let at = match request.revoke_at_ts {
            0 => ReadAt::Latest,
            at => ReadAt::Snapshot(validate::timestamp("revoke_at_ts", at)?),
        };
        let LeaseSnapshot { at, record, .. } =
            self.check_owner(self.rows.read_revoked(self.id, at).await?)?;
        let Some(record) = record else {
            return Ok(reply(None, at));
        };
        let reason = DeletionReason::Revoked {
            grant: record.grant,
            protected,
        };
        match self.rows.end(self.id, reason).await {
            Ok(ended) => {
                self.term.timers.lock().forget((self.id, record.grant));
                Ok(reply(Some(describe(self.id, &record, 0)), ended))
            }
            Err(error) if error.kind == ErrorKind::Denied => Err(error),
            // The first of several transactions may have been committed.
            Err(error) => Err(Error::undetermined(format!(
                "lease {} may or may not have been revoked ({error}): revoke it again",
                self.id
            ))),
        }
    }

    async fn get(&self, with_keys: bool) -> Result<v1::LeaseReply> {
        let LeaseSnapshot { at, record, .. } = self.read().await?;
        let Some(mut lease) = record.and_then(|record| self.describe_running(self.id, &record))
        else {
            return Ok(reply(None, at));
        };

        if with_keys {
            lease.keys = self.attached_keys(at).await?;
        }
        Ok(reply(Some(lease), at))
    }

    /// Returns the keys that have this lease at the timestamp `at`.
    async fn attached_keys(&self, at: Timestamp) -> Result<Vec<Bytes>> {
        let mut keys: Vec<Bytes> = Vec::new();
        let mut rest = Some(attachments_of(self.id));
        let mut permit = None;
        while let Some(range) = rest {
            let (attachments, next) = self.rows.attachments(&range, at, &mut permit).await?;
            let memory_bytes =
                |attachment: &Attachment| 2 * attachment.key.len() + size_of::<Bytes>();
            kvorum_memory::charge(attachments.iter().map(memory_bytes).sum())?;
            for attachment in attachments {
                if attachment.is_current {
                    keys.push(attachment.key);
                }
            }

            // In the reply, each key also has a tag and a length.
            let encoded_bytes: usize = keys.iter().map(|key| key.len() + 3).sum();
            if encoded_bytes > limits::MAX_GET_BYTES {
                return Err(Error::invalid(format!(
                    "the keys of lease {} can't be listed, because their total size exceeds {} bytes",
                    self.id,
                    limits::MAX_GET_BYTES
                )));
            }
            rest = next.map(|next| KeyRange::new(next, range.end));
        }
        Ok(keys)
    }

    async fn list(&self) -> Result<v1::LeaseReply> {
        let at = self.read_as_lessor().await?.at;
        let within = self.rows.deadline.saturating_duration_since(Instant::now());
        let range = lease_keys::lease_records();
        let mut leases = Vec::new();
        let mut from = Some(range.start.clone());
        while let Some(rows) = self
            .rows
            .rows
            .next(&range, &mut from, ReadAt::Snapshot(at), within)
            .await?
        {
            let listed = leases.len();
            for (key, row) in rows {
                let record = decode(&row.value)?;
                if let Some(id) = lease_keys::lease_of_record(&key)
                    && self.owns(&record)
                {
                    leases.extend(self.describe_running(id, &record));
                }
            }
            kvorum_memory::charge((leases.len() - listed) * 2 * size_of::<v1::Lease>())?;
        }
        Ok(v1::LeaseReply { leases, ts: at.0 })
    }

    /// Describes a lease, unless it has expired. Starts its timer if this lessor doesn't have one for it yet.
    fn describe_running(&self, id: u64, record: &LeaseRecord) -> Option<v1::Lease> {
        let remaining_ms = self
            .term
            .timers
            .lock()
            .track(id, record, self.term.now_ms())?;
        Some(describe(id, record, remaining_ms))
    }
}

/// Returns the ranges of the lease's attachments whose keys the request must not delete.
fn protected_attachments(request: &v1::LeaseRequest) -> Result<Vec<KeyRange>> {
    validate::bound("revoke_prefix", &request.revoke_prefix)?;
    let attachment = |key: &[u8]| lease_keys::attachment(request.id, key);
    let all = attachments_of(request.id);

    // The request may delete the keys that have its prefix, and lie in one of its ranges if it has any.
    let with_prefix = KeyRange::prefix(attachment(&request.revoke_prefix));
    if request.revoke_ranges.is_empty() {
        return Ok(all.without(&[with_prefix]));
    }
    let mut allowed = Vec::new();
    for keys in &request.revoke_ranges {
        let range = KeyRange::new(attachment(&keys.start), keys.end.as_deref().map(attachment));
        if let Some(overlap) = range.intersect(&with_prefix) {
            allowed.push(overlap);
        }
    }
    Ok(all.without(&KeyRange::merge(allowed)))
}

fn describe(id: u64, record: &LeaseRecord, remaining_ms: u64) -> v1::Lease {
    v1::Lease {
        id,
        ttl_ms: record.ttl_ms,
        remaining_ms,
        owner: record.owner.clone(),
        keys: Vec::new(),
    }
}

fn reply(lease: Option<v1::Lease>, at: Timestamp) -> v1::LeaseReply {
    v1::LeaseReply {
        leases: lease.into_iter().collect(),
        ts: at.0,
    }
}
