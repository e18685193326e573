//! Histories: the record of every operation that clients performed.
//!
//! A history is a sequence of [`Op`] entries in real-time order. Each operation has an invocation, recorded
//! before the client sends the request, and a completion, recorded after it has the response. For example, in
//! Jepsen's EDN format:
//!
//! ```text
//! {:process 0, :type :invoke, :f :write, :value 1,   :time 10, :index 0}
//! {:process 1, :type :invoke, :f :read,  :value nil, :time 12, :index 1}
//! {:process 0, :type :ok,     :f :write, :value 1,   :time 20, :index 2}
//! {:process 1, :type :ok,     :f :read,  :value 1,   :time 25, :index 3}
//! ```
//!
//! [`Recorder`] collects entries from many threads, [`edn`] and [`jsonl`] are the two file formats, and
//! [`History`] pairs each invocation with its completion.

mod changes;
mod codec;
pub mod edn;
pub mod form;
pub mod jsonl;
pub mod knossos;
mod op;
mod pairing;
mod queries;
mod read;
mod recorder;
pub mod saga;
#[cfg(test)]
mod tests;

pub use changes::{RecordedChange, RecordedEvent, SubscriptionArgs};
pub use codec::value_to_form;
pub use op::{Function, MicroOp, Op, OpType, OpValue, ReadValue};
pub use pairing::{ClientCall, History, HistoryBuilder, HistoryError, OpPair};
pub use queries::{IndexContents, QueryArgs};
pub use read::ReadError;
pub use recorder::Recorder;
