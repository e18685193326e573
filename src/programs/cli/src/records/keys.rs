//! Builds the key of a record from `--prefix` and the record's id.
//!
//! ```text
//! --prefix    id      key
//! user/       7       user/7
//! ("user")    7       ("user", 7)
//! ("user")    "7"     ("user", "7")
//! ```

use bytes::Bytes;
use clap::ValueEnum;

use super::{FileFormat, SourceArgs};
use crate::input;
use kvorum_types::tuple::{self, Element};
use kvorum_types::{Error, Result, printable};

/// The type of the last element of a tuple key.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum KeyElementType {
    String,
    Integer,
    Double,
    Uuid,
    Bytes,
}

/// The part of a key that comes from the file.
#[derive(Clone, Copy)]
pub enum RecordId<'a> {
    Text(&'a [u8]),
    /// A JSON number, as it is written in the file.
    Number(&'a [u8]),
    /// A whole key from the output of `export`.
    Exported(&'a [u8]),
}

pub struct RecordKeys {
    prefix: Bytes,
    is_tuple: bool,
    key_type: Option<KeyElementType>,
}

impl RecordKeys {
    pub fn new(args: &SourceArgs, hex: bool) -> Result<Self> {
        let is_tuple = input::packed_tuple(&args.prefix, hex)?.is_some();
        if args.key_type.is_some() && !is_tuple {
            return Err(Error::invalid(
                r#"--key-type needs a tuple as the prefix, such as --prefix '("user")'"#,
            ));
        }
        // A guess would make "007" and "7" the same key, or store keys that programs don't look for.
        if args.key_type.is_none() && is_tuple && args.format() == FileFormat::Csv {
            return Err(Error::invalid(
                "the elements of a tuple have types, but the columns of a CSV file don't: add --key-type with \
                 string, integer, double, uuid or bytes",
            ));
        }
        Ok(Self {
            prefix: input::bound(&args.prefix, hex)?,
            is_tuple,
            key_type: args.key_type,
        })
    }

    pub fn key(&self, id: RecordId<'_>) -> Result<Vec<u8>, String> {
        let (RecordId::Text(bytes) | RecordId::Number(bytes) | RecordId::Exported(bytes)) = id;
        if bytes.is_empty() {
            return Err("the key is empty: every record needs a unique key".to_owned());
        }
        if !self.is_tuple {
            return Ok([&self.prefix[..], bytes].concat());
        }
        let elements = match (self.key_type, id) {
            (Some(key_type), _) => element(bytes, key_type),
            (None, RecordId::Text(_)) => element(bytes, KeyElementType::String),
            (None, RecordId::Number(_)) => element(bytes, KeyElementType::Integer),
            (None, RecordId::Exported(_)) => tuple::decode(bytes)
                .map(|_| Bytes::copy_from_slice(bytes))
                .map_err(|_| "a tuple"),
        };
        let elements = elements.map_err(|expected| {
            format!(
                "the key {} is not {expected}: choose the type of the keys with --key-type",
                printable(bytes)
            )
        })?;
        Ok([&self.prefix[..], &elements[..]].concat())
    }
}

/// Returns the packed element, or a description of the ids that are valid for the type.
fn element(id: &[u8], key_type: KeyElementType) -> Result<Bytes, &'static str> {
    let text = std::str::from_utf8(id).map_err(|_| "UTF-8");
    let element = match key_type {
        KeyElementType::Bytes => Element::Bytes(id.to_vec()),
        KeyElementType::String => Element::String(text?.to_owned()),
        KeyElementType::Integer => {
            Element::Int(text?.parse().map_err(|_| "a signed 128-bit integer")?)
        }
        KeyElementType::Double => Element::Double(text?.parse().map_err(|_| "a number")?),
        KeyElementType::Uuid => Element::Uuid(text?.parse().map_err(|_| "a UUID")?),
    };
    Ok(tuple::encode(&[element]))
}
