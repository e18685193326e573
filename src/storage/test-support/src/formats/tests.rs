//! Checks which changes of a type its golden file rejects.

use std::collections::BTreeMap;

use kvorum_types::codec::{decode_message, encode_message};
use serde::{Deserialize, Serialize};

use super::*;

/// Describes a type that contains an enum with these variants, deep inside its last variant.
macro_rules! format_with {
    ($($variants:tt)*) => {{
        #[derive(Serialize, Deserialize)]
        enum Inner { $($variants)* }
        #[derive(Serialize, Deserialize)]
        enum Outer {
            Common(String),
            Rare(bool, BTreeMap<u64, Vec<Option<Inner>>>),
        }
        describe::<Outer>(encode_message)
    }};
}

#[test]
fn only_appended_variants_are_compatible() {
    let golden = format_with!(A, B { x: u64, y: u64 });
    assert_eq!(golden.matches(SAMPLE).count(), 3, "{golden}");
    for changed in [
        format_with!(A, B { x: u64, y: u64, z: Option<u64> }),
        format_with!(A, B { x: u64 }),
        format_with!(A, B { y: u64, x: u64 }),
        format_with!(A, B { x: u64, y: u32 }),
        format_with!(A, C, B { x: u64, y: u64 }),
        format_with!(A(u8), B { x: u64, y: u64 }),
        format_with!(A),
    ] {
        assert!(
            broken_line(&golden, &changed, &|_| true).is_some(),
            "{changed}"
        );
    }
    let extended = format_with!(A, B { x: u64, y: u64 }, C);
    assert_ne!(extended, golden);
    assert_eq!(broken_line(&golden, &extended, &|_| true), None);
}

#[test]
fn a_changed_encoding_of_the_same_schema_is_rejected() {
    let golden = describe::<u64>(|number| number.to_be_bytes().to_vec());
    let decodes = |bytes: &[u8]| decode_message::<u64>(bytes, "a number").is_ok();
    assert_eq!(
        broken_line(&golden, &describe::<u64>(encode_message), &decodes),
        Some("= 0000000000000280")
    );
}
