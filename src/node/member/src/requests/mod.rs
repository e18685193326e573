//! Admits and executes the requests of clients. Each request passes through [`admission`], and then through [`dispatch`].
//! The other modules handle particular kinds of requests.

pub mod backup;
pub mod constrained_writes;
pub mod consumers;
pub mod history;
pub mod protections;
pub mod reply_memory;
pub mod request_kind;

pub mod in_flight;
mod locks;
mod observation;

pub mod feature;

pub mod admission;
pub mod dispatch;
