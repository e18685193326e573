//! Variable-length integers in the values of rows (LEB128): seven bits in each byte, lowest bits first.

use bytes::BufMut;

/// The maximum size of an encoded integer.
pub const MAX_BYTES: usize = 10;

pub fn put(buffer: &mut impl BufMut, mut number: u64) {
    while number >= 0x80 {
        buffer.put_u8(number as u8 | 0x80);
        number >>= 7;
    }
    buffer.put_u8(number as u8);
}

/// Removes an integer from the start of `input`. Returns `None` if it is truncated or has more than 64 bits.
pub fn take(input: &mut &[u8]) -> Option<u64> {
    let bytes = *input;
    let mut number = 0;
    for (position, &byte) in bytes.iter().take(MAX_BYTES).enumerate() {
        number |= u64::from(byte & 0x7f) << (7 * position);
        if byte < 0x80 {
            *input = &bytes[position + 1..];
            // Only one bit of the last possible byte fits into 64 bits.
            let overflows = position == MAX_BYTES - 1 && byte > 1;
            return if overflows { None } else { Some(number) };
        }
    }
    None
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
