//! etcd's rules for ranges and transactions, as pure functions.

mod check;
mod range;
mod txn;

pub use check::{check_delete, check_put, check_range, check_txn};
pub use range::RangeCollector;
pub use txn::{ChosenBranch, KeyValues, NeededRange, TxnEffects, check_cost, choose, compared_ranges};
