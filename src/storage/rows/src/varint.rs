//! Variable-length integers in the values of rows (LEB128). Adapts `integer-encoding` to buffers that advance.

use bytes::BufMut;
use integer_encoding::VarInt;

/// The maximum size of an encoded integer.
pub const MAX_BYTES: usize = 10;

pub fn put(buffer: &mut impl BufMut, number: u64) {
    let mut bytes = [0; MAX_BYTES];
    let length = number.encode_var(&mut bytes);
    buffer.put_slice(&bytes[..length]);
}

/// Removes an integer from the start of `input`. Returns `None` if it is truncated or has more than 64 bits.
pub fn take(input: &mut &[u8]) -> Option<u64> {
    let (number, length) = u64::decode_var(input)?;
    *input = &input[length..];
    Some(number)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn integers_round_trip_and_malformed_ones_are_rejected() {
        for (number, length) in [
            (0, 1),
            (127, 1),
            (128, 2),
            (1 << 35, 6),
            (u64::MAX, MAX_BYTES),
        ] {
            let mut encoded: Vec<u8> = Vec::new();
            put(&mut encoded, number);
            assert_eq!(
                (encoded.len(), take(&mut &encoded[..])),
                (length, Some(number))
            );
            assert_eq!(take(&mut &encoded[..length - 1]), None);
        }
        for last in [2, 0x81] {
            assert_eq!(
                take(&mut &[255, 255, 255, 255, 255, 255, 255, 255, 255, last, 0][..]),
                None
            );
        }
    }
}
