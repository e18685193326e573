//! An admitted request, with access to its parameters.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::text::parse_key;
use kvorum_access::{AccessLevel, GrantScope};
use kvorum_client::Client;
use kvorum_gateway::{AdmittedCall, lacks};
use kvorum_requests::feature::SharedValues;
use kvorum_types::{Error, KeyPrefix, Result, Timestamp, tuple};

pub struct ApiRequest {
    /// The state that handlers keep between requests, such as caches.
    pub shared: Arc<SharedValues>,
    pub caller: Arc<AdmittedCall>,
    pub parameters: BTreeMap<String, String>,
    pub body: Bytes,
}

impl ApiRequest {
    /// Returns the user's name, or `None` if the node doesn't use TLS.
    pub fn user(&self) -> Option<&str> {
        self.caller.caller.principal.name()
    }

    /// Runs a change, and writes its outcome to the audit log. `entry` contains the action and its target.
    ///
    /// Refuses users who may change nothing in `scope`. Only some of these denials are logged, so that such users can't
    /// fill the log.
    pub async fn audited(
        &self,
        scope: GrantScope,
        entry: (&str, &str),
        run: BoxFuture<'_, Result<Value>>,
    ) -> Result<Value> {
        let AdmittedCall {
            node, caller, user, ..
        } = &*self.caller;
        if !user.permissions.allows_any(AccessLevel::Write, scope) {
            let error = lacks(
                user,
                AccessLevel::Write,
                &format!("the scope `{}`", scope.name()),
            );
            return Err(node.audit().denied_for(caller, entry, error));
        }
        self.caller.audited(entry, run).await
    }

    /// Returns a parameter, or an empty text if it is missing.
    pub fn text(&self, name: &str) -> &str {
        self.parameters.get(name).map_or("", String::as_str)
    }

    pub fn key(&self, name: &str) -> Result<Bytes> {
        parse_key(self.text(name))
    }

    /// Returns a parameter as a prefix. A tuple selects only whole elements.
    pub fn prefix(&self, name: &str) -> Result<KeyPrefix> {
        Ok(KeyPrefix {
            bytes: self.key(name)?,
            is_tuple: tuple::parse(self.text(name))?.is_some(),
        })
    }

    pub fn number(&self, name: &str, allowed: RangeInclusive<u64>, default: u64) -> Result<u64> {
        let text = self.text(name);
        if text.is_empty() {
            return Ok(default);
        }
        if let Ok(number) = text.parse::<u64>()
            && allowed.contains(&number)
        {
            return Ok(number);
        }

        let (min, max) = allowed.into_inner();
        Err(Error::invalid(format!(
            "invalid {name} {text:?}: give a whole number from {min} to {max}"
        )))
    }

    /// Returns a parameter, or a new timestamp if it is missing.
    pub async fn timestamp(&self, name: &str, client: &Client) -> Result<Timestamp> {
        match self.text(name) {
            "" => client.timestamp().await,
            text => text.parse(),
        }
    }

    pub fn page_token(&self) -> Result<Vec<u8>> {
        hex::decode(self.text("page")).map_err(|error| {
            Error::invalid(format!(
                "invalid page ({error}): give `next_page` of the last reply"
            ))
        })
    }

    pub fn json<T: DeserializeOwned>(&self) -> Result<T> {
        kvorum_types::json::parse_json(&self.body).map_err(|error| {
            Error::invalid(format!(
                "invalid request body: {error}. Nothing was done: see /api/v1/openapi.json"
            ))
        })
    }
}

/// Parses the query of a URL. Unknown parameters are rejected, so that a typo doesn't silently remove a filter.
pub fn parse_query(query: &str, known: &[&str]) -> Result<BTreeMap<String, String>> {
    let parameters: BTreeMap<String, String> = form_urlencoded::parse(query.as_bytes())
        .into_owned()
        .collect();
    match parameters
        .keys()
        .find(|name| !known.contains(&name.as_str()))
    {
        Some(name) => Err(Error::invalid(format!(
            "unknown parameter {name:?}; expected one of {known:?}"
        ))),
        None => Ok(parameters),
    }
}
