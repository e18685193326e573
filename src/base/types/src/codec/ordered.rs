//! Order-preserving encodings for the parts of a key. Numbers are big-endian; byte strings are escaped and
//! terminated, so that further parts can follow:
//!
//! ```text
//! "ab"        61 62 00 01
//! "a\0b"      61 00 ff 62 00 01
//! ```

use bytes::{Buf, BufMut, Bytes, BytesMut};

use crate::{RequestId, Timestamp};

const ESCAPE: u8 = 0x00;
const ESCAPED_ZERO: u8 = 0xff;
const END: u8 = 0x01;

/// Appends a byte string. A zero byte is encoded as `00 ff` and the end as `00 01`. The encodings sort like
/// the strings, even if one string is a prefix of the other.
pub fn put_bytes(buffer: &mut BytesMut, bytes: &[u8]) {
    buffer.reserve(bytes.len() + 2);
    for part in bytes.split_inclusive(|byte| *byte == ESCAPE) {
        buffer.put_slice(part);
        if part.last() == Some(&ESCAPE) {
            buffer.put_u8(ESCAPED_ZERO);
        }
    }
    buffer.put_slice(&[ESCAPE, END]);
}

/// Removes an encoded byte string from the front of `input` and decodes it. Returns `None` if it is
/// malformed.
pub fn take_bytes(input: &mut &[u8]) -> Option<Bytes> {
    let mut out = BytesMut::with_capacity(input.len());
    loop {
        let zero = input.iter().position(|byte| *byte == ESCAPE)?;
        out.put_slice(&input[..zero]);
        let mark = *input.get(zero + 1)?;
        *input = &input[zero + 2..];
        match mark {
            ESCAPED_ZERO => out.put_u8(ESCAPE),
            END => return Some(out.freeze()),
            _ => return None,
        }
    }
}

/// Removes a big-endian u64 from the front of `input`. Returns `None` if fewer than 8 bytes are left.
pub fn take_u64(input: &mut &[u8]) -> Option<u64> {
    input.try_get_u64().ok()
}

/// Removes a big-endian u128 from the front of `input`. Returns `None` if fewer than 16 bytes are left.
pub fn take_u128(input: &mut &[u8]) -> Option<u128> {
    input.try_get_u128().ok()
}

/// Appends a request id as 24 bytes.
pub fn put_id(buffer: &mut BytesMut, id: RequestId) {
    buffer.put_u64(id.seen_ts.0);
    buffer.put_u128(id.unique);
}

/// Removes a request id from the front of `input`. Returns `None` if fewer than 24 bytes are left.
pub fn take_id(input: &mut &[u8]) -> Option<RequestId> {
    Some(RequestId {
        seen_ts: Timestamp(take_u64(input)?),
        unique: take_u128(input)?,
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn encoded(bytes: &[u8]) -> BytesMut {
        let mut buffer = BytesMut::new();
        put_bytes(&mut buffer, bytes);
        buffer
    }

    proptest! {
        #[test]
        fn byte_strings_round_trip_and_keep_their_order(
            a in proptest::collection::vec(prop_oneof![Just(0u8), Just(1), Just(255), any::<u8>()], 0..12),
            b in proptest::collection::vec(prop_oneof![Just(0u8), Just(1), Just(255), any::<u8>()], 0..12),
        ) {
            let left = encoded(&a);
            let right = encoded(&b);
            prop_assert_eq!(a.cmp(&b), left.cmp(&right));
            let mut input = &left[..];
            prop_assert_eq!(take_bytes(&mut input).expect("well formed"), a);
            prop_assert!(input.is_empty());
        }

        #[test]
        fn malformed_input_does_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..24)) {
            let mut input = &bytes[..];
            while take_bytes(&mut input).is_some() {}
            let mut input = &bytes[..];
            while take_u64(&mut input).is_some() {}
        }
    }
}
