//! Golden files of stored formats; see `docs/architecture/stored-formats.md`.
//!
//! A file lists the schema of a type, followed by encoded samples that together contain every variant.

mod sampler;
#[cfg(test)]
mod tests;

use std::fs;
use std::marker::PhantomData;
use std::path::{Path, PathBuf};

use serde::de::DeserializeOwned;
use serde_json::Value;

use kvorum_types::{ClusterVersion, codec};
use sampler::Schema;

/// The start of a line with an encoded sample.
const SAMPLE: &str = "= ";
/// The start of the names of formats that are only sent.
const MESSAGE: &str = "message-";

/// Like [`check`], for the format `version` of a stored type. A type and its copy for an old version, such as `Lease` and
/// `LeaseV1`, use the same files: `Lease` for version 1, and `LeaseV2` for version 2.
pub fn check_stored<T: DeserializeOwned>(
    type_name: &str,
    version: u8,
    encode: fn(&T) -> Vec<u8>,
    decode: fn(&[u8]) -> Option<T>,
) {
    let suffix = format!("V{version}");
    let base = type_name.strip_suffix(&suffix).unwrap_or(type_name);
    let name = match version {
        1 => base.to_owned(),
        _ => format!("{base}{suffix}"),
    };
    check(&name, encode, decode);
}

/// Compares the format of `T` with the file `stored-formats/NAME` of the crate whose tests are running.
pub fn check<T: DeserializeOwned>(
    name: &str,
    encode: fn(&T) -> Vec<u8>,
    decode: fn(&[u8]) -> Option<T>,
) {
    let round_trips = |bytes: &[u8]| decode(bytes).is_some_and(|value| encode(&value) == bytes);
    let actual = describe(encode);
    compare(name, &actual, &|golden| {
        broken_line(golden, &actual, &round_trips).map(str::to_owned)
    });
}

/// Like [`check`], for a value that is only sent. Its file is `stored-formats/message-NAME`.
pub fn check_message<T: serde::Serialize + DeserializeOwned>(name: &str) {
    check::<T>(
        &format!("{MESSAGE}{name}"),
        codec::encode_message,
        |bytes| codec::decode_message(bytes, "a sample").ok(),
    );
}

/// Like [`check_message`], with the type as an argument.
pub fn check_message_of<T: serde::Serialize + DeserializeOwned>(name: &str, _: PhantomData<T>) {
    check_message::<T>(name);
}

/// Like [`check`], for a file in JSON. The type may gain fields that have a default.
pub fn check_json<T: serde::Serialize + DeserializeOwned>(name: &str) {
    let keeps_all_fields = |json: &[u8]| {
        // `to_value` would reject numbers of 128 bits.
        let rewritten = serde_json::from_slice::<T>(json)
            .and_then(|value| serde_json::to_vec(&value))
            .and_then(|text| serde_json::from_slice(&text));
        match (rewritten, serde_json::from_slice(json)) {
            (Ok(rewritten), Ok(original)) => contains_json(&rewritten, &original),
            _ => false,
        }
    };
    let actual = describe::<T>(|value| serde_json::to_vec(value).expect("encodes"));
    compare(name, &actual, &|golden| {
        let samples = golden.lines().filter(|line| line.starts_with(SAMPLE));
        let mut broken = samples.filter_map(|line| broken_line(line, "", &keeps_all_fields));
        broken.next().map(str::to_owned)
    });
}

/// Whether `whole` equals `part`, apart from additional fields of objects.
fn contains_json(whole: &Value, part: &Value) -> bool {
    match (whole, part) {
        (Value::Object(whole), Value::Object(part)) => part.iter().all(|(name, field)| {
            whole
                .get(name)
                .is_some_and(|other| contains_json(other, field))
        }),
        (Value::Array(whole), Value::Array(part)) => {
            let mut pairs = whole.iter().zip(part);
            whole.len() == part.len() && pairs.all(|(whole, part)| contains_json(whole, part))
        }
        _ => whole == part,
    }
}

/// Like [`check`], for a format that is written without serde. Each sample has a label.
pub fn check_samples(name: &str, samples: &[(&str, Vec<u8>)]) {
    let lines = samples
        .iter()
        .map(|(label, bytes)| format!("{label}: {}\n", hex::encode(bytes)));
    let actual: String = lines.collect();
    compare(name, &actual, &|golden| {
        broken_line(golden, &actual, &|_| false).map(str::to_owned)
    });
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

/// Returns the golden file that `version` has added for a format, whether or not it exists.
fn golden_path(name: &str, version: u32) -> PathBuf {
    let directory = Path::new("stored-formats");
    if version == ClusterVersion::FIRST.0 {
        return directory.join(name);
    }
    directory.join(version.to_string()).join(name)
}

/// Compares a format with its golden files. The newest one must equal `actual`, and `actual` must extend the earlier ones.
/// `find_broken` returns the first line of a file that the current code doesn't support.
///
/// Rejects incompatible changes even with `UPDATE_GOLDENFILES`, which may have been set for another test.
fn compare(name: &str, actual: &str, find_broken: &dyn Fn(&str) -> Option<String>) {
    let newest = ClusterVersion::NEWEST.0;
    let read = |version| {
        Some((
            version,
            fs::read_to_string(golden_path(name, version)).ok()?,
        ))
    };
    let files: Vec<(u32, String)> = (ClusterVersion::FIRST.0..=newest)
        .filter_map(read)
        .collect();

    // Nodes only exchange messages with nodes that support their oldest version.
    let oldest = ClusterVersion::OLDEST.0;
    let is_obsolete = |version: u32| {
        let is_replaced = |(later, _): &(u32, String)| (version + 1..=oldest).contains(later);
        let is_before_full_restart = version < oldest && oldest == newest;
        name.starts_with(MESSAGE) && (is_before_full_restart || files.iter().any(is_replaced))
    };
    for (version, golden) in files.iter().filter(|(version, _)| !is_obsolete(*version)) {
        if let Some(line) = find_broken(golden) {
            let path = golden_path(name, *version);
            panic!(
                "the format of {name} has changed, which breaks existing data or older nodes: undo the change, or add a \
                 version as docs/architecture/stored-formats.md describes.\n{path:?} expects:\n{line}\nThe format is now:\n{actual}"
            );
        }
    }

    assert_eq!(
        find_broken(actual),
        None,
        "{name} can't decode its own encoding"
    );

    if files.last().is_none_or(|(_, golden)| golden != actual) {
        assert!(
            std::env::var("UPDATE_GOLDENFILES").is_ok_and(|value| value == "1"),
            "{name} is new or extended: read docs/architecture/stored-formats.md, then run this test with \
             UPDATE_GOLDENFILES=1"
        );
        let path = golden_path(name, newest);
        fs::create_dir_all(path.parent().expect("the path has a directory"))
            .and_then(|()| fs::write(path, actual))
            .expect("writes the file");
    }
}
