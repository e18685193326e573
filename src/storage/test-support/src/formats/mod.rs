//! Golden files of stored formats; see `docs/architecture/stored-formats.md`.
//!
//! A file lists the schema of a type, followed by encoded samples that together contain every variant.

mod sampler;
#[cfg(test)]
mod tests;

use std::marker::PhantomData;
use std::path::Path;

use serde::de::DeserializeOwned;

use kvorum_types::codec;
use sampler::Schema;

/// The start of a line with an encoded sample.
const SAMPLE: &str = "= ";

/// Compares the format of `T` with the file `stored-formats/NAME` of the crate whose tests are running.
pub fn check<T: DeserializeOwned>(
    name: &str,
    encode: fn(&T) -> Vec<u8>,
    decode: fn(&[u8]) -> Option<T>,
) {
    let round_trips = |bytes: &[u8]| decode(bytes).is_some_and(|value| encode(&value) == bytes);
    compare(name, &describe(encode), &round_trips);
}

/// Like [`check`], for a value that is only sent. Its file is `stored-formats/message-NAME`.
pub fn check_message<T: serde::Serialize + DeserializeOwned>(name: &str) {
    check::<T>(&format!("message-{name}"), codec::encode_message, |bytes| {
        codec::decode_message(bytes, "a sample").ok()
    });
}

/// Like [`check_message`], with the type as an argument.
pub fn check_message_of<T: serde::Serialize + DeserializeOwned>(name: &str, _: PhantomData<T>) {
    check_message::<T>(name);
}

/// Like [`check`], for a file in JSON.
pub fn check_json<T: serde::Serialize + DeserializeOwned>(name: &str) {
    check::<T>(
        name,
        |value| serde_json::to_vec(value).expect("encodes"),
        |json| serde_json::from_slice(json).ok(),
    );
}

/// Like [`check`], for a format that is written without serde. Each sample has a label.
pub fn check_samples(name: &str, samples: &[(&str, Vec<u8>)]) {
    let lines = samples
        .iter()
        .map(|(label, bytes)| format!("{label}: {}\n", hex::encode(bytes)));
    compare(name, &lines.collect::<String>(), &|_| false);
}

/// Returns the text of the golden file for `T`.
fn describe<T: DeserializeOwned>(encode: fn(&T) -> Vec<u8>) -> String {
    let mut schema = Schema::default();
    let mut samples = String::new();
    while !schema.is_complete() {
        assert!(
            samples.len() < 1 << 20,
            "the type never reads some of its fields; does one have an alias?"
        );
        let sample = T::deserialize(&mut schema).expect("the type accepts the sample values");
        samples += &format!("{SAMPLE}{}\n", hex::encode(encode(&sample)));
    }
    let mut text = String::new();
    schema.describe("$", &mut text);
    text + &samples
}

/// Returns the first line of `golden` that doesn't hold for the format `actual`.
fn broken_line<'g>(
    golden: &'g str,
    actual: &str,
    round_trips: &dyn Fn(&[u8]) -> bool,
) -> Option<&'g str> {
    let holds = |line: &str| match line.strip_prefix(SAMPLE) {
        Some(sample) => hex::decode(sample).is_ok_and(|bytes| round_trips(&bytes)),
        None => actual.lines().any(|other| other == line),
    };
    golden.lines().find(|line| !holds(line))
}

/// Rejects incompatible changes even with `UPDATE_GOLDENFILES`, which may have been set for another test.
fn compare(name: &str, actual: &str, round_trips: &dyn Fn(&[u8]) -> bool) {
    let directory = Path::new("stored-formats");
    let path = directory.join(name);
    let golden = std::fs::read_to_string(&path).unwrap_or_default();
    if let Some(line) = broken_line(&golden, actual, round_trips) {
        panic!(
            "the format of {name} has changed, which breaks existing data or older nodes: undo the change, or add a \
             version as docs/architecture/stored-formats.md describes.\n{path:?} expects:\n{line}\nThe format is now:\n{actual}"
        );
    }

    assert_eq!(
        broken_line(actual, actual, round_trips),
        None,
        "{name} can't decode its own encoding"
    );

    if golden != actual {
        assert!(
            std::env::var("UPDATE_GOLDENFILES").is_ok_and(|value| value == "1"),
            "{name} is new or has new variants: read docs/architecture/stored-formats.md, then run this test with \
             UPDATE_GOLDENFILES=1"
        );
        std::fs::create_dir_all(directory)
            .and_then(|()| std::fs::write(path, actual))
            .expect("writes the file");
    }
}
