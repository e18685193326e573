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
//! No length changes, so nothing is buffered. Bytes arrive in arbitrary pieces, so two cursors keep the position between
//! reads: `FrameCursor` finds the frames with headers, and `HpackCursor` the fields in them. A frame looks like this:
//!
//! ```text
//! any frame            length (3 bytes) | type (1) | flags (1) | stream (4) | payload
//! payload of HEADERS   [length of the padding (1)] | [priority (5)] | header fields | [padding]
//! ```

use std::ops::Range;

use crate::hpack::HpackCursor;

pub const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

const FRAME_HEADER_BYTES: usize = 9;

// The types of frames.
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const CONTINUATION: u8 = 9;

// The flags of a HEADERS frame.
const PADDED: u8 = 0x08;
const PRIORITY: u8 = 0x20;

const PRIORITY_BYTES: usize = 5;
/// The last byte of the error code in a RST_STREAM frame.
const PROTOCOL_ERROR: u8 = 1;

/// Follows the frames in both directions of a connection. Leaves HTTP/1 connections unchanged.
#[derive(Default)]
pub struct Http2Filter {
    /// The number of received bytes, up to the length of the preface. The connection times out unless it reaches this
    /// length in time. So the bytes of an HTTP/1 connection count too, although it sends no preface.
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
        // A connection that doesn't begin with the preface uses HTTP/1.
        let expected = &PREFACE[self.preface_bytes..];
        let new_preface_bytes = bytes.len().min(expected.len());
        self.is_http1 |= !expected.starts_with(&bytes[..new_preface_bytes]);
        self.preface_bytes += new_preface_bytes;
        if self.is_http1 {
            return;
        }

        let mut consumed = new_preface_bytes;
        while let Some(piece) = self.received.next_piece(bytes, consumed) {
            consumed = piece.range.end;
            if matches!(self.received.kind(), HEADERS | CONTINUATION) {
                self.receive_headers(&mut bytes[piece.range], piece.offset);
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

        // Find the header fields in the payload.
        let mut start = 0;
        if is_padded {
            start += 1;
        }
        if flags & PRIORITY != 0 {
            start += PRIORITY_BYTES;
        }
        let payload_bytes = self.received.payload_bytes();
        let fields = start..payload_bytes.saturating_sub(self.padding_bytes);

        for (index, byte) in piece.iter_mut().enumerate() {
            if fields.contains(&(offset + index)) {
                self.fields.advance(byte);
            }
        }
    }

    /// Returns whether the next bytes to the client reset a stream because of a protocol error.
    pub fn send(&mut self, bytes: &[u8]) -> bool {
        if self.is_http1 {
            return false;
        }

        let mut has_reset = false;
        let mut consumed = 0;
        while let Some(piece) = self.sent.next_piece(bytes, consumed) {
            consumed = piece.range.end;
            let ends_frame = piece.offset + piece.range.len() == self.sent.payload_bytes();
            if self.sent.kind() == RST_STREAM && ends_frame {
                has_reset |= bytes[piece.range].ends_with(&[PROTOCOL_ERROR]);
            }
        }
        has_reset
    }
}

/// A position in a sequence of frames.
#[derive(Default)]
struct FrameCursor {
    header: [u8; FRAME_HEADER_BYTES],
    /// The position in the current frame, including its header.
    position: usize,
}

/// The part of a frame's payload that is in one buffer.
struct PayloadPiece {
    /// Its position in the buffer.
    range: Range<usize>,
    /// Its position in the payload.
    offset: usize,
}

impl FrameCursor {
    fn payload_bytes(&self) -> usize {
        u32::from_be_bytes([0, self.header[0], self.header[1], self.header[2]]) as usize
    }

    fn kind(&self) -> u8 {
        self.header[3]
    }

    fn flags(&self) -> u8 {
        self.header[4]
    }

    /// Consumes `buffer` from `start` to the end of the next piece of a payload. Without one, consumes all of it.
    fn next_piece(&mut self, buffer: &[u8], mut start: usize) -> Option<PayloadPiece> {
        while start < buffer.len() {
            if self.position < FRAME_HEADER_BYTES {
                self.header[self.position] = buffer[start];
                self.position += 1;
                start += 1;
                continue;
            }

            let offset = self.position - FRAME_HEADER_BYTES;
            let missing_bytes = self.payload_bytes() - offset;
            if missing_bytes == 0 {
                // The next frame begins.
                self.position = 0;
                continue;
            }

            let range = start..buffer.len().min(start + missing_bytes);
            self.position += range.len();
            return Some(PayloadPiece { range, offset });
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::hpack::HUFFMAN_AUTHORITY;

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
