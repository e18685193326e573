//! etcd's rules for ranges and transactions, as pure functions.

mod check;
mod cost;
mod range;

mod txn;

#[cfg(test)]
mod tests;

pub use check::{ReadWriteSet, accessed_keys, check_key, check_put, check_range, check_txn};
pub use cost::{MAX_TXN_OPERATIONS, TxnCost, check_budget, check_response, count_operations};
pub use range::RangeCollector;
pub use txn::{
    ChosenBranch, KeyValues, NeededRange, OmittedKeys, RangeScan, TxnEffects, choose,
    compared_ranges,
};
