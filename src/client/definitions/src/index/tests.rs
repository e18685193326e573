//! Tests of the versions of an index.

use bytes::Bytes;

use crate::index::{
    CatalogueEntry, IndexKind, MissingFieldPolicy, ParsedIndexSpec, RowErrorPolicy,
};
use kvorum_types::{ErrorKind, Timestamp};

fn spec(name: &str, on: &str) -> ParsedIndexSpec {
    ParsedIndexSpec {
        name: name.into(),
        filter: String::new(),
        prefix: Bytes::from_static(b"p/"),
        kind: IndexKind::Value,
        on: vec![on.parse().expect("a field")],
        measure: None,
        covering: Vec::new(),
        prefix_is_tuple: false,
        stemming: None,
        missing: MissingFieldPolicy::Skip,
        on_error: RowErrorPolicy::Halt,
    }
}

fn numbers(index: &CatalogueEntry) -> (Option<u32>, Option<u32>, Vec<u32>) {
    let number = |version: &Option<crate::index::SpecVersion>| {
        version.as_ref().map(|version| version.number)
    };
    (
        number(&index.active),
        number(&index.building),
        index.deleting_versions.clone(),
    )
}

#[test]
fn versions_are_built_swapped_and_deleted() {
    let mut index = CatalogueEntry::create(spec("x", "$.a"), Timestamp(77)).expect("a definition");
    assert_eq!((index.id, numbers(&index)), (77, (None, Some(1), vec![])));
    assert_eq!(
        index
            .rebuild(None, false)
            .expect_err("the first version is not built")
            .kind,
        ErrorKind::Invalid
    );
    assert_eq!(
        index.cancel(1).expect_err("it is the only version").kind,
        ErrorKind::Invalid
    );
    assert!(
        !index.mark_built(2) && index.mark_built(1) && !index.mark_built(1),
        "the first version becomes active once it is built"
    );
    assert_eq!(numbers(&index), (Some(1), None, vec![]));

    assert_eq!(index.rebuild(Some(spec("x", "$.b")), true), Ok(2));
    assert_eq!(
        index.swap(2).expect_err("not built").kind,
        ErrorKind::Invalid
    );
    assert!(
        index.mark_built(2) && !index.mark_built(2),
        "a repeated call changes nothing"
    );
    assert_eq!(
        numbers(&index),
        (Some(1), Some(2), vec![]),
        "with `hold`, the new version waits for a swap"
    );
    let fields: Vec<_> = index
        .active
        .iter()
        .chain(&index.building)
        .map(|version| version.spec.on[0].name.clone())
        .collect();
    assert_eq!(fields, ["a", "b"]);
    assert_eq!(
        index.swap(7).expect_err("no such version").kind,
        ErrorKind::Invalid
    );
    assert_eq!(
        (index.swap(2), index.swap(2)),
        (Ok(()), Ok(())),
        "a repeated request succeeds"
    );
    assert_eq!(numbers(&index), (Some(2), None, vec![1]));
    assert!(!index.mark_deleted(1), "the index is not dropped");

    assert_eq!(
        index
            .rebuild(Some(spec("y", "$.b")), false)
            .expect_err("another name")
            .kind,
        ErrorKind::Invalid
    );
    assert_eq!(index.rebuild(None, false), Ok(3));
    assert_eq!(
        (index.rebuilt_after(2, None), index.rebuilt_after(3, None)),
        (Some(3), None)
    );
    assert_eq!(
        index.rebuilt_after(2, Some(&spec("x", "$.c"))),
        None,
        "another definition"
    );
    assert_eq!(index.cancel(0), Ok(()));
    assert_eq!(index.cancel(3), Ok(()), "a repeated request succeeds");
    assert_eq!(
        index.rebuild(None, false),
        Ok(4),
        "numbers are not reused, since the old rows may still exist"
    );
    assert_eq!(numbers(&index), (Some(2), Some(4), vec![3]));

    index.mark_dropped();
    assert_eq!(numbers(&index), (None, None, vec![3, 2, 4]));
    assert!(
        index.rebuild(None, false).is_err()
            && index.swap(4).is_err()
            && index.cancel(4).is_err()
            && !index.mark_built(4)
    );
    assert!(index.active.is_none() && index.building.is_none());
    assert!(!index.mark_deleted(3) && !index.mark_deleted(4) && index.mark_deleted(2));
}

#[test]
fn a_version_that_fell_behind_is_rebuilt() {
    let mut index = CatalogueEntry::create(spec("x", "$.a"), Timestamp(77)).expect("a definition");
    assert_eq!(index.restart(1, "truncated"), Ok(true));
    assert_eq!(
        (numbers(&index), &*index.restart_reason),
        ((None, Some(2), vec![1]), "truncated")
    );
    assert_eq!(
        index.restart(1, "again"),
        Ok(false),
        "the version was already replaced"
    );
    assert!(!index.mark_built(1) && index.mark_built(2));
    assert_eq!(index.restart(2, "truncated"), Ok(true));
    assert_eq!(
        numbers(&index),
        (Some(2), Some(3), vec![1]),
        "the old version stays active during the rebuild"
    );
    assert_eq!(index.restart(2, "truncated"), Ok(false));
    assert!(
        index.mark_built(3),
        "the new version becomes active automatically"
    );
    assert_eq!(numbers(&index), (Some(3), None, vec![1, 2]));
    index.mark_dropped();
    assert_eq!(index.restart(3, "truncated"), Ok(false));
}

/// A new version of Unicode can give a case to more characters. Stored `nocase` keys with them would no longer be found.
#[test]
fn the_case_folding_of_stored_keys_is_unchanged() {
    let lock = std::fs::read_to_string("../../../Cargo.lock").unwrap();
    assert!(
        lock.contains("name = \"unicase\"\nversion = \"2.10."),
        "unicase was updated: if its tables have changed, indexes with nocase must be rebuilt automatically"
    );
}

#[test]
fn the_keywords_of_a_field_can_have_any_case_and_spacing() {
    let parse = |text: &str| text.parse::<super::Field>().expect(text);
    for (typed, clean) in [
        ("$.age DESC", "$.age desc"),
        ("$.age\u{a0}Asc", "$.age"),
        (
            "$.name : String\tNOCASE  Desc\r",
            "$.name:string nocase desc",
        ),
    ] {
        assert_eq!(parse(typed), parse(clean));
    }
    let several = "$.team, $.n"
        .parse::<super::Field>()
        .expect_err("two paths");
    assert!(
        several.to_string().contains("several JSON paths"),
        "{several}"
    );
}
