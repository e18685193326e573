//! Looks up the addresses of hosts. If a lookup is slow or fails, the previous result is used.
//!
//! This is *serve-stale*, which [RFC 8767] defines for recursive DNS resolvers. Unlike the RFC, we use no
//! TTLs, and don't limit the age of a result.
//!
//! [RFC 8767]: https://www.rfc-editor.org/rfc/rfc8767

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;

use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use parking_lot::Mutex;
use rand::seq::SliceRandom;

use crate::tuning::{CONNECT_ATTEMPT_DELAY, MAX_RESOLVED_NAMES};
use kvorum_types::{Error, Result};

#[derive(Clone, Default)]
pub(crate) struct Resolver(Arc<Mutex<HashMap<String, DnsCacheEntry>>>);

#[derive(Clone, Default)]
struct DnsCacheEntry {
    addresses: Vec<SocketAddr>,
    preferred: Option<SocketAddr>,
    lookup: Option<PendingLookup>,
}

type PendingLookup = Shared<BoxFuture<'static, Result<Vec<SocketAddr>>>>;

impl Resolver {
    /// Returns the addresses of `host:port`: the preferred one, and then the others in random order.
    pub async fn resolve(&self, name: &str) -> Result<Vec<SocketAddr>> {
        if let Ok(address) = name.parse() {
            return Ok(vec![address]);
        }

        let (lookup, known) = self.join_lookup(name);
        let mut addresses = if known.addresses.is_empty() {
            lookup.await?
        } else {
            // If the lookup is slow or fails, use the previous result.
            match tokio::time::timeout(CONNECT_ATTEMPT_DELAY, lookup).await {
                Ok(Ok(addresses)) => addresses,
                Ok(Err(_)) | Err(_) => known.addresses,
            }
        };

        addresses.shuffle(&mut kvorum_platform::rng());
        addresses.sort_by_key(|address| Some(*address) != known.preferred);
        Ok(addresses)
    }

    /// Returns the running lookup of a name, and what is known so far. Starts a lookup if none is running.
    fn join_lookup(&self, name: &str) -> (PendingLookup, DnsCacheEntry) {
        let mut names = self.0.lock();
        if names.len() >= MAX_RESOLVED_NAMES {
            names.clear();
        }
        let known = names.entry(name.to_owned()).or_default();
        let lookup = known.lookup.get_or_insert_with(|| self.start_lookup(name));
        let lookup = lookup.clone();
        (lookup, known.clone())
    }

    /// The lookup continues if its caller gives up, so that the next caller has its result.
    fn start_lookup(&self, name: &str) -> PendingLookup {
        let names = self.0.clone();
        let name = name.to_owned();
        let lookup = async move {
            let found = kvorum_platform::net::lookup(&name).await;
            let mut names = names.lock();
            let known = names.entry(name).or_default();
            known.lookup = None;
            known.addresses = found.map_err(|error| Error::unavailable(error.to_string()))?;
            Ok(known.addresses.clone())
        };
        let lookup = lookup.boxed().shared();
        tokio::spawn(lookup.clone());
        lookup
    }

    pub fn prefer(&self, name: &str, address: SocketAddr) {
        if let Some(known) = self.0.lock().get_mut(name) {
            known.preferred = Some(address);
        }
    }
}
