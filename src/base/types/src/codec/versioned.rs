//! Versioned values: one byte for the format version, followed by the bincode encoding. No other file uses
//! bincode. `docs/architecture/stored-formats.md` explains how to change a format.

use serde::{Serialize, de::DeserializeOwned};

use crate::{ClusterId, ClusterVersion, Error, NodeId, NodeRecord, Result, ShardDescriptor};

/// The first byte of each message.
const MESSAGE_VERSION: u8 = 1;

const CONFIG: bincode::config::Configuration = bincode::config::standard();

/// The maximum size of a decoded value in bytes. Without this limit, a corrupt length field could cause a
/// huge allocation.
const MAX_DECODED_BYTES: usize = 64 * 1024 * 1024;

/// A type whose values are stored. Only [`stored!`](crate::stored) may implement this trait.
#[diagnostic::on_unimplemented(
    note = "declare a stored type with `kvorum_types::stored!`, or use `encode_message` and \
    `decode_message` if the value is only sent; see docs/architecture/stored-formats.md"
)]
pub trait Stored: Serialize + DeserializeOwned {
    /// The newest format version of this type. Newer versions are rejected.
    const VERSION: u8 = 1;

    /// Decodes and converts a value with an older version, like [`decode_prefix`].
    #[doc(hidden)]
    fn upgrade(bytes: &[u8], what: &str) -> Result<(Self, usize)> {
        read(Self::VERSION, bytes, what)
    }

    /// Encodes the value with an older version, if one can represent it. Returns whether it did.
    #[doc(hidden)]
    fn encode_older(&self, _buffer: &mut Vec<u8>) -> bool {
        false
    }
}

/// A stored type that replaces the type `Previous`.
///
/// Each value is written in the oldest format that can represent it. So older nodes can read all values until a new
/// field is set, and code that only copies or updates a value doesn't need to know the cluster version.
pub trait Replaces<Previous>: From<Previous> {
    /// Converts the value to the previous format. Returns `None` if this would lose information.
    fn to_previous(&self) -> Option<Previous>;
}

/// Declares the stored types of a module. Each gets a test that compares its format with a golden file.
///
/// `stored!(Lease from LeaseV1, LeaseV1)` gives `Lease` the next format version after `LeaseV1`. `Lease` must
/// implement [`Replaces`].
#[macro_export]
macro_rules! stored {
    ($($name:ident $(<$lifetime:lifetime>)? $(from $previous:ty)?),+ $(,)?) => {
        $(impl $crate::codec::Stored for $name $(<$lifetime>)? {
            $(const VERSION: u8 = <$previous as $crate::codec::Stored>::VERSION + 1;

            fn upgrade(bytes: &[u8], what: &str) -> $crate::Result<(Self, usize)> {
                $crate::codec::decode_prefix::<$previous>(bytes, what).map(|(old, used)| (old.into(), used))
            }

            fn encode_older(&self, buffer: &mut Vec<u8>) -> bool {
                let older = <Self as $crate::codec::Replaces<$previous>>::to_previous(self);
                older.inspect(|older| $crate::codec::encode_into(older, buffer)).is_some()
            })?
        })+

        #[cfg(test)]
        #[allow(non_snake_case)]
        mod stored_formats {
            use super::*;

            $(#[test]
            fn $name() {
                kvorum_test_support::formats::check_stored::<$name>(
                    stringify!($name),
                    <$name as $crate::codec::Stored>::VERSION,
                    $crate::codec::encode,
                    |bytes| $crate::codec::decode(bytes, "a sample").ok(),
                );
            })+
        }
    };
}

/// Declares the types that a module sends with [`encode_message`], as in `messages!(vote: VoteRequest)`. Each gets a test
/// that compares its format with a golden file.
#[macro_export]
macro_rules! messages {
    ($($name:ident: $message:ty),+ $(,)?) => {
        #[cfg(test)]
        mod message_formats {
            use super::*;

            $(#[test]
            fn $name() {
                kvorum_test_support::formats::check_message::<$message>(stringify!($name));
            })+
        }
    };
}

type EmptyValue = ();
type NumberPair = (u64, i64);

// There is no implementation for collections, because it would ignore the versions of their elements.
stored!(
    EmptyValue,
    NumberPair,
    u64,
    i64,
    u128,
    String,
    ClusterId,
    ClusterVersion,
    NodeId,
    NodeRecord,
    ShardDescriptor
);

/// Encodes a stored value with its format version.
pub fn encode<T: Stored>(value: &T) -> Vec<u8> {
    let mut buffer = Vec::with_capacity(64);
    encode_into(value, &mut buffer);
    buffer
}

/// Appends the format version and the encoded value to `buffer`.
pub fn encode_into<T: Stored>(value: &T, buffer: &mut Vec<u8>) {
    if !value.encode_older(buffer) {
        write(T::VERSION, value, buffer);
    }
}

/// Decodes a value that [`encode`] wrote. `what` describes the value in error messages.
///
/// # Errors
///
/// `Corrupt` if the format version is unknown, if the bytes are malformed, or if further bytes follow the
/// value.
pub fn decode<T: Stored>(bytes: &[u8], what: &str) -> Result<T> {
    let (value, used) = decode_prefix(bytes, what)?;
    check_all_used(bytes, used, what).map(|()| value)
}

/// Decodes a value at the front of `bytes`. Returns the value and its encoded length. Use this function if
/// other data follows the value.
///
/// # Errors
///
/// `Corrupt` if the format version is unknown or the bytes are malformed.
pub fn decode_prefix<T: Stored>(bytes: &[u8], what: &str) -> Result<(T, usize)> {
    match bytes.first() {
        Some(version) if *version < T::VERSION => T::upgrade(bytes, what),
        _ => read(T::VERSION, bytes, what),
    }
}

/// Encodes a value that is only sent, such as a call or a page token. Never store the result.
pub fn encode_message<T: Serialize + ?Sized>(message: &T) -> Vec<u8> {
    let mut buffer = Vec::with_capacity(64);
    encode_message_into(message, &mut buffer);
    buffer
}

/// Like [`encode_message`], but appends to `buffer`.
pub fn encode_message_into<T: Serialize + ?Sized>(message: &T, buffer: &mut Vec<u8>) {
    write(MESSAGE_VERSION, message, buffer);
}

/// Decodes the output of [`encode_message`], with the same errors as [`decode`].
pub fn decode_message<T: DeserializeOwned>(bytes: &[u8], what: &str) -> Result<T> {
    let (message, used) = read(MESSAGE_VERSION, bytes, what)?;
    check_all_used(bytes, used, what).map(|()| message)
}

fn write<T: Serialize + ?Sized>(version: u8, value: &T, buffer: &mut Vec<u8>) {
    buffer.push(version);
    // This can't fail: writing to a buffer in memory always succeeds, and all encoded types derive
    // `Serialize`.
    bincode::serde::encode_into_std_write(value, buffer, CONFIG)
        .expect("writing to memory can't fail");
}

fn read<T: DeserializeOwned>(version: u8, bytes: &[u8], what: &str) -> Result<(T, usize)> {
    let body = after_version(version, bytes, what)?;
    match bincode::serde::decode_from_slice(body, CONFIG.with_limit::<MAX_DECODED_BYTES>()) {
        Ok((value, used)) => Ok((value, used + 1)),
        Err(error) => Err(Error::corrupt(format!("{what} can't be decoded: {error}"))),
    }
}

fn after_version<'b>(expected: u8, bytes: &'b [u8], what: &str) -> Result<&'b [u8]> {
    match bytes.split_first() {
        None => Err(Error::corrupt(format!(
            "{what} is empty: it has no format version"
        ))),
        Some((version, body)) if *version == expected => Ok(body),
        Some((version, _)) => Err(Error::corrupt(format!(
            "{what} has format version {version}, but this build reads versions 1 to {expected}: \
             start a build at least as new as the one that wrote it"
        ))),
    }
}

fn check_all_used(bytes: &[u8], used: usize, what: &str) -> Result<()> {
    match bytes.len() - used {
        0 => Ok(()),
        extra => Err(Error::corrupt(format!(
            "{what} has {extra} extra bytes after the first {used}"
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Serialize, serde::Deserialize, PartialEq, Debug)]
    struct ExampleV2(u64, bool);

    #[derive(Serialize, serde::Deserialize, PartialEq, Debug)]
    struct ExampleV3(String, u64, bool);

    impl From<u64> for ExampleV2 {
        fn from(number: u64) -> Self {
            Self(number, false)
        }
    }

    impl From<ExampleV2> for ExampleV3 {
        fn from(old: ExampleV2) -> Self {
            Self("default".into(), old.0, old.1)
        }
    }

    impl Replaces<u64> for ExampleV2 {
        fn to_previous(&self) -> Option<u64> {
            (!self.1).then_some(self.0)
        }
    }

    impl Replaces<ExampleV2> for ExampleV3 {
        fn to_previous(&self) -> Option<ExampleV2> {
            (self.0 == "default").then_some(ExampleV2(self.1, self.2))
        }
    }

    stored!(ExampleV3 from ExampleV2, ExampleV2 from u64);

    #[test]
    fn a_value_is_written_in_the_oldest_format_that_can_represent_it() {
        assert_eq!(encode(&ExampleV3("default".into(), 7, false)), [1, 7]);
        assert_eq!(encode(&ExampleV3("default".into(), 7, true)), [2, 7, 1]);
        assert_eq!(encode(&ExampleV3(String::new(), 7, false)), [3, 0, 7, 0]);
    }

    #[test]
    fn older_versions_are_upgraded_and_newer_ones_are_rejected() {
        let newest = |bytes: &[u8]| decode::<ExampleV3>(bytes, "example");
        assert_eq!(newest(&[1, 7]), Ok(ExampleV3("default".into(), 7, false)));
        assert_eq!(newest(&[2, 7, 1]), Ok(ExampleV3("default".into(), 7, true)));
        for malformed in [&[][..], &[0, 7], &[1], &[1, 7, 1], &[2, 7]] {
            assert!(newest(malformed).is_err(), "{malformed:?}");
        }
        let value = ExampleV3("new".into(), 7, true);
        let error = decode::<ExampleV2>(&encode(&value), "example").expect_err("a newer version");
        assert!(
            error
                .message
                .contains("version 3, but this build reads versions 1 to 2"),
            "{error}"
        );
        assert_eq!(newest(&encode(&value)), Ok(value));
    }

    #[test]
    fn values_round_trip_and_invalid_bytes_are_rejected() {
        let bytes = encode_message(&(7u64, "seven"));
        assert_eq!(
            decode_message::<(u64, String)>(&bytes, "pair").expect("decodes"),
            (7, "seven".to_string())
        );
        let newer = [&[MESSAGE_VERSION + 1], &bytes[1..]].concat();
        let error = decode_message::<(u64, String)>(&newer, "pair").expect_err("newer format");
        assert!(error.message.contains("format version 2"), "{error}");
        for cut in 0..bytes.len() {
            assert!(
                decode_message::<(u64, String)>(&bytes[..cut], "pair").is_err(),
                "cut at {cut}"
            );
        }

        assert!(decode_message::<(u64, String)>(&[bytes, vec![0]].concat(), "pair").is_err());
        // An encoded length of 2^63 - 1 bytes, without any data after it.
        let huge = [&[MESSAGE_VERSION, 253][..], &(u64::MAX >> 1).to_le_bytes()].concat();
        assert!(decode_message::<bytes::Bytes>(&huge, "bytes").is_err());
    }
}
