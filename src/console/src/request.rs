//! An admitted request, with access to its parameters.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;

use bytes::Bytes;
use serde::de::DeserializeOwned;

use crate::cluster::ClusterCache;
use crate::node::ConsoleCaller;
use crate::text::parse_key;
use kvorum_types::{Error, Result, Timestamp};

pub struct ApiRequest {
    pub cluster: Arc<ClusterCache>,
    pub caller: Arc<dyn ConsoleCaller>,
    pub parameters: BTreeMap<String, String>,
    pub body: Bytes,
}

impl ApiRequest {
    /// Returns a parameter, or an empty text if it is missing.
    pub fn text(&self, name: &str) -> &str {
        self.parameters.get(name).map_or("", String::as_str)
    }

    pub fn key(&self, name: &str) -> Result<Bytes> {
        parse_key(self.text(name))
    }

    pub fn number(&self, name: &str, allowed: RangeInclusive<u64>, default: u64) -> Result<u64> {
        match self.text(name) {
            "" => Ok(default),
            text => text.parse().ok().filter(|number| allowed.contains(number)).ok_or_else(|| {
                let (min, max) = allowed.into_inner();
                Error::invalid(format!("invalid {name} {text:?}: give a whole number from {min} to {max}"))
            }),
        }
    }

    pub fn timestamp(&self, name: &str) -> Result<Option<Timestamp>> {
        Some(self.text(name)).filter(|text| !text.is_empty()).map(str::parse).transpose()
    }

    pub fn page_token(&self) -> Result<Vec<u8>> {
        hex::decode(self.text("page")).map_err(|error| {
            Error::invalid(format!("invalid page ({error}): give `next_page` of the last reply"))
        })
    }

    pub fn json<T: DeserializeOwned>(&self) -> Result<T> {
        serde_json::from_slice(&self.body).map_err(|error| {
            Error::invalid(format!(
                "invalid request body: {error}. Nothing was done: see /api/v1/openapi.json"
            ))
        })
    }
}

/// Parses the query of a URL. Unknown parameters are rejected, so that a typo doesn't silently remove a filter.
pub fn parse_query(query: &str, known: &[&str]) -> Result<BTreeMap<String, String>> {
    let parameters: BTreeMap<String, String> =
        form_urlencoded::parse(query.as_bytes()).into_owned().collect();
    match parameters.keys().find(|name| !known.contains(&name.as_str())) {
        Some(name) => Err(Error::invalid(format!("unknown parameter {name:?}; expected one of {known:?}"))),
        None => Ok(parameters),
    }
}
