//! The description of a sink that its target receives.

use bytes::Bytes;

use super::omit::OmittedFields;
use crate::{Client, SubscribeOptions};
use kvorum_types::{ClusterId, KeyRange, Result};

/// The sink that uses a [`Target`](super::Target).
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct SinkInfo {
    /// The sink's name: 1 to 64 characters out of `a-z`, `0-9`, `_` and `-`.
    pub name: String,
    /// The source cluster.
    pub cluster: ClusterId,
    /// The subscribed keys, as sorted ranges that don't overlap.
    pub ranges: Vec<KeyRange>,
    /// Whether the user has requested a rebuild that has not cleared the target yet. If so, `open` must not fail with `TooOld`.
    pub rebuild: bool,
    /// The [receipt](super::Target::receipt) that was stored last. Empty for a new sink, and for a rebuild.
    pub receipt: Bytes,
    /// Whether the source cluster has no checkpoint of this sink. An untracked target that has already received events
    /// must then fail with `TooOld`, unless `rebuild` is set: they are from another source.
    pub is_new: bool,
    /// Whether the user has [confirmed](super::SinkBuilder::first_run) that the target has no rows. If a target can't
    /// find this out, a new sink needs either this or `rebuild`.
    pub is_first_run: bool,
    pub(crate) omitted: OmittedFields,
}

impl SinkInfo {
    pub(crate) fn new(client: &Client, name: &str, keys: &SubscribeOptions) -> Result<Self> {
        let cluster = client.connection.cluster()?;
        let ranges = keys.key_ranges()?;
        Ok(Self {
            name: name.to_owned(),
            cluster,
            ranges,
            rebuild: false,
            receipt: Bytes::new(),
            is_new: true,
            is_first_run: false,
            omitted: OmittedFields::default(),
        })
    }
}
