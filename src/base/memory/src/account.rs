//! The pool of memory for calls, and how it is shared between accounts.
//!
//! An account can have half of the memory that the other accounts leave. The top of the pool is kept for small
//! reservations, so that small calls pass even if many accounts have used up their shares:
//!
//! ```text
//! 0                                      13/16               15/16                      1
//! |------------ any reservation ------------|-- small ones only --|-- of idle accounts only --|
//! ```
//!
//! That half is the account's *share*. An account is *idle* while it uses almost nothing. A user's *quota* is a further,
//! optional limit that an administrator sets.
//!
//! An *account* belongs to a user, a connection, or the node itself. A *reservation* is memory that is counted for an
//! account until it is dropped. Whether a reservation may grow depends on these limits:
//!
//! | Reservation | Account | The pool may fill up to | The account may use |
//! | --- | --- | --- | --- |
//! | small | idle | all of it | no limit |
//! | small | not idle | 15/16 | its share, plus 1/32 of the pool |
//! | large and brief | idle | 15/16 | no limit |
//! | any other | any | 13/16 | its share |
//! | overdraft, tried first | any | 13/16 | its share, plus 1/8 of the pool |
//! | brief, with the [turn](crate::read_steps), tried first | any | 14/16 | its share, plus 3/16 of the pool |
//! | any, tried first | [own work](crate::own_work), below its guarantee | no limit | no limit |
//! | small, tried first | own work | all of it | half of the pool |

use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed, Ordering::SeqCst};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

use crate::fair_semaphore::FairSemaphore;
use crate::own_work::{self, OwnWork};
use crate::read_steps::ReadTurn;
use crate::tuning;
use kvorum_types::Error;

kvorum_types::named_enum! {
    /// What memory is reserved for. The names are labels in the metrics.
    #[derive(Clone, Copy, PartialEq, Eq, Debug)]
    pub enum Purpose {
        /// The buffers of connections.
        Connections = "connections",
        /// Requests, from their arrival until they have been executed.
        Requests = "requests",
        /// The data that calls have read.
        Results = "results",
        /// Encoded responses that have not been sent yet.
        Responses = "responses",
        /// The state and the queues of long-lived streams.
        Streams = "streams",
        /// What features keep in memory between calls, and can load or compute again.
        Caches = "caches",
    }
}

/// Which limits apply to a reservation.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReservationMode {
    Normal,
    /// Covers the largest possible result of a read, and is held only while this read runs. An idle account may take a
    /// large one from the part of the pool for small reservations.
    Brief,
    /// Like `Brief`, for the call that has its account's turn. It may exceed the share, and overtakes all waiters.
    BriefWithTurn,
    /// For a call that has already taken effect. It may exceed the account's quota, and its share by an eighth of the pool.
    Overdraft,
}

/// A request for more memory.
#[derive(Clone, Copy)]
pub(crate) struct MemoryRequest {
    pub purpose: Purpose,
    pub mode: ReservationMode,
    pub more_bytes: usize,
    /// The size of the reservation that grows.
    pub held_bytes: usize,
    /// The size of the other reservations of the same call, as far as they are known.
    pub call_bytes: usize,
}

impl MemoryRequest {
    fn is_small(&self) -> bool {
        self.held_bytes.saturating_add(self.more_bytes) <= tuning::SMALL_RESERVATION_BYTES
    }

    fn is_brief(&self) -> bool {
        matches!(
            self.mode,
            ReservationMode::Brief | ReservationMode::BriefWithTurn
        )
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ExceededLimit {
    /// The reservation would not fit even into an empty pool.
    TooLarge,
    /// The account's other calls have used up its quota.
    Quota,
    /// The account has used up its share, or the pool is too full for this kind of reservation.
    Share,
}

#[derive(Default)]
struct MemoryPool {
    size_bytes: usize,
    used_bytes: AtomicUsize,
    /// The part of `used_bytes` that belongs to the node, and not to a user or a connection.
    node_bytes: AtomicUsize,
    purpose_bytes: [AtomicUsize; Purpose::ALL.len()],
    /// Held while a large reservation is checked and made. Small ones can only exceed a limit slightly.
    deciding: Mutex<()>,
    refused_at: Mutex<Option<Instant>>,
    waiters: AtomicUsize,
    released: Notify,
    next_account_id: AtomicUsize,
    threads: OnceLock<FairSemaphore>,
}

/// The memory for all calls of a node.
pub struct MemoryLimit {
    node: MemoryAccount,
    own_work: [MemoryAccount; OwnWork::COUNT],
    users: Mutex<HashMap<String, MemoryAccount>>,
}

impl MemoryLimit {
    /// Creates a pool of `size_bytes`.
    pub fn new(size_bytes: usize) -> Self {
        let pool = Arc::new(MemoryPool {
            size_bytes,
            ..MemoryPool::default()
        });
        let account = |owner| MemoryAccount::new(pool.clone(), owner);
        Self {
            node: account(AccountOwner::Node),
            own_work: std::array::from_fn(|_| account(AccountOwner::OwnWork)),
            users: Mutex::default(),
        }
    }

    /// Returns the account for memory that has another limit, such as caches and connections. Its reservations always
    /// succeed, and leave less for the others.
    pub fn node_account(&self) -> &MemoryAccount {
        &self.node
    }

    /// Returns the account for a kind of the node's own work.
    pub fn own_account(&self, work: OwnWork) -> &MemoryAccount {
        &self.own_work[work as usize]
    }

    /// Returns the account of a user.
    pub fn user_account(&self, name: &str) -> MemoryAccount {
        let mut users = self.users.lock();
        if let Some(account) = users.get(name) {
            return account.clone();
        }
        let account = MemoryAccount::new(
            self.node.0.pool.clone(),
            AccountOwner::User(name.to_owned()),
        );
        users.insert(name.to_owned(), account.clone());
        account
    }

    /// Creates an account for a connection.
    pub fn connection_account(&self) -> MemoryAccount {
        MemoryAccount::new(self.node.0.pool.clone(), AccountOwner::Connection)
    }

    /// Returns the number of bytes that are reserved for a purpose.
    pub fn used_bytes(&self, purpose: Purpose) -> usize {
        self.node.0.pool.purpose_bytes[purpose as usize].load(Relaxed)
    }
}

enum AccountOwner {
    Node,
    OwnWork,
    User(String),
    Connection,
}

struct AccountState {
    id: usize,
    pool: Arc<MemoryPool>,
    owner: AccountOwner,
    used_bytes: AtomicUsize,
    /// 0 if there is no quota.
    quota_bytes: AtomicUsize,
    /// The queues for large and for small reservations. Only the first waiter of a queue watches the pool.
    large_queue: tokio::sync::Mutex<()>,
    small_queue: tokio::sync::Mutex<()>,
    read_turn: ReadTurn,
}

/// The memory that one user or connection has reserved. Clones refer to the same account.
#[derive(Clone)]
pub struct MemoryAccount(Arc<AccountState>);

impl MemoryAccount {
    fn new(pool: Arc<MemoryPool>, owner: AccountOwner) -> Self {
        let id = pool.next_account_id.fetch_add(1, Relaxed);
        Self(Arc::new(AccountState {
            id,
            pool,
            owner,
            used_bytes: AtomicUsize::new(0),
            quota_bytes: AtomicUsize::new(0),
            large_queue: Default::default(),
            small_queue: Default::default(),
            read_turn: ReadTurn::default(),
        }))
    }

    /// Sets the quota, or removes it if `quota_bytes` is 0. A call gets no memory while the account's other calls
    /// use at least this much.
    pub fn set_quota(&self, quota_bytes: usize) {
        self.0.quota_bytes.store(quota_bytes, Relaxed);
    }

    /// Returns a number that no other account of the node has.
    pub fn id(&self) -> usize {
        self.0.id
    }

    /// Whether this is the node's account, or one for its own work.
    pub fn belongs_to_node(&self) -> bool {
        matches!(self.0.owner, AccountOwner::Node | AccountOwner::OwnWork)
    }

    pub(crate) fn read_turn(&self) -> &ReadTurn {
        &self.0.read_turn
    }

    /// Returns the limit on threads for long work, which all accounts of the node share. Only the first call uses `count`.
    pub fn threads(&self, count: fn() -> usize) -> &FairSemaphore {
        self.0
            .pool
            .threads
            .get_or_init(|| FairSemaphore::new(count()))
    }

    /// Returns the most that an account can ever reserve.
    pub fn max_bytes(&self) -> usize {
        self.0.pool.size_bytes / 2
    }

    /// Whether the account has only a few small calls in progress. The node's own account always counts as idle.
    pub fn is_idle(&self) -> bool {
        self.0.used_bytes.load(Relaxed) <= tuning::IDLE_ACCOUNT_BYTES
    }

    /// Whether any account of the node has been refused memory recently.
    pub fn is_memory_short(&self) -> bool {
        self.0
            .pool
            .refused_at
            .lock()
            .is_some_and(|at| at.elapsed() < tuning::SHORTAGE_TIME)
    }

    pub(crate) fn add(&self, purpose: Purpose, size_bytes: usize) {
        for counter in self.counters(purpose) {
            counter.fetch_add(size_bytes, SeqCst);
        }
    }

    pub(crate) fn subtract(&self, purpose: Purpose, size_bytes: usize) {
        for counter in self.counters(purpose) {
            counter.fetch_sub(size_bytes, SeqCst);
        }
        if self.0.pool.waiters.load(SeqCst) > 0 {
            self.0.pool.released.notify_waiters();
        }
    }

    pub(crate) fn relabel(&self, from: Purpose, to: Purpose, size_bytes: usize) {
        self.0.pool.purpose_bytes[from as usize].fetch_sub(size_bytes, Relaxed);
        self.0.pool.purpose_bytes[to as usize].fetch_add(size_bytes, Relaxed);
    }

    pub(crate) fn is_same(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }

    fn counters(&self, purpose: Purpose) -> impl Iterator<Item = &AtomicUsize> {
        let AccountState {
            pool,
            owner,
            used_bytes,
            ..
        } = &*self.0;
        let own = (!matches!(owner, AccountOwner::Node)).then_some(used_bytes);
        let node = self.belongs_to_node().then_some(&pool.node_bytes);
        let totals = [&pool.used_bytes, &pool.purpose_bytes[purpose as usize]];
        own.into_iter().chain(node).chain(totals)
    }

    pub(crate) fn try_add(&self, request: MemoryRequest) -> Result<(), ExceededLimit> {
        let _deciding = if request.is_small() {
            None
        } else {
            Some(self.0.pool.deciding.lock())
        };
        let checked = self.check(request);
        match checked {
            Ok(()) => self.add(request.purpose, request.more_bytes),
            Err(ExceededLimit::Share) => *self.0.pool.refused_at.lock() = Some(Instant::now()),
            Err(ExceededLimit::Quota | ExceededLimit::TooLarge) => {}
        }
        checked
    }

    fn check(&self, request: MemoryRequest) -> Result<(), ExceededLimit> {
        let pool = &self.0.pool;
        let MemoryRequest {
            mode,
            more_bytes,
            held_bytes,
            ..
        } = request;
        if matches!(self.0.owner, AccountOwner::Node) || more_bytes == 0 {
            return Ok(());
        }
        let own_bytes = self.0.used_bytes.load(SeqCst);
        if matches!(self.0.owner, AccountOwner::OwnWork) {
            let is_guaranteed = own_bytes < own_work::guaranteed_bytes(pool.size_bytes);
            let is_free = pool.used_bytes.load(SeqCst) + more_bytes <= pool.size_bytes;
            let may_pass_large = request.is_small() && own_bytes < self.max_bytes() && is_free;
            if is_guaranteed || may_pass_large {
                return Ok(());
            }
        } else if held_bytes.saturating_add(more_bytes) > self.max_bytes() {
            return Err(ExceededLimit::TooLarge);
        }

        let all_bytes = pool.used_bytes.load(SeqCst);
        let others_bytes = all_bytes.saturating_sub(own_bytes);
        let share_bytes = pool.size_bytes.saturating_sub(others_bytes) / 2;
        let fits_below = |sixteenths| all_bytes + more_bytes <= pool.size_bytes / 16 * sixteenths;
        let fits_share_plus =
            |extra_bytes: usize| own_bytes + more_bytes <= share_bytes + extra_bytes;

        // An overdraft ignores the quota.
        let is_overdraft = mode == ReservationMode::Overdraft;
        if is_overdraft && fits_below(13) && fits_share_plus(pool.size_bytes / 8) {
            return Ok(());
        }
        self.check_quota(request)?;

        // This is enough for the largest result of a call, and for one further step.
        let turn_bytes = pool.size_bytes / 16 * 3;
        let has_turn = mode == ReservationMode::BriefWithTurn;
        if has_turn && fits_below(14) && fits_share_plus(turn_bytes) {
            return Ok(());
        }

        // The smaller a reservation and its account, the more of the pool it may use.
        let is_idle = own_bytes <= tuning::IDLE_ACCOUNT_BYTES;
        let fits = if request.is_small() && is_idle {
            // These may use the whole pool. The node's accounts could fill it, so their memory doesn't count here.
            all_bytes + more_bytes <= pool.size_bytes + pool.node_bytes.load(Relaxed)
        } else if request.is_small() {
            // The call with the turn must not lock out the small calls of its account.
            let extra_bytes = pool.size_bytes / 32;
            let fits_beside_turn =
                || self.0.read_turn.is_taken() && fits_share_plus(turn_bytes + extra_bytes);
            fits_below(15) && (fits_share_plus(extra_bytes) || fits_beside_turn())
        } else if is_idle && request.is_brief() {
            fits_below(15)
        } else {
            fits_below(13) && fits_share_plus(0)
        };
        if fits {
            Ok(())
        } else {
            Err(ExceededLimit::Share)
        }
    }

    pub(crate) fn check_quota(&self, request: MemoryRequest) -> Result<(), ExceededLimit> {
        // The quota applies to the account's other calls, so that a single call is never too large for it.
        let call_bytes = request.held_bytes + request.call_bytes;
        let other_bytes = self.0.used_bytes.load(SeqCst).saturating_sub(call_bytes);
        let quota_bytes = self.0.quota_bytes.load(Relaxed);
        if quota_bytes > 0 && other_bytes >= quota_bytes {
            return Err(ExceededLimit::Quota);
        }
        Ok(())
    }

    /// Checks that a brief reservation may be kept for the result of its read.
    ///
    /// An idle account gets a large brief reservation up to 15/16 of the pool, in the part that is meant for small ones.
    /// If many accounts kept such reservations, they would fill this part. So a large one is refused here if more than
    /// 14/16 of the pool are in use.
    pub(crate) fn check_kept(&self, request: MemoryRequest) -> Result<(), ExceededLimit> {
        let is_full = self.0.pool.used_bytes.load(SeqCst) > self.0.pool.size_bytes / 16 * 14;
        let is_exempt = request.is_small() || self.belongs_to_node();
        if is_full && !is_exempt {
            Err(ExceededLimit::Share)
        } else {
            Ok(())
        }
    }

    /// Like `try_add`, but waits for up to `timeout`. The waiters of an account are served in order. A brief request
    /// doesn't wait for the quota.
    pub(crate) async fn add_within(
        &self,
        request: MemoryRequest,
        timeout: Duration,
    ) -> Result<(), ExceededLimit> {
        let pool = &self.0.pool;
        let queue = if request.mode == ReservationMode::BriefWithTurn {
            None
        } else if request.is_small() {
            Some(&self.0.small_queue)
        } else {
            Some(&self.0.large_queue)
        };
        let is_final = |result: &Result<(), ExceededLimit>| match result {
            Ok(()) | Err(ExceededLimit::TooLarge) => true,
            Err(ExceededLimit::Quota) => request.is_brief(),
            Err(ExceededLimit::Share) => false,
        };

        // A request must not overtake the account's waiters, even if it would fit.
        let is_first = queue.is_none_or(|queue| queue.try_lock().is_ok());
        let mut result = if is_first {
            self.try_add(request)
        } else {
            let refusal = self.check(request).err();
            Err(refusal.unwrap_or(ExceededLimit::Share))
        };
        if is_final(&result) {
            return result;
        }

        let deadline = Instant::now() + timeout;
        let wait = async {
            let _guard = match queue {
                Some(queue) => Some(queue.lock().await),
                None => None,
            };
            let _waiter = PoolWaiter::new(pool);
            loop {
                let released = pool.released.notified();
                result = self.try_add(request);
                if is_final(&result) {
                    return;
                }
                // Retry periodically even if nothing is released. Each refusal for lack of memory renews `refused_at`, so
                // `is_memory_short` stays true during the wait.
                let _ = tokio::time::timeout(tuning::RECHECK_INTERVAL, released).await;
            }
        };
        // After a timeout, `result` is the last refusal.
        let _ = Box::pin(timeout_at(deadline, wait)).await;
        result
    }

    pub(crate) fn explain(&self, exceeded: ExceededLimit, request: MemoryRequest) -> Error {
        let needed_kib = request
            .held_bytes
            .saturating_add(request.more_bytes)
            .div_ceil(1024);
        let owner = match &self.0.owner {
            AccountOwner::User(name) => format!("user {name}"),
            AccountOwner::Node | AccountOwner::OwnWork => "this kind of internal work".to_owned(),
            AccountOwner::Connection => "this connection".to_owned(),
        };
        let message = match exceeded {
            ExceededLimit::TooLarge => {
                return Error::invalid(format!(
                    "the call needs {} MiB of memory, but the budget of a call is {} MiB on this node. Nothing was \
                     done: send or read fewer keys at once, or raise --memory-mib",
                    needed_kib.div_ceil(1024),
                    self.max_bytes() >> 20
                ));
            }
            ExceededLimit::Quota => format!(
                "{owner} has reached the quota of {} MiB for requests in progress on this node. Nothing was done: \
                 retry later, or raise the quota with `kvorum user set-quota`",
                self.0.quota_bytes.load(Relaxed) >> 20
            ),
            ExceededLimit::Share => format!(
                "the node has no memory for this call: it needs {needed_kib} KiB, {owner} uses {} MiB, and all \
                 calls use {} of {} MiB. Nothing was done: retry later, with fewer calls at once",
                self.0.used_bytes.load(Relaxed) >> 20,
                self.0.pool.used_bytes.load(Relaxed) >> 20,
                self.0.pool.size_bytes >> 20
            ),
        };
        Error::overloaded(message).retry_after(tuning::OVERLOAD_RETRY_PAUSE)
    }
}

/// Counts a task that must be woken when memory is returned.
struct PoolWaiter<'a>(&'a MemoryPool);

impl<'a> PoolWaiter<'a> {
    fn new(pool: &'a MemoryPool) -> Self {
        pool.waiters.fetch_add(1, SeqCst);
        Self(pool)
    }
}

impl Drop for PoolWaiter<'_> {
    fn drop(&mut self) {
        self.0.waiters.fetch_sub(1, SeqCst);
    }
}

#[cfg(test)]
mod tests;
