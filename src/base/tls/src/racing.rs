//! Tries several ways to a node with staggered starts.
//!
//! Happy Eyeballs ([RFC 8305]) does this for the addresses of a host. Here, the caller chooses the order,
//! regardless of address families.
//!
//! [RFC 8305]: https://datatracker.ietf.org/doc/rfc8305

use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;

use crate::tuning::CONNECT_ATTEMPT_DELAY;
use kvorum_types::{Error, ErrorKind, Result};

/// Returns the first successful result. Each attempt starts when an earlier one has failed, or after 300 ms.
///
/// # Errors
///
/// The first error that is not `Unavailable`. Without one, `Unavailable` with all distinct messages.
pub async fn first_success<T>(attempts: Vec<BoxFuture<'_, Result<T>>>) -> Result<T> {
    let mut waiting = attempts.into_iter();
    let mut running = FuturesUnordered::new();
    let mut errors: Vec<Error> = Vec::new();
    loop {
        running.extend(waiting.next());
        tokio::select! {
            biased;
            result = running.next() => match result {
                Some(Ok(value)) => return Ok(value),
                Some(Err(error)) if errors.contains(&error) => {}
                Some(Err(error)) => errors.push(error),
                None => return Err(combine(errors)),
            },
            () = tokio::time::sleep(CONNECT_ATTEMPT_DELAY), if waiting.len() > 0 => {}
        }
    }
}

fn combine(errors: Vec<Error>) -> Error {
    let combined = errors
        .into_iter()
        .reduce(|first, next| match (first.kind, next.kind) {
            (ErrorKind::Unavailable, ErrorKind::Unavailable) => Error {
                message: format!("{}; {}", first.message, next.message),
                ..first
            },
            (ErrorKind::Unavailable, _) => next,
            _ => first,
        });
    combined.unwrap_or_else(|| Error::unavailable("the name has no address"))
}
