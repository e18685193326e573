//! Admits and executes the requests of clients.

pub mod backup;
pub mod constrained_writes;
pub mod consumers;
pub mod history;
pub mod protections;
pub mod reply_memory;
pub mod request_kind;

pub mod in_flight;
mod locks;

pub mod feature;

pub mod dispatch;
pub mod gate;
