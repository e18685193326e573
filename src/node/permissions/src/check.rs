//! The permissions that requests for keys, consumers and backups need. docs/guides/access.md lists them.
//!
//! The requests have not been validated yet. If a required field is missing, the check assumes the worst case.

use bytes::Bytes;

use kvorum_access::AccessLevel::{self, Admin, Read, Write};
use kvorum_access::GrantScope;
use kvorum_changelog::protection::OwnerKind;
use kvorum_gateway::{UserPermissions, lacks};
use kvorum_protocol::convert::printable;
use kvorum_protocol::v1;
use kvorum_protocol::v1::session_request::Request;
use kvorum_types::{KeyRange, Result};

/// Authorises the requests of one user. All methods return `Denied` if a permission is missing.
#[derive(Clone, Copy)]
pub struct RequestAuthorizer<'a> {
    pub user: &'a UserPermissions,
}

impl RequestAuthorizer<'_> {
    /// Checks a request that no feature handles.
    pub fn request(self, request: &Request) -> Result<()> {
        match request {
            Request::Put(put) => self.key(Write, &put.key),
            Request::Delete(delete) => self.key(Write, &delete.key),
            Request::CompareAndSwap(swap) => self.key(Write, &swap.key),
            Request::Add(add) => self.key(Write, &add.key),
            Request::Lock(lock) => {
                if let Some(range) = &lock.range {
                    self.range(Write, &unvalidated_range(range))?;
                }
                self.keys(Write, &lock.keys)
            }
            Request::Get(get) => self.key(Read, &get.key),
            Request::GetMany(get) => self.keys(Read, &get.keys),
            Request::Batch(batch) => self.batch(batch),
            Request::ScanPage(page) => self.scan(page),
            Request::ChangesPage(page) => {
                for range in &page.further_ranges {
                    self.read_range(Some(range))?;
                }
                self.read_range(page.range.as_ref())
            }
            Request::Commit(commit) => self.commit_keys(commit),
            Request::Consumer(request) => self.consumer(request.what.as_ref()),
            Request::Backup(request) => self.backup(request.what.as_ref()),
            Request::Timestamp(_) | Request::Empty(_) => self.any_grant(),
            // A feature authorises its own requests, so these get here only if no feature has claimed them.
            kvorum_protocol::feature_request!() => self.unrestricted(),
        }
    }

    /// Returns whether the user may see the name, the address and the label with which `sender` has sent a request. A
    /// permission for the request's keys is not enough, because several tenants can share a key.
    pub fn may_see_sender(self, sender: &str) -> bool {
        self.user.permissions.is_unrestricted() || self.user.name == sender
    }

    /// Fails unless `is_allowed`. `what` describes the object of the request for the error.
    fn require(
        self,
        is_allowed: bool,
        level: AccessLevel,
        what: impl FnOnce() -> String,
    ) -> Result<()> {
        if is_allowed {
            Ok(())
        } else {
            Err(lacks(self.user, level, &what()))
        }
    }

    fn any_grant(self) -> Result<()> {
        let is_allowed = !self.user.permissions.grants().is_empty();
        self.require(is_allowed, Read, || "anything".into())
    }

    /// Requires a user with unrestricted permissions. For requests that are malformed, or that only nodes send.
    pub fn unrestricted(self) -> Result<()> {
        let is_allowed = self.user.permissions.is_unrestricted();
        self.require(is_allowed, Admin, || "the cluster".into())
    }

    /// Requires a grant for one object, such as a consumer.
    pub fn named(self, level: AccessLevel, scope: GrantScope, name: &str) -> Result<()> {
        let is_allowed = self.user.permissions.allows(level, scope, name);
        let describe = || format!("the {} {}", scope.name(), printable(name.as_bytes()));
        self.require(is_allowed, level, describe)
    }

    /// Requires a grant for at least one object of a scope.
    pub fn any_in(self, level: AccessLevel, scope: GrantScope) -> Result<()> {
        let is_allowed = self.user.permissions.allows_any(level, scope);
        self.require(is_allowed, level, || format!("any {}", scope.name()))
    }

    fn key(self, level: AccessLevel, key: &[u8]) -> Result<()> {
        let is_allowed = self.user.permissions.allows_key(level, key);
        self.require(is_allowed, level, || format!("the key {}", printable(key)))
    }

    fn keys(self, level: AccessLevel, keys: &[Bytes]) -> Result<()> {
        for key in keys {
            self.key(level, key)?;
        }
        Ok(())
    }

    pub fn range(self, level: AccessLevel, range: &KeyRange) -> Result<()> {
        let describe = || match &range.end {
            None if range.start.is_empty() => "all keys".into(),
            None => format!("all keys from {}", printable(&range.start)),
            Some(end) => format!(
                "all keys from {} to {}",
                printable(&range.start),
                printable(end)
            ),
        };
        let is_allowed = self.user.permissions.allows_range(level, range);
        self.require(is_allowed, level, describe)
    }

    fn read_range(self, range: Option<&v1::KeyRange>) -> Result<()> {
        match range {
            Some(range) => self.range(Read, &unvalidated_range(range)),
            None => self.range(Read, &KeyRange::all()),
        }
    }

    /// Checks the ranges of a consumer. An empty list stands for all keys.
    pub(super) fn read_subscribed(self, ranges: &[v1::KeyRange]) -> Result<()> {
        if ranges.is_empty() {
            return self.range(Read, &KeyRange::all());
        }
        for range in ranges {
            self.range(Read, &unvalidated_range(range))?;
        }
        Ok(())
    }

    fn scan(self, page: &v1::ScanPageRequest) -> Result<()> {
        let Some(scan) = &page.scan else {
            return self.unrestricted();
        };
        let bounds = KeyRange::new(scan.start.clone(), scan.end.clone());
        // If no key is both within the bounds and under the prefix, the scan reads nothing.
        let Some(range) = bounds.intersect(&KeyRange::prefix(scan.prefix.clone())) else {
            return self.any_grant();
        };

        // A locking scan delays the writes of others.
        let is_locking = !page.lock_owner.is_empty();
        self.range(if is_locking { Write } else { Read }, &range)
    }

    fn batch(self, batch: &v1::BatchRequest) -> Result<()> {
        use v1::step::Step;
        // Even a batch that names no key requires a grant for some keys.
        self.any_in(Read, GrantScope::Keys)?;
        for condition in &batch.conditions {
            self.key(Read, &condition.key)?;
        }

        for step in batch.then.iter().chain(&batch.otherwise) {
            match &step.step {
                Some(Step::Get(key)) => self.key(Read, key)?,
                Some(Step::Put(put)) => self.key(Write, &put.key)?,
                Some(Step::Add(add)) => self.key(Write, &add.key)?,
                Some(Step::Delete(key)) => self.key(Write, key)?,
                None => self.unrestricted()?,
            }
        }
        Ok(())
    }

    /// Checks the reads and writes of a commit, but not its operations for features.
    fn commit_keys(self, commit: &v1::CommitRequest) -> Result<()> {
        use v1::write::Write as Kind;
        self.keys(Read, &commit.read_keys)?;
        for range in &commit.read_ranges {
            self.read_range(Some(range))?;
        }
        for range in &commit.delete_ranges {
            self.range(Write, &unvalidated_range(range))?;
        }

        for write in &commit.writes {
            match &write.write {
                Some(Kind::Put(put)) => self.key(Write, &put.key)?,
                Some(Kind::Add(add)) => self.key(Write, &add.key)?,
                Some(Kind::LeasedPut(put)) => self.key(Write, &put.key)?,
                Some(Kind::Delete(key)) => self.key(Write, key)?,
                None => self.unrestricted()?,
            }
        }
        Ok(())
    }

    fn consumer(self, what: Option<&v1::consumer_request::What>) -> Result<()> {
        use v1::consumer_request::What;
        match what {
            Some(What::Open(open)) => {
                self.named(Write, GrantScope::Consumer, &open.name)?;
                self.read_subscribed(&open.ranges)
            }
            Some(What::Acknowledge(acknowledge)) => {
                self.named(Write, GrantScope::Consumer, &acknowledge.name)
            }
            Some(What::Drop(name)) => self.named(Admin, GrantScope::Consumer, name),
            Some(What::List(_)) => self.any_in(Read, GrantScope::Consumer),
            None => self.unrestricted(),
        }
    }

    /// Checks the reset of an existing sink. Its checkpoint survives the reset, and can contain a key of its old ranges.
    pub fn reset_sink(self, old: &v1::ConsumerRecord) -> Result<()> {
        let is_allowed = self.read_subscribed(&old.ranges).is_ok();
        let describe = || format!("all keys of the consumer {}", old.name);
        self.require(is_allowed, Read, describe)
    }

    fn backup(self, what: Option<&v1::backup_request::What>) -> Result<()> {
        use v1::backup_request::What;
        match what {
            Some(
                What::Read(_)
                | What::Changes(_)
                | What::Divide(_)
                | What::Mark(_)
                | What::CompletedTs(_),
            ) => self.any_in(Read, GrantScope::Backup),
            Some(What::Protection(request)) => self.protection(request),
            _ => self.unrestricted(),
        }
    }

    /// Checks a request about *protections*, which keep old versions and changes from being deleted.
    fn protection(self, request: &v1::ProtectionRequest) -> Result<()> {
        // A request without an action lists all protections.
        if request.action() == v1::protection_request::Action::Unspecified {
            return self.any_in(Read, GrantScope::Cluster);
        }

        // A change needs the permission for the protection's owner, which has the form `KIND/NAME`, such as `sink/orders`.
        let (kind, name) = request.owner.split_once('/').unwrap_or_default();
        // `Read` is enough for backups, because it is the level that allows creating them.
        match OwnerKind::from_name(kind) {
            Some(OwnerKind::Backup | OwnerKind::Schedule) => self.any_in(Read, GrantScope::Backup),
            Some(OwnerKind::Sink) => self.named(Write, GrantScope::Consumer, name),
            _ => self.unrestricted(),
        }
    }
}

fn unvalidated_range(range: &v1::KeyRange) -> KeyRange {
    KeyRange::new(range.start.clone(), range.end.clone())
}
