//! `Watch`. A stream has any number of watchers. Each of them is either *attached*, and receives its events from a feed
//! of the [hub](crate::events::hub), or *behind*, and catches up from the changelog:
//!
//! ```text
//! create with a recent revision ------------------------> attached <--+
//!                                          the client is slow |       | reaches the feed's cache
//! create with an old revision ----> behind <------------------+       |
//!                                     +-------------------------------+
//! ```
//!
//! The stream does its work only while the client reads responses. It builds one response at a time, after it has
//! reserved the memory for it. In the meantime, it keeps none of the hub's events in memory.

mod catch_up;
mod watcher;

mod group;
mod large;

mod watchers;

mod outage;
mod progress;

mod stream;
mod unchanged;

pub use stream::{frames, watch};
