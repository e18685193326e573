//! Makes HTTP/2 connections accept any `:authority`, and notices requests that are reset as malformed.
//!
//! Several gRPC clients send their whole target as `:authority`, such as `10.0.0.1:2379,10.0.0.2:2379`. gRPC's own
//! servers ignore this header, but h2 resets the stream unless it is one host and port. No gRPC port uses the header,
//! so its value is overwritten with a valid host name before h2 reads it:
//!
//! ```text
//! received   41 07 a : 1 , b : 2      a field with the name :authority, and a value of 7 bytes
//! h2 reads   41 07 X X X X X X X
//! ```
//!
//! No length changes, so nothing is buffered. Later requests may refer to the value by its position in HPACK's table.
//! The decoded replacement is no longer than the address, so h2 keeps each entry for at least as long as the client.
//!
//! HPACK is HTTP/2's compression of headers (RFC 7541). Bytes arrive in arbitrary pieces, so two cursors keep the
//! position between reads: `FrameCursor` finds the frames with headers, and `HpackCursor` the fields in them.

use std::ops::Range;

pub const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const CONTINUATION: u8 = 9;
const PADDED: u8 = 0x08;
const PRIORITY: u8 = 0x20;
const PRIORITY_BYTES: usize = 5;
const PROTOCOL_ERROR: u8 = 1;

/// The position of `:authority` in HPACK's static table.
const AUTHORITY_INDEX: usize = 1;
const AUTHORITY: &[u8] = b":authority";
const HUFFMAN_AUTHORITY: &[u8] = &[0xb8, 0x3b, 0x53, 0x39, 0xec, 0x32, 0x7d, 0x7f];
/// The characters `~+`. Their codes are longer than those of letters and digits, and need no padding.
const HUFFMAN_FILLER: [u8; 3] = [0xff, 0xef, 0xfb];
const HUFFMAN_X: u8 = 0xfc;

/// Follows the frames in both directions of a connection. Leaves HTTP/1 connections unchanged.
#[derive(Default)]
pub struct Http2Filter {
    /// Counts the first bytes up to the length of the preface. HTTP/1 counts too, or its connections would time out.
    pub preface_bytes: usize,
    is_http1: bool,
    received: FrameCursor,
    sent: FrameCursor,
    /// The padding at the end of the current frame with headers.
    padding_bytes: usize,
    fields: HpackCursor,
}

impl Http2Filter {
    /// Replaces the values of `:authority` in the next bytes from the client.
    pub fn receive(&mut self, bytes: &mut [u8]) {
        let mut at = bytes.len().min(PREFACE.len() - self.preface_bytes);
        self.is_http1 |= !PREFACE[self.preface_bytes..].starts_with(&bytes[..at]);
        self.preface_bytes += at;
        while !self.is_http1
            && let Some((piece, offset)) = self.received.next_payload(bytes, &mut at)
        {
            if matches!(self.received.kind(), HEADERS | CONTINUATION) {
                self.receive_headers(&mut bytes[piece], offset);
            }
        }
    }

    /// Handles a piece of a frame with header fields. `offset` is its position in the frame's payload.
    fn receive_headers(&mut self, piece: &mut [u8], offset: usize) {
        // A CONTINUATION frame has neither padding nor a priority.
        let flags = if self.received.kind() == HEADERS {
            self.received.flags()
        } else {
            0
        };
        let is_padded = flags & PADDED != 0;

        // The first byte of a padded frame is the length of its padding.
        if offset == 0
            && let Some(first) = piece.first()
        {
            self.padding_bytes = if is_padded { usize::from(*first) } else { 0 };
        }

        // The header fields are between that byte and the priority, and the padding.
        let mut start = usize::from(is_padded);
        if flags & PRIORITY != 0 {
            start += PRIORITY_BYTES;
        }
        let end = self
            .received
            .size_bytes()
            .saturating_sub(self.padding_bytes);
        for (position, byte) in (offset..).zip(piece) {
            if (start..end).contains(&position) {
                self.fields.advance(byte);
            }
        }
    }

    /// Returns whether the next bytes to the client reset a stream because of a protocol error.
    pub fn send(&mut self, bytes: &[u8]) -> bool {
        let mut at = 0;
        let mut resets = false;
        while !self.is_http1
            && let Some((piece, offset)) = self.sent.next_payload(bytes, &mut at)
        {
            let is_last = offset + piece.len() == self.sent.size_bytes();
            resets |= self.sent.kind() == RST_STREAM
                && is_last
                && bytes[piece].ends_with(&[PROTOCOL_ERROR]);
        }
        resets
    }
}

/// A position in a sequence of frames.
#[derive(Default)]
struct FrameCursor {
    header: [u8; 9],
    /// The position in the current frame, including its header.
    position: usize,
}

impl FrameCursor {
    fn size_bytes(&self) -> usize {
        u32::from_be_bytes([0, self.header[0], self.header[1], self.header[2]]) as usize
    }

    fn kind(&self) -> u8 {
        self.header[3]
    }

    fn flags(&self) -> u8 {
        self.header[4]
    }

    /// Advances `at` past the next piece of a payload. Returns its range in `bytes`, and its offset in the payload.
    fn next_payload(&mut self, bytes: &[u8], at: &mut usize) -> Option<(Range<usize>, usize)> {
        while let Some(byte) = bytes.get(*at) {
            match self.position.checked_sub(self.header.len()) {
                None => {
                    self.header[self.position] = *byte;
                    self.position += 1;
                    *at += 1;
                }
                Some(offset) if offset == self.size_bytes() => self.position = 0,
                Some(offset) => {
                    let piece = *at..bytes.len().min(*at + self.size_bytes() - offset);
                    self.position += piece.len();
                    *at = piece.end;
                    return Some((piece, offset));
                }
            }
        }
        None
    }
}

/// The parts of a header field (RFC 7541, section 6). Each begins with a number.
///
/// ```text
/// Index                    the whole field is in the table
/// Index -> Value           only the name is in the table
/// Index -> Name -> Value   the index is 0, and the name follows as text
/// ```
#[derive(Clone, Copy, PartialEq, Eq, Default)]
enum HpackPart {
    #[default]
    Index,
    Name,
    Value,
}

/// A position in a sequence of header fields. It doesn't validate them, because h2 does.
#[derive(Default)]
struct HpackCursor {
    part: HpackPart,
    /// The first byte of the part, which also contains its flags.
    first: u8,
    /// The index, or the length of the name or value.
    number: usize,
    /// Set while the number has further bytes.
    shift: Option<u32>,
    /// The rest of the name or value.
    missing_bytes: usize,
    is_authority: bool,
}

impl HpackCursor {
    /// Consumes one byte, and overwrites it if it belongs to the value of `:authority`.
    fn advance(&mut self, byte: &mut u8) {
        if self.missing_bytes > 0 {
            self.advance_text(byte);
        } else if !self.advance_number(*byte) {
            return;
        } else if self.part != HpackPart::Index {
            self.missing_bytes = self.number;
        }
        if self.missing_bytes > 0 {
            return;
        }

        // The part is complete. A name counts as `:authority` until one of its bytes differs.
        (self.part, self.is_authority) = match self.part {
            // A field from the table, or a new size of the table.
            HpackPart::Index if matches!(self.first, 0x20..=0x3f | 0x80..) => {
                (HpackPart::Index, false)
            }
            HpackPart::Index if self.number == 0 => (HpackPart::Name, true),
            HpackPart::Index => (HpackPart::Value, self.number == AUTHORITY_INDEX),
            HpackPart::Name => (HpackPart::Value, self.is_authority && self.number > 0),
            HpackPart::Value => (HpackPart::Index, false),
        };
    }

    /// Returns whether the number is complete.
    fn advance_number(&mut self, byte: u8) -> bool {
        if let Some(shift) = self.shift {
            let bits = usize::from(byte & 0x7f)
                .checked_shl(shift)
                .unwrap_or_default();
            self.number = self.number.saturating_add(bits);
            self.shift = (byte >= 0x80).then_some(shift.saturating_add(7));
        } else {
            // The high bits of the first byte are flags. The remaining ones, its prefix, begin the number.
            let mask = match (self.part, byte) {
                (HpackPart::Index, 0..=0x1f) => 0x0f,
                (HpackPart::Index, 0x20..=0x3f) => 0x1f,
                (HpackPart::Index, 0x40..=0x7f) => 0x3f,
                _ => 0x7f,
            };
            self.first = byte;
            self.number = usize::from(byte & mask);
            // If all bits of the prefix are set, the number continues in the next byte.
            self.shift = (byte & mask == mask).then_some(0);
        }
        self.shift.is_none()
    }

    /// Compares a byte of a name with `:authority`, or replaces a byte of that field's value.
    fn advance_text(&mut self, byte: &mut u8) {
        let offset = self.number - self.missing_bytes;
        let is_huffman = self.first >= 0x80;
        self.missing_bytes -= 1;
        if self.part == HpackPart::Name {
            let name = if is_huffman {
                HUFFMAN_AUTHORITY
            } else {
                AUTHORITY
            };
            self.is_authority &= name.len() == self.number && name[offset] == *byte;
        } else if self.is_authority {
            // The filler has three bytes. Each remaining byte becomes the 8-bit Huffman code of `X`.
            let filler_bytes = self.number / 3 * 3;
            *byte = if !is_huffman {
                b'X'
            } else if offset < filler_bytes {
                HUFFMAN_FILLER[offset % 3]
            } else {
                HUFFMAN_X
            };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(kind: u8, flags: u8, parts: &[&[u8]]) -> Vec<u8> {
        let payload = parts.concat();
        [
            &(payload.len() as u32).to_be_bytes()[1..],
            &[kind, flags, 0, 0, 0, 1],
            &payload,
        ]
        .concat()
    }

    /// Has the values in each encoding of `:authority`, between other data that looks like this header.
    fn connection(plain: &[u8; 7], huffman: &[u8; 4]) -> Vec<u8> {
        let similar = b"\x41\x03a,b";
        [
            PREFACE.to_vec(),
            frame(4, 0, &[]),
            frame(HEADERS, 0, &[b"\x3f\xe1\x1f\x83\x41\x07", &plain[..2]]),
            frame(
                CONTINUATION,
                4,
                &[
                    &plain[2..],
                    b"\x00\x0ax-priority\x05",
                    similar,
                    b"\x0f\x10\x00",
                ],
            ),
            frame(0, 0, &[similar]),
            frame(
                HEADERS,
                PADDED | PRIORITY,
                &[b"\x05", similar, b"\x11\x84", huffman, similar],
            ),
            frame(
                HEADERS,
                4,
                &[b"\x40\x0a:authority\x7f\x0d", &plain.repeat(20)],
            ),
            frame(
                HEADERS,
                4,
                &[b"\xff\x01\x00\x88", HUFFMAN_AUTHORITY, b"\x07", plain],
            ),
        ]
        .concat()
    }

    #[test]
    fn only_the_authority_is_replaced_however_the_bytes_arrive() {
        let expected = connection(b"XXXXXXX", b"\xff\xef\xfb\xfc");
        for size_bytes in 1..=expected.len() {
            let mut filter = Http2Filter::default();
            let mut bytes = connection(b"a:1,b:2", b"\xfa\xfa\xfa\xfa");
            bytes
                .chunks_mut(size_bytes)
                .for_each(|chunk| filter.receive(chunk));
            assert_eq!(bytes, expected, "{size_bytes}");
        }
    }

    #[test]
    fn http_1_is_unchanged() {
        let sent = [b"PUT", &connection(b"a:1,b:2", b"abcd")[3..]].concat();
        let mut bytes = sent.clone();
        Http2Filter::default().receive(&mut bytes);
        assert_eq!(bytes, sent);
    }

    #[test]
    fn only_resets_for_protocol_errors_are_reported() {
        let mut filter = Http2Filter::default();
        for (kind, code, reports) in [
            (0, 1, 0),
            (RST_STREAM, 8, 0),
            (RST_STREAM, PROTOCOL_ERROR, 1),
        ] {
            let bytes = frame(kind, 0, &[&[0, 0, 0, code]]);
            assert_eq!(
                bytes.chunks(2).filter(|chunk| filter.send(chunk)).count(),
                reports
            );
        }
    }
}
