//! Compares tuples with FoundationDB's libraries for Python (`vectors.txt`) and Rust, and checks their order.

use proptest::prelude::*;

use super::*;

#[test]
fn keys_equal_those_of_the_python_library() {
    for line in include_str!("vectors.txt").lines() {
        let (digits, text) = line.split_once(' ').unwrap();
        assert_eq!(hex::encode(parse(text).unwrap().unwrap()), digits, "{text}");
        assert_eq!(
            display(&hex::decode(digits).unwrap()).as_deref(),
            Some(text)
        );
    }
}

#[test]
fn both_forms_of_the_largest_u64_are_read_and_the_short_one_is_written() {
    let largest = i128::from(u64::MAX);
    assert_eq!(pack(u64::MAX), foundationdb_tuple::pack(&u64::MAX));
    for (number, short, long) in [
        (largest, "1cffffffffffffffff", "1d08ffffffffffffffff"),
        (-largest, "0c0000000000000000", "0bf70000000000000000"),
    ] {
        assert_eq!(hex::encode(pack(number)), short);
        for form in [short, long] {
            assert_eq!(unpack::<i128>(&hex::decode(form).unwrap()), Ok(number));
        }
        // The text would name another key.
        assert_eq!(display(&hex::decode(format!("0200{long}")).unwrap()), None);
    }
}

#[test]
fn unpacking_checks_types_sizes_and_nesting() {
    assert_eq!(
        unpack::<(String, u8)>(&pack(("k", 255))),
        Ok(("k".to_owned(), 255))
    );
    for other in [
        pack(("k", 256)),
        pack(("k", -1)),
        pack(("k", (1,))),
        pack(("k", 1, 1)),
        pack("k"),
    ] {
        assert!(unpack::<(String, u8)>(&other).is_err(), "{other:?}");
    }

    assert!(unpack::<f32>(&pack(1.0_f64)).is_err() && unpack::<u8>(&pack((1, 1))).is_err());
    assert_eq!(
        unpack::<Option<(u8, u8)>>(&pack(Some((1, 2)))),
        Ok(Some((1, 2)))
    );
    assert_ne!(decode(&pack(("k", 1))), decode(&pack(("k", (1,)))));
}

#[test]
fn a_range_contains_the_tuples_with_the_same_first_elements() {
    let range = range(&pack("a"));
    assert!(range.contains(&pack(("a", None::<u8>))) && range.contains(&pack(("a", Uuid::max()))));
    assert!(
        range.contains(&pack("a"))
            && !range.contains(&pack("a\0b"))
            && !range.contains(&pack("ab"))
    );
}

#[test]
fn nesting_is_limited() {
    for (depth, is_valid) in [(MAX_DEPTH, true), (MAX_DEPTH + 1, false)] {
        assert_eq!(
            decode(&[vec![5_u8; depth], vec![0; depth]].concat()).is_ok(),
            is_valid
        );
        assert_eq!(
            parse(&format!(
                "(\"\", {}{})",
                "(".repeat(depth),
                ")".repeat(depth)
            ))
            .is_ok(),
            is_valid
        );
    }
}

#[test]
fn only_text_that_begins_like_a_tuple_must_be_one() {
    assert_eq!(
        (parse("(555) 123"), parse("()"), display(b"&")),
        (Ok(None), Ok(None), None)
    );
    assert_eq!(parse("( 1, true)"), Ok(Some(pack((1, true)))));
    assert!(parse("('a', 1)").is_err());
    assert_eq!(parse(r#"("a" ,1 , )"#), Ok(Some(pack(("a", 1)))));
    for rest in [
        "",
        ",",
        " 1)",
        ",,)",
        ", b)",
        ")x",
        r#", "\xff")"#,
        &format!(", {})", u128::MAX),
    ] {
        assert!(parse(&format!("(\"a\"{rest}")).is_err(), "{rest}");
    }
}

type Sample = (String, (Option<i128>, Vec<u8>), bool);

/// Small alphabets make equal prefixes and escapes frequent.
fn sample() -> impl Strategy<Value = Sample> {
    let number = (any::<i128>(), 0..128_u32).prop_map(|(number, shift)| number >> shift);
    let bytes = prop::collection::vec(prop::sample::select(vec![0_u8, 1, 255]), 0..3);
    (
        r#"[\x00"\\é]{0,2}"#,
        (prop::option::of(number), bytes),
        any::<bool>(),
    )
}

proptest! {
    #[test]
    fn keys_sort_like_their_tuples(mut tuples in prop::collection::vec(sample(), 50), a: f64, b: f64) {
        let mut keys: Vec<_> = tuples.iter().map(pack).collect();
        keys.sort();
        tuples.sort();
        assert_eq!(keys.iter().map(|key| unpack::<Sample>(key).unwrap()).collect::<Vec<_>>(), tuples);
        assert_eq!(pack(a).cmp(&pack(b)), a.total_cmp(&b));
    }

    #[test]
    fn keys_equal_those_of_the_rust_library(sample in sample(), text: String, numbers: (i64, u64, f32, f64)) {
        let tuple = (text, sample, numbers);
        assert_eq!(pack(&tuple), foundationdb_tuple::pack(&tuple));
        assert!(display(&pack(&tuple)).is_some());
    }

    #[test]
    fn malformed_input_does_not_panic(key in prop::collection::vec(0..0x32_u8, 0..24), text in r#"\("[()", b\\x1é]*"#) {
        if let Ok(elements) = decode(&key) {
            assert!(encode(&elements).len() <= key.len());
        }
        if let Ok(key) = parse(&text) {
            assert!(display(&key.unwrap()).is_some());
        }
    }
}
