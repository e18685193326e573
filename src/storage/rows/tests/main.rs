//! Tests of storage engines and of MVCC versions. They run on RocksDB too if the whole workspace is tested.

mod engines;
mod versions;
