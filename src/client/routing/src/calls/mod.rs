//! The calls of a [`Connection`](crate::Connection), by topic. The public methods that wrap them document their errors.

mod activity;
mod backup;
pub mod changes;
pub mod ensure;
mod feature;
pub mod forward;
pub mod index;
pub mod index_pacer;
mod lease;
pub mod locks;
mod permissions;
pub mod protection;
pub mod query;
pub mod reads;
pub mod saga;
pub mod saga_list;
pub mod task_queue;
