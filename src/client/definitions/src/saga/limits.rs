//! The limits of sagas.

/// The maximum number of saga operations in a transaction. Each saga that the transaction starts is one
/// operation, and a saga step that it executes is another one.
pub const MAX_TXN_SAGAS: usize = 100;
/// The maximum number of steps in a saga.
pub const MAX_SAGA_STEPS: usize = 256;
/// The maximum size of a saga definition, in bytes of JSON.
pub const MAX_SAGA_DEFINITION_BYTES: usize = 256 * 1024;
/// The longest wait that a saga definition may specify: ten years, in milliseconds.
pub const MAX_SAGA_WAIT_MS: u64 = 10 * 365 * 24 * 60 * 60 * 1_000;
/// The maximum length of a saga id in bytes, without the suffixes of child sagas.
pub const MAX_SAGA_ID_BYTES: usize = 200;
/// The maximum number of levels of child sagas below a saga.
pub const MAX_SAGA_DEPTH: usize = 16;
/// The maximum size of a saga's input, a step's output or a signal's payload, in bytes. The same limit
/// applies to the total size of a saga's signals that no step has consumed yet.
pub const MAX_SAGA_PAYLOAD_BYTES: usize = 256 * 1024;
/// The maximum total size of a saga's input, its outputs, and the signals that no step has consumed yet, in
/// bytes.
pub const MAX_SAGA_BYTES: usize = 2 * 1024 * 1024;
/// The maximum number of search attributes of a saga.
pub const MAX_SAGA_ATTRIBUTES: usize = 16;
/// The maximum size of a search attribute's value in bytes.
pub const MAX_SAGA_ATTRIBUTE_BYTES: usize = 256;
/// The maximum number of tasks that a worker receives in one poll.
pub const MAX_SAGA_TASKS: usize = 256;
/// The highest priority of a saga.
pub const MAX_SAGA_PRIORITY: u32 = 9;
