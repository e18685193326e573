//! Sagas as a feature of a node. [`kvorum_saga_core`] computes their transitions, and [`kvorum_process_driver`] drives them.
//!
//! | Module | Responsible for |
//! | --- | --- |
//! | `catalogue`, `definition_cache` | definitions in the system shard, and this node's cache of them |
//! | `cached` | the copy of a saga in memory, its timer and its ready tasks |
//! | `wire` | conversions to protobuf |
//! | `reader`, `listing` | reading one saga, and lists of sagas and schedules, on any replica |
//! | `engine`, `engines` | the engine of one shard, and all engines of this node |
//! | `transition`, `start` | applying one event to a saga; starting a saga |
//! | `outbox` | messages between parent and child sagas |
//! | `schedules` | starting sagas at the times of a cron expression |
//! | `process` | the calls from the driver |
//! | `transactions` | users' transactions that start sagas or complete steps |
//! | `requests`, `permissions` | the requests of clients |

// An internal crate: only items that need an explanation have one, and it may refer to private items.
#![allow(missing_docs, rustdoc::private_intra_doc_links)]

mod cached;
mod catalogue;
mod definition_cache;
mod engine;
mod engines;
mod feature;
mod injected_bugs;
mod listing;
mod outbox;
mod permissions;
mod process;
mod reader;
mod requests;
mod schedule_guard;
mod schedules;
mod service;
mod start;
mod transactions;
mod transition;
mod tuning;
mod wire;

pub use feature::SagaFeature;
