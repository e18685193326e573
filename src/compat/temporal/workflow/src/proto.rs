//! Protobuf messages inside values that kvorum's codec stores.

use bytes::Bytes;
use derive_more::{Deref, DerefMut};
use prost::Message;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

/// Serializes a message in protobuf's encoding, so that stored values survive updates of Temporal's API.
#[derive(Clone, PartialEq, Debug, Default, Deref, DerefMut)]
pub struct Proto<T>(pub T);

impl<T: Message> Serialize for Proto<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&self.0.encode_to_vec())
    }
}

impl<'de, T: Message + Default> Deserialize<'de> for Proto<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        T::decode(&Bytes::deserialize(deserializer)?[..])
            .map(Self)
            .map_err(de::Error::custom)
    }
}

/// Returns a copy of an optional message without its wrapper.
pub fn unwrapped<T: Clone>(message: &Option<Proto<T>>) -> Option<T> {
    message.as_deref().cloned()
}
