//! Tests of the positions in the commit order that users store.

use bytes::Bytes;

use super::limits::definition;
use crate::{
    IndexDefinition, IndexKind, IndexReader, MissingFieldPolicy, ParsedIndexSpec, PositionOrigin,
    Query, QueryPlan, QueryText, RowErrorPolicy, from_scan, plan, position_with_origin,
};
use kvorum_types::{ClusterId, Result, Timestamp};

/// The position after the row `acme/1` at the timestamp 17, in both formats. These bytes must stay valid.
const FORMAT_1: &str = "0100074061636d650001338002120061636d652f318621569f";
const FORMAT_2: &str = "020000000000000000000000000000000900000000000000011fd48f05371bdc08\
                        00074061636d650001338002120061636d652f319e36e6a8";
const CLUSTER: ClusterId = ClusterId(9);

fn trail() -> IndexDefinition {
    definition(
        IndexKind::Value,
        &["tenant=key-part:0", "commit-ts"],
        &[],
        None,
    )
}

fn stored(hex: &str) -> Bytes {
    let byte = |at| u8::from_str_radix(&hex[at..at + 2], 16).expect("hexadecimal");
    (0..hex.len()).step_by(2).map(byte).collect()
}

fn plan_after(index: &IndexDefinition, after: Option<Bytes>) -> Result<QueryPlan> {
    let text = QueryText {
        filter: r#"tenant = "acme""#,
        after,
        ..QueryText::default()
    };
    plan(index, &Query::parse(&text)?)
}

#[test]
fn stored_positions_continue_after_their_row() -> Result<()> {
    let index = trail();
    let rows = [(b"acme/1", 17), (b"acme/2", 17)];
    let entries = from_scan(
        &index,
        rows.map(|(key, ts)| (&key[..], &b"{}"[..], Timestamp(ts))),
    );
    let entries = Vec::from_iter(entries?);

    let (mut reader, _) = IndexReader::start(plan_after(&index, None)?);
    reader.push(&entries[0].0, &entries[0].1)?;
    let position = reader.position().expect("a position");
    let bound = position_with_origin(&position, CLUSTER, &index);
    assert_eq!(
        [format!("{position:x}"), format!("{bound:x}")],
        [FORMAT_1, FORMAT_2]
    );

    let origin = PositionOrigin {
        cluster: CLUSTER,
        index_id: index.id(),
        commit_ts: Timestamp(17),
    };
    for (position, origin) in [(FORMAT_1, None), (FORMAT_2, Some(origin))] {
        let planned = plan_after(&index, Some(stored(position)))?;
        assert_eq!(planned.position_origin(), origin);
        let is_left = |(key, _): &(Bytes, _)| planned.ranges[0].contains(key);
        assert_eq!(Vec::from_iter(entries.iter().map(is_left)), [false, true]);
    }
    Ok(())
}

#[test]
fn a_position_survives_only_a_rebuild_that_keeps_the_rows_and_their_order() {
    let is_accepted = |change: fn(&mut ParsedIndexSpec)| {
        let mut spec = trail().spec().clone();
        change(&mut spec);
        let rebuilt = IndexDefinition::new(trail().id(), 2, spec).expect("a definition");
        plan_after(&rebuilt, Some(stored(FORMAT_2))).is_ok()
    };
    assert!(is_accepted(|_| {}));
    assert!(is_accepted(|spec| spec
        .covering
        .push("$.who".parse().unwrap())));
    assert!(is_accepted(|spec| spec.on[1].name = "at".into()));
    assert!(is_accepted(
        |spec| spec.on_error = RowErrorPolicy::DeadLetter
    ));

    assert!(!is_accepted(|spec| spec.prefix = "payment/".into()));
    assert!(!is_accepted(
        |spec| spec.filter = r#"tenant = "acme""#.into()
    ));
    assert!(!is_accepted(|spec| spec.missing = MissingFieldPolicy::Null));
    assert!(!is_accepted(
        |spec| spec.on[0] = "tenant=$.owner".parse().unwrap()
    ));
    assert!(!is_accepted(|spec| spec.on.push("$.who".parse().unwrap())));
}
