//! The languages for stemming.

use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::unknown_name;
use kvorum_types::{Error, Result};

kvorum_types::named_enum! {
    /// A language whose words a `text` index can reduce to their stems, with [Snowball](https://snowballstem.org/).
    #[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
    #[serde(rename_all = "snake_case")]
    #[allow(missing_docs)]
    pub enum Language {
        Arabic = "arabic",
        Czech = "czech",
        Danish = "danish",
        Dutch = "dutch",
        English = "english",
        Finnish = "finnish",
        French = "french",
        German = "german",
        Greek = "greek",
        Hindi = "hindi",
        Hungarian = "hungarian",
        Indonesian = "indonesian",
        Italian = "italian",
        Norwegian = "norwegian",
        Polish = "polish",
        Portuguese = "portuguese",
        Romanian = "romanian",
        Russian = "russian",
        Spanish = "spanish",
        Swedish = "swedish",
        Turkish = "turkish",
    }
}

impl FromStr for Language {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        Self::from_name(text)
            .ok_or_else(|| unknown_name("language for stemming", text, &Self::ALL.map(Self::name)))
    }
}
