//! Tests of encoding and validating cursors.

use bytes::{Bytes, BytesMut};
use proptest::prelude::*;

use crate::{Cursor, CursorState};
use kvorum_types::codec::ordered;
use kvorum_types::{ClusterId, ErrorKind, KeyRange, Timestamp};

fn states() -> impl Strategy<Value = CursorState> {
    let ts = || (0..=Timestamp::MAX.0).prop_map(Timestamp);
    let key = prop_oneof![
        proptest::collection::vec(
            prop_oneof![Just(0u8), Just(1), Just(255), any::<u8>()],
            0..12
        ),
        Just(vec![0; 4097]),
    ];
    prop_oneof![
        ts().prop_map(|after| CursorState::Streaming { after }),
        (ts(), key).prop_map(|(at, next)| CursorState::Scanning {
            at,
            next: next.into()
        }),
    ]
}

fn cursors() -> impl Strategy<Value = Cursor> {
    let ranges = [
        vec![],
        vec![KeyRange::all()],
        vec![KeyRange::prefix("a"), KeyRange::prefix("c")],
    ];
    (
        any::<u128>(),
        proptest::sample::select(ranges.to_vec()),
        states(),
    )
        .prop_map(|(cluster, ranges, state)| Cursor::new(ClusterId(cluster), &ranges, state))
}

proptest! {
    #[test]
    fn cursors_round_trip(cursor in cursors()) {
        prop_assert_eq!(&Cursor::decode(&cursor.encode()).expect("valid bytes"), &cursor);
        prop_assert_eq!(&cursor.to_string().parse::<Cursor>().expect("valid text"), &cursor);
        prop_assert_eq!(&cursor.to_string().to_uppercase().parse::<Cursor>().expect("valid text"), &cursor);
    }

    #[test]
    fn truncated_and_modified_cursors_are_rejected(
        cursor in cursors(),
        position: u16,
        change in 1..=255u8,
        more: u8,
    ) {
        let whole = cursor.encode();
        let mut changed = whole.to_vec();
        changed[usize::from(position) % whole.len()] ^= change;
        let longer = [&whole[..], &[more]].concat();
        for bytes in [&changed[..], &whole[..usize::from(position) % whole.len()], &longer] {
            let error = Cursor::decode(bytes).expect_err("damaged");
            prop_assert_eq!(error.kind, ErrorKind::Invalid);
            prop_assert!(error.message.contains("truncated or modified"), "{}", error);
        }
    }

    #[test]
    fn garbage_is_rejected_without_a_panic(
        bytes in proptest::collection::vec(any::<u8>(), 0..64),
        text in "\\PC{0,40}",
        first in prop_oneof![Just(1u8), any::<u8>()],
        state in prop_oneof![Just(1u8), Just(2), any::<u8>()],
    ) {
        prop_assert_eq!(Cursor::decode(&bytes).expect_err("garbage").kind, ErrorKind::Invalid);
        prop_assert_eq!(text.parse::<Cursor>().expect_err("garbage").kind, ErrorKind::Invalid);

        // Random bytes with a valid checksum are either rejected, or decoded to a cursor that is encoded as
        // the same bytes.
        let mut body = bytes;
        body.insert(0, first);
        if let Some(byte) = body.get_mut(25) {
            *byte = state;
        }
        match Cursor::decode(&sealed(&body)) {
            Ok(cursor) => prop_assert_eq!(cursor.encode(), sealed(&body)),
            Err(error) => prop_assert_eq!(error.kind, ErrorKind::Invalid),
        }
    }
}

/// Appends the checksum. This is a second implementation, so that the test detects changes of the format.
fn sealed(body: &[u8]) -> Bytes {
    let mut checksum = 0xcbf2_9ce4_8422_2325_u64;
    for byte in body {
        checksum = (checksum ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
    }
    [body, &checksum.to_be_bytes()].concat().into()
}

fn body(format: u8, state: u8, ts: u64, next: Option<&[u8]>) -> Vec<u8> {
    let mut out = BytesMut::new();
    out.extend_from_slice(&[format]);
    out.extend_from_slice(&[0; 24]);
    out.extend_from_slice(&[state]);
    out.extend_from_slice(&ts.to_be_bytes());
    if let Some(next) = next {
        ordered::put_bytes(&mut out, next);
    }
    out.to_vec()
}

#[test]
fn invalid_cursors_are_rejected_with_the_reason() {
    let refused = [
        (body(2, 1, 5, None), "format 2"),
        (body(0, 1, 5, None), "format 0"),
        (body(1, 0, 5, None), "truncated or modified"),
        (body(1, 3, 5, None), "truncated or modified"),
        (body(1, 1, 1 << 53, None), "over the limit of"),
        (
            body(1, 2, 5, Some(&[b'k'; 4098])),
            "4098 bytes, over the limit of 4097",
        ),
        (body(1, 2, 5, None), "truncated or modified"),
        (body(1, 1, 5, Some(b"k")), "truncated or modified"),
    ];
    for (body, reason) in refused {
        let error = Cursor::decode(&sealed(&body)).expect_err(reason);
        assert_eq!(error.kind, ErrorKind::Invalid);
        assert!(error.message.contains(reason), "{error}");
    }

    for valid in [
        body(1, 1, 5, None),
        body(1, 2, (1 << 53) - 1, Some(&[b'k'; 4097])),
    ] {
        assert_eq!(
            Cursor::decode(&sealed(&valid))
                .expect("a valid cursor")
                .encode(),
            sealed(&valid)
        );
    }
}

/// Expected encodings, which must never change. They were computed independently of this code.
#[test]
fn the_bytes_of_format_1() {
    let cursor =
        |ranges: &[KeyRange], state| Cursor::new(ClusterId(0xc0ffee), ranges, state).to_string();
    let all = [KeyRange::all()];
    let some = [
        KeyRange::new("a", Some("c".into())),
        KeyRange::new("x", None),
    ];
    let streaming =
        "0100000000000000000000000000c0ffee44c1a4d0cef62e710100000000000003e8a9d7e571a704b68d";
    let scanning = "0100000000000000000000000000c0ffee68c11c4b8094e2160200000000000003e86200ff00019c5f9fb27514b1f4";
    assert_eq!(
        cursor(
            &all,
            CursorState::Streaming {
                after: Timestamp(1_000)
            }
        ),
        streaming
    );
    assert_eq!(
        cursor(
            &some,
            CursorState::Scanning {
                at: Timestamp(1_000),
                next: "b\0".into()
            }
        ),
        scanning
    );
}

#[test]
fn a_scan_continues_only_with_its_original_ranges() {
    let range = |start: &'static str, end: &'static str| KeyRange::new(start, Some(end.into()));
    let cluster = ClusterId(1);
    let made = [range("a", "c"), range("x", "z")];
    let scanning = Cursor::new(
        cluster,
        &made,
        CursorState::Scanning {
            at: Timestamp(5),
            next: "b".into(),
        },
    );
    let streaming = Cursor::new(
        cluster,
        &made,
        CursorState::Streaming {
            after: Timestamp(5),
        },
    );

    // The scan can continue with these ranges. They are split and ordered differently, but cover the same
    // keys.
    scanning
        .check(
            cluster,
            &[range("x", "z"), range("b", "c"), range("a", "b")],
        )
        .expect("the same keys");
    let others = [
        vec![],
        vec![range("a", "c")],
        vec![range("a", "z")],
        vec![KeyRange::all()],
    ];
    for other in others {
        let error = scanning.check(cluster, &other).expect_err("other keys");
        assert_eq!(error.kind, ErrorKind::Invalid);
        assert!(
            error
                .message
                .contains("in the middle of a scan at 5 over other ranges"),
            "{error}"
        );
        streaming
            .check(cluster, &other)
            .expect("a timestamp means the same for any keys");
    }

    for cursor in [scanning, streaming] {
        let error = cursor
            .check(ClusterId(2), &made)
            .expect_err("another cluster");
        assert_eq!(error.kind, ErrorKind::TooOld);
        assert!(
            error
                .message
                .contains("belongs to cluster 00000000000000000000000000000001"),
            "{error}"
        );
    }
}
