//! Reserves the memory for the reply to a request: for the largest possible reply before the request runs, and for the
//! actual reply afterwards. Each byte counts twice, because encoding copies it.
//!
//! If there is no memory for the reply to a read, the reply is dropped, and the read fails as overloaded. A write has
//! already taken effect, so its reply may exceed the caller's share of the memory. If even that is not enough, the write
//! fails as undetermined.
//!
//! ```text
//! ReplyEstimate::of -> ReplyMemory::reserve -> the request runs -> ReplyMemory::settle
//! ```
//!
//! The memory counts towards the caller's *account*, whose *share* is half of the memory that the other accounts leave.
//! `CallMemory::current` is the scope of the running request. Background work has no account, and so no limit here.
//!
//! An *item* is a key or a value in a reply.

use std::time::Duration;

use bytes::Bytes;

use kvorum_memory::{CallMemory, MemoryAccount, Purpose, Reservation};
use kvorum_protocol::feature::{self, RequestEffect};
use kvorum_protocol::v1::session_reply::Reply;
use kvorum_protocol::v1::session_request::Request;
use kvorum_protocol::v1::{
    self, backup_request, before_image, consumer_request, step, step_result,
};
use kvorum_types::{Error, Result, limits};

/// The memory for a request in addition to its data. It includes a reply of up to `SMALL_REPLY_BYTES`.
pub const REQUEST_OVERHEAD_BYTES: usize = 4 * 1024;
const SMALL_REPLY_BYTES: usize = 1024;
const REPLY_COPIES: usize = 2;
/// The memory for a key or a value in addition to its bytes.
const ITEM_OVERHEAD_BYTES: usize = 128;
/// The memory for the largest page. A page includes the value with which it reaches `MAX_PAGE_BYTES`, so it can exceed this
/// limit by one value.
const PAGE_BYTES: usize =
    REPLY_COPIES * (limits::MAX_PAGE_BYTES + limits::MAX_VALUE_BYTES) + 64 * 1024;

/// What is known about the reply to a request before it runs.
#[derive(Clone, Copy)]
pub struct ReplyEstimate {
    /// The memory to reserve in advance. It is 0 if the reply is usually small.
    reserved_bytes: usize,
    /// Whether the request changes nothing, so that it can fail as overloaded after it has run.
    is_read: bool,
    /// For a request that waits for new changes: the timestamp after which they begin.
    awaited_after_ts: Option<u64>,
}

impl ReplyEstimate {
    /// The estimate for any read of up to a page.
    pub const PAGE: Self = Self::read(PAGE_BYTES);
    /// The estimate for a request that may change data. Its reply is usually small.
    const WRITE: Self = Self {
        reserved_bytes: 0,
        is_read: false,
        awaited_after_ts: None,
    };

    const fn read(reserved_bytes: usize) -> Self {
        Self {
            reserved_bytes,
            is_read: true,
            awaited_after_ts: None,
        }
    }

    pub fn of(request: &Request) -> Self {
        match request {
            Request::Get(_) | Request::Lock(_) => Self::read(0),
            Request::GetMany(many) => Self::of_keys(many.keys.len()),
            Request::ScanPage(_) => Self::PAGE,
            Request::Batch(batch) => Self::of_batch(batch),
            Request::ChangesPage(page) if page.count_only => Self::read(0),
            // Without an end, the request waits for new changes. It must not hold memory meanwhile.
            Request::ChangesPage(page) if page.up_to_ts == 0 => Self {
                awaited_after_ts: Some(page.after_ts),
                ..Self::read(0)
            },
            Request::ChangesPage(_) => Self::read(limits::MAX_MESSAGE_BYTES),
            Request::Backup(backup) => Self::of_backup(backup),
            Request::Consumer(consumer) => match consumer.what {
                Some(consumer_request::What::List(_)) => Self::PAGE,
                _ => Self::WRITE,
            },
            _ => match feature::effect(request) {
                RequestEffect::ReadsPage => Self::PAGE,
                RequestEffect::Reads => Self::read(0),
                RequestEffect::MayChange => Self::WRITE,
            },
        }
    }

    fn of_keys(key_count: usize) -> Self {
        // The reply ends with the shard in which it reaches the size of a page. That shard can add a whole page.
        const MAX_VALUES_BYTES: usize = 2 * limits::MAX_PAGE_BYTES + limits::MAX_VALUE_BYTES;
        let value_bytes = key_count.saturating_mul(limits::MAX_VALUE_BYTES);
        // A record also has metadata.
        let item_bytes = key_count.min(limits::MAX_GET_KEYS) * 2 * ITEM_OVERHEAD_BYTES;
        Self::read(REPLY_COPIES * value_bytes.min(MAX_VALUES_BYTES) + item_bytes + 64 * 1024)
    }

    fn of_backup(backup: &v1::BackupRequest) -> Self {
        use backup_request::What;
        use v1::protection_request::Action;
        match &backup.what {
            Some(What::Read(_) | What::Changes(_) | What::Divide(_)) => Self::PAGE,
            // A request without an action lists all protections.
            Some(What::Protection(request)) if request.action() == Action::Unspecified => {
                Self::PAGE
            }
            _ => Self::WRITE,
        }
    }

    fn of_batch(batch: &v1::BatchRequest) -> Self {
        let then_gets = count_gets(&batch.then);
        let otherwise_gets = count_gets(&batch.otherwise);
        let has_only_gets =
            then_gets == batch.then.len() && otherwise_gets == batch.otherwise.len();

        // Only one of the two branches runs.
        let max_gets = then_gets.max(otherwise_gets);
        let value_bytes = max_gets.saturating_mul(limits::MAX_VALUE_BYTES);
        Self {
            reserved_bytes: REPLY_COPIES * value_bytes.min(limits::MAX_BATCH_RESULT_BYTES),
            is_read: has_only_gets,
            awaited_after_ts: None,
        }
    }
}

fn count_gets(steps: &[v1::Step]) -> usize {
    let is_get = |step: &&v1::Step| matches!(step.step, Some(step::Step::Get(_)));
    steps.iter().filter(is_get).count()
}

/// The memory for one reply.
pub struct ReplyMemory {
    reserved: Reservation,
    /// How long the request may wait for the memory.
    timeout: Duration,
}

impl ReplyMemory {
    pub fn new(account: &MemoryAccount, timeout: Duration) -> Self {
        Self {
            reserved: account.reservation(Purpose::Results),
            timeout,
        }
    }

    /// Waits for the memory that the request needs in advance.
    pub async fn reserve(&mut self, estimate: ReplyEstimate) -> Result<()> {
        if estimate.reserved_bytes == 0 {
            return Ok(());
        }

        let call = CallMemory::current();
        let reserved =
            Box::pin(call.reserve_for_read(estimate.reserved_bytes, self.timeout)).await?;
        // Outside of a call, nothing was reserved.
        if call.account().is_some() {
            self.reserved.merge(reserved);
        }
        Ok(())
    }

    pub fn release(&mut self) {
        self.reserved.shrink_to(0);
    }

    /// Changes the reservation to the actual size of a reply. Without enough memory, drops the reply and returns an error,
    /// except that a request that has waited for new changes gets an empty page.
    pub fn settle(&mut self, estimate: ReplyEstimate, mut reply: Reply) -> Result<Reply> {
        let encoded_bytes = reply.encoded_len();
        if encoded_bytes <= SMALL_REPLY_BYTES {
            self.release();
            return Ok(reply);
        }

        let size_bytes = memory_of(&mut reply, encoded_bytes);
        let reserved = if estimate.is_read {
            self.reserved.keep_result(size_bytes)
        } else {
            self.keep_reply_of_write(&reply, size_bytes, encoded_bytes)
        };
        match reserved {
            Ok(()) => Ok(reply),
            Err(error) => {
                self.release();
                empty_page_after_wait(estimate, reply).ok_or(error)
            }
        }
    }

    /// Reserves `size_bytes` for the reply to a request that may have taken effect, even beyond the caller's share.
    fn keep_reply_of_write(
        &mut self,
        reply: &Reply,
        size_bytes: usize,
        encoded_bytes: usize,
    ) -> Result<()> {
        self.reserved.shrink_to(size_bytes);
        let missing_bytes = size_bytes - self.reserved.size_bytes();

        // A write that has taken effect must fail as undetermined. A swap that didn't happen can fail like a read.
        let has_no_effect = matches!(reply, Reply::CompareAndSwap(swap) if !swap.swapped);
        match self.reserved.overdraw(missing_bytes) {
            Ok(()) => Ok(()),
            Err(error) if has_no_effect => Err(error),
            Err(_) => Err(dropped(encoded_bytes)),
        }
    }

    /// Keeps the memory reserved for a reply that is not sent over the network, but returned to code on this node.
    ///
    /// That code may keep some items and drop the others. So each item gets its part of the reservation, which is returned
    /// when the item is dropped. If the reply has no items, the current call keeps the whole reservation instead.
    pub fn hand_over(mut self, reply: &mut Reply) {
        if self.reserved.size_bytes() == 0 {
            return;
        }
        let mut has_items = false;
        visit_items(reply, &mut |item| {
            has_items = true;
            let part = self
                .reserved
                .split_off(REPLY_COPIES * item.len() + ITEM_OVERHEAD_BYTES);
            *item = part.attach(std::mem::take(item));
        });
        if !has_items {
            CallMemory::current().charge_reserved(self.reserved);
        }
    }
}

/// Returns `reply` without its changes if the request has waited for new changes, and `None` for any other request.
///
/// Such a request reserves nothing in advance, so a lack of memory must not fail it. The empty page leaves the client's
/// position unchanged. The client then asks for the changes with another request, which reserves its memory in advance.
fn empty_page_after_wait(estimate: ReplyEstimate, reply: Reply) -> Option<Reply> {
    let after_ts = estimate.awaited_after_ts?;
    let Reply::ChangesPage(mut page) = reply else {
        return None;
    };
    page.transactions = Vec::new();
    page.through_ts = after_ts;
    Some(Reply::ChangesPage(page))
}

/// Whether the current caller has no memory for a reply with the largest value.
pub fn lacks_memory_for_a_value() -> bool {
    let call = CallMemory::current();
    let Some(account) = call.account() else {
        return false;
    };

    // These checks are cheaper than trying a reservation.
    if account.is_idle() || !account.is_memory_short() {
        return false;
    }
    let size_bytes = REPLY_COPIES * limits::MAX_VALUE_BYTES;
    call.reserve(Purpose::Results, size_bytes).is_err()
}

/// Sets the memory quota of the current caller. 0 means that there is none.
pub fn set_quota(quota_bytes: usize) {
    if let Some(account) = CallMemory::current().account() {
        account.set_quota(quota_bytes);
    }
}

/// Returns the memory for a reply, its structs and its encoded copy.
fn memory_of(reply: &mut Reply, encoded_bytes: usize) -> usize {
    let mut size_bytes = REPLY_COPIES * encoded_bytes;
    match reply {
        // Visiting the rows would decode them.
        Reply::ScanPage(page) => size_bytes += page.rows.max_items() * ITEM_OVERHEAD_BYTES,
        _ => visit_items(reply, &mut |_| size_bytes += ITEM_OVERHEAD_BYTES),
    }

    // The bounds of a range are often much shorter than their structs.
    if let Reply::Consumer(list) = reply {
        for consumer in &list.consumers {
            size_bytes += 2 * ITEM_OVERHEAD_BYTES * consumer.ranges.len();
        }
    }
    size_bytes
}

fn dropped(size_bytes: usize) -> Error {
    Error::undetermined(format!(
        "the request was executed, but the node has no memory for its reply of {size_bytes} bytes. Read earlier \
         replies, and make fewer calls at once"
    ))
}

/// Visits all keys and values in a reply that are not empty.
fn visit_items(reply: &mut Reply, visit: &mut dyn FnMut(&mut Bytes)) {
    fn value(record: &mut Option<v1::Record>) -> Option<&mut Bytes> {
        record.as_mut().map(|record| &mut record.value)
    }
    let mut visit = |item: Option<&mut Bytes>| {
        if let Some(item) = item
            && !item.is_empty()
        {
            visit(item);
        }
    };
    match reply {
        Reply::Get(get) => visit(value(&mut get.record)),
        Reply::CompareAndSwap(swap) => visit(value(&mut swap.current)),
        Reply::Lock(v1::LockReply { records, .. })
        | Reply::GetMany(v1::GetManyReply { records, .. }) => {
            for entry in records {
                visit(value(&mut entry.record));
            }
        }
        Reply::Batch(batch) => {
            for result in &mut batch.results {
                if let Some(step_result::Result::Got(got)) = &mut result.result {
                    visit(value(&mut got.record));
                }
            }
        }
        Reply::ScanPage(page) => {
            for row in page.rows.decoded_mut() {
                visit(Some(&mut row.key));
                visit(value(&mut row.record));
            }
        }
        Reply::ChangesPage(page) => {
            let transactions = page.transactions.iter_mut();
            for change in transactions.flat_map(|transaction| &mut transaction.changes) {
                visit(Some(&mut change.key));
                visit(change.value.as_mut());
                visit(value(&mut change.replaced));
                if let Some(before) = &mut change.before
                    && let Some(before_image::Image::Value(old_value)) = &mut before.image
                {
                    visit(Some(old_value));
                }
            }
        }
        other => feature::visit_kept_keys(other, |key| visit(Some(key))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_memory::MemoryLimit;
    use kvorum_types::ErrorKind;

    fn record(size_bytes: usize) -> Option<v1::Record> {
        Some(v1::Record {
            value: vec![0; size_bytes].into(),
            ..Default::default()
        })
    }

    #[test]
    fn a_value_keeps_its_memory_until_it_is_dropped() {
        let limit = MemoryLimit::new(1 << 20);
        let mut memory = ReplyMemory::new(&limit.connection_account(), Duration::ZERO);
        let get = Reply::Get(v1::GetReply {
            record: record(5000),
            read_info: None,
        });
        let mut reply = memory.settle(ReplyEstimate::read(0), get).expect("fits");
        memory.hand_over(&mut reply);
        assert_eq!(
            limit.used_bytes(Purpose::Results),
            REPLY_COPIES * 5000 + ITEM_OVERHEAD_BYTES
        );
        drop(reply);
        assert_eq!(limit.used_bytes(Purpose::Results), 0);
    }

    #[test]
    fn only_a_request_without_effect_is_reported_as_not_done() {
        let account = MemoryLimit::new(1 << 20).connection_account();
        let mut others = account.reservation(Purpose::Responses);
        others.force_size(1 << 20);
        let got = step_result::Result::Got(v1::MaybeRecord {
            record: record(100_000),
        });
        let reply = v1::BatchReply {
            results: vec![v1::StepResult { result: Some(got) }],
            ..Default::default()
        };
        let kinds = [ReplyEstimate::read(0), ReplyEstimate::WRITE].map(|estimate| {
            let settled = ReplyMemory::new(&account, Duration::ZERO)
                .settle(estimate, Reply::Batch(reply.clone()));
            settled.expect_err("no memory").kind
        });
        assert_eq!(kinds, [ErrorKind::Unavailable, ErrorKind::Undetermined]);
    }
}
