//! Users, roles and quotas. [`kvorum_core::access`] decides what a user may do; this module applies it to requests.
//!
//! | Module | Responsible for |
//! | --- | --- |
//! | `record` | the record with all users and roles, on the leader of the system shard |
//! | `cache` | this node's copy of that record, which is never older than a second |
//! | `tokens`, `login` | signing tokens; checking passwords, and slowing down guesses |
//! | `quotas` | the connections and the request rate of each user |
//! | `lookup` | finding the index or the kind of saga to which a request refers |
//! | `check`, `check_sagas` | the permissions that each request needs |
//! | `filter` | removing what a user may not see from replies |
//! | `delegation` | forwarding requests on behalf of a user |

// In order of dependency: a module may only import modules above it. `tests/layers` checks this.

mod record;
mod tokens;

mod cache;
mod delegation;
mod login;
mod lookup;
mod quotas;

mod check;
mod check_sagas;
mod filter;

pub use cache::{RulesCache, UserRights};
pub use check::{RequestCheck, lacks};
pub use delegation::DelegatedClients;
pub use filter::{filter_error, filter_reply};
pub use login::Passwords;
pub use lookup::NameLookup;
pub use quotas::{QuotaPermit, Quotas};
pub use record::{CHANGE_RULES, GET_RULES, answer, change_rules};
pub use tokens::{issue_token, new_token_key};

use kvorum_rpc::v1::session_request::Request;
use kvorum_types::Result;

/// Checks that a user may make a request.
///
/// # Errors
///
/// `Denied` if a permission is missing. The errors of [`NameLookup`].
pub async fn authorize(check: RequestCheck<'_>, request: &Request) -> Result<()> {
    // These futures are boxed, so that they don't make the future of every request larger.
    match request {
        Request::Put(put) => check.write_key(&put.key),
        Request::Delete(delete) => check.write_key(&delete.key),
        Request::CompareAndSwap(swap) => check.write_key(&swap.key),
        Request::Add(add) => check.write_key(&add.key),
        Request::Get(get) => check.read_key(&get.key),
        Request::GetMany(get) => get.keys.iter().try_for_each(|key| check.read_key(key)),
        Request::Batch(batch) => check.batch(batch),
        Request::ScanPage(page) => check.scan(page.scan.as_ref()),
        Request::ChangesPage(page) => check.read_range(page.range.as_ref()),
        Request::Commit(commit)
            if commit.saga_starts.is_empty()
                && commit.saga_step.is_none()
                && commit.workflow_operations.is_empty() =>
        {
            check.commit_keys(commit)
        }
        Request::Commit(commit) => Box::pin(check.commit_with_sagas(commit)).await,
        Request::Consumer(request) => check.consumer(request.what.as_ref()),
        Request::IndexCatalogue(request) => check.index_catalogue(request.what.as_ref()),
        Request::IndexVersion(request) => Box::pin(check.index_version(request)).await,
        Request::SagaCatalogue(request) => check.saga_catalogue(request.what.as_ref()),
        Request::Saga(request) => Box::pin(check.saga(request.what.as_ref())).await,
        Request::Backup(request) => check.backup(request.what.as_ref()),
        Request::Lease(request) => check.lease(request.what),
        Request::Timestamp(_) | Request::Empty(_) => check.any_grant(),
    }
}
