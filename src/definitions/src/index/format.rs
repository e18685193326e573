//! The storage formats of indexes.
//!
//! Each version of an index keeps the format that it was built with. An index in an old format can be queried
//! but not updated. The projector, the task that updates the index, requests a rebuild instead. In the
//! current format, the stored checkpoint and the stored definition end with a byte that identifies the
//! format. Older builds of kvorum therefore reject the index instead of misreading it.

use serde::Serialize;
use serde::de::DeserializeOwned;

use kvorum_types::{Error, Result, codec};

const EXACT: u8 = 2;

/// The storage format of an index.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum IndexFormat {
    /// The previous format. Numbers are rounded to the nearest f64, except for 64-bit integers. Sums have
    /// nine decimal places.
    Rounded,
    /// The current format. Numbers are stored without rounding.
    #[default]
    Exact,
}

impl IndexFormat {
    /// Encodes a value. In the current format, the encoding ends with a byte that identifies the format.
    pub fn encode<T: Serialize>(self, value: &T) -> Vec<u8> {
        let mut stored = codec::encode(value);
        stored.extend((self == Self::Exact).then_some(EXACT));
        stored
    }

    /// Decodes the output of [`encode`](Self::encode) into the value and its format.
    ///
    /// # Errors
    ///
    /// `Corrupt` if the bytes are malformed, or were written by a newer build.
    pub fn decode<T: DeserializeOwned>(stored: &[u8], what: &str) -> Result<(T, Self)> {
        let (value, used) = codec::decode_prefix(stored, what)?;
        match &stored[used..] {
            [] => Ok((value, Self::Rounded)),
            [EXACT] => Ok((value, Self::Exact)),
            other => Err(Error::corrupt(format!(
                "{what} has the unknown format {other:?}: use a build that is at least as new as the one \
                 that wrote it"
            ))),
        }
    }
}
