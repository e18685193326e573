//! The retry policy ([`Backoff`]) and the rate limiter ([`RateLimiter`]).
//!
//! A simulation can control both. A backoff sleeps on tokio's clock. A rate limiter reads no clock: callers
//! pass the time.

#![cfg_attr(test, allow(clippy::disallowed_methods, clippy::disallowed_types))]

mod backoff;
mod rate;

pub use backoff::{Backoff, jitter};
pub use rate::RateLimiter;
