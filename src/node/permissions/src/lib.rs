//! Users, roles and quotas. [`kvorum_access`] decides what a user may do; this crate applies it to requests.
//!
//! | Module | Responsible for |
//! | --- | --- |
//! | `record` | the record with all users and roles, on the leader of the system shard |
//! | `cache` | this node's copy of that record, which is never older than a second |
//! | `tokens`, `login` | signing tokens; checking passwords, and slowing down guesses |
//! | `quotas` | the connections and the request rate of each user |
//! | `check` | the permissions that each request needs |
//! | `filter` | removing what a user may not see from replies |
//! | `delegation` | forwarding requests on behalf of a user |

#![cfg_attr(test, allow(clippy::disallowed_methods, clippy::disallowed_types))]
// An internal crate: only items that need an explanation have one, and it may refer to private items.
#![allow(missing_docs, rustdoc::private_intra_doc_links)]

mod record;
mod tokens;

mod cache;
mod delegation;
mod login;
mod quotas;

mod check;
mod filter;
mod tuning;

pub use cache::RulesCache;
pub use check::RequestAuthorizer;
pub use delegation::DelegatedClients;
pub use filter::{
    filter_error, filter_map, filter_placed_shards, filter_reply, filter_status,
    sometimes_omit_leader,
};
pub use kvorum_gateway::{UserPermissions, lacks};
pub use login::PasswordAuthenticator;
pub use quotas::Quotas;
pub use record::{CHANGE_RULES, GET_RULES, RulesWriter, answer_get, change_rules};
pub use tokens::{TokenLifetime, issue_token, logout_of, new_token_key};
