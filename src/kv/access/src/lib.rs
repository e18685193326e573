//! Users, roles and their permissions.
//!
//! ```text
//! user "billing" --has--> role "orders" --grants--> write keys "order/"
//!                                       --grants--> read index "orders_*"
//! ```
//!
//! [`AccessRules`] contains all users and roles of a cluster, and is stored as one record. [`Permissions`] combines
//! the grants of one user, and decides what this user may do.

#![allow(missing_docs)] // An internal crate: only items that need an explanation have one.
#![cfg_attr(test, allow(clippy::disallowed_methods, clippy::disallowed_types))]

mod boundaries;
mod grant;
mod identity;
mod logouts;
mod permissions;
mod rules;

pub use boundaries::HiddenKeys;
pub use grant::{AccessLevel, Grant, GrantScope};
pub use identity::{AcceptedCertificates, KeyFingerprint, UserIdentity, name_of_account};
pub use logouts::{Logout, RevokedTokens, TokenId};
pub use permissions::Permissions;
pub use rules::{
    AccessChange, AccessRules, NODE_USER, NameCollisions, ROOT_USER, RevokedAccess, TokenKey,
    UserQuota, UserRecord, check_user_name,
};
