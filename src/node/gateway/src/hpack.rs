//! Finds the values of `:authority` in compressed headers, and overwrites them. `http2` explains why.
//!
//! HPACK is HTTP/2's compression of headers (RFC 7541). Both sides keep a *table* of known fields. A field has up to three
//! parts, each of which begins with a number: an index into the table, or the length of the text that follows.
//!
//! ```text
//! Index                    the whole field is in the table
//! Index -> Value           only the name is in the table
//! Index -> Name -> Value   the index is 0, and the name follows as text
//! ```
//!
//! A text is plain or Huffman-coded. Later requests may refer to an overwritten value by its index. The decoded
//! replacement is no longer than the original address, so h2 keeps each entry for at least as long as the client.

/// The index of `:authority` in the table.
const AUTHORITY_INDEX: usize = 1;
const AUTHORITY: &[u8] = b":authority";
pub const HUFFMAN_AUTHORITY: &[u8] = &[0xb8, 0x3b, 0x53, 0x39, 0xec, 0x32, 0x7d, 0x7f];
/// The characters `~+`. Their codes are longer than those of letters and digits, and need no padding.
const HUFFMAN_FILLER: [u8; 3] = [0xff, 0xef, 0xfb];
/// The character `X`, whose code has exactly eight bits.
const HUFFMAN_X: u8 = 0xfc;

#[derive(Clone, Copy, PartialEq, Eq, Default)]
enum FieldPart {
    #[default]
    Index,
    Name,
    Value,
}

/// A position in a sequence of header fields. It doesn't validate them, because h2 does.
#[derive(Default)]
pub struct HpackCursor {
    part: FieldPart,
    /// The first byte of the part. Its high bits are flags, and its low bits begin the number.
    first_byte: u8,
    /// The index, or the length of the text.
    number: usize,
    /// While the number is incomplete: how far the bits of its next byte are shifted.
    next_shift: Option<u32>,
    /// How much of the text has not arrived yet.
    missing_bytes: usize,
    /// Whether the current field is `:authority`. A name counts as such until one of its bytes differs.
    is_authority: bool,
}

impl HpackCursor {
    /// Consumes one byte, and overwrites it if it belongs to the value of `:authority`.
    pub fn advance(&mut self, byte: &mut u8) {
        if self.missing_bytes > 0 {
            self.advance_text(byte);
        } else {
            self.advance_number(*byte);
        }

        let is_part_complete = self.next_shift.is_none() && self.missing_bytes == 0;
        if is_part_complete {
            self.begin_next_part();
        }
    }

    /// Consumes a byte of the number with which a part begins (RFC 7541, section 5.1).
    fn advance_number(&mut self, byte: u8) {
        self.next_shift = match self.next_shift {
            // The first byte. If all its bits for the number are set, the number continues.
            None => {
                let mask = number_mask(self.part, byte);
                self.first_byte = byte;
                self.number = usize::from(byte & mask);
                if byte & mask == mask { Some(0) } else { None }
            }
            // Each further byte adds seven bits. If its highest bit is set, the number continues.
            Some(shift) => {
                let bits = usize::from(byte & 0x7f).checked_shl(shift);
                self.number = self.number.saturating_add(bits.unwrap_or(0));
                if byte >= 0x80 {
                    Some(shift.saturating_add(7))
                } else {
                    None
                }
            }
        };

        // The number of a name or a value is the length of its text.
        if self.next_shift.is_none() && self.part != FieldPart::Index {
            self.missing_bytes = self.number;
        }
    }

    /// Compares a byte of a name with `:authority`, or replaces a byte of that field's value.
    fn advance_text(&mut self, byte: &mut u8) {
        let text_bytes = self.number;
        let offset = text_bytes - self.missing_bytes;
        let is_huffman = self.first_byte >= 0x80;
        self.missing_bytes -= 1;

        if self.part == FieldPart::Name {
            let name = if is_huffman {
                HUFFMAN_AUTHORITY
            } else {
                AUTHORITY
            };
            self.is_authority &= name.len() == text_bytes && name[offset] == *byte;
        } else if self.is_authority {
            *byte = if is_huffman {
                huffman_replacement(offset, text_bytes)
            } else {
                b'X'
            };
        }
    }

    fn begin_next_part(&mut self) {
        // These first bytes stand for a new size of the table, and for a whole field from the table.
        let has_only_index = matches!(self.first_byte, 0x20..=0x3f | 0x80..);
        match self.part {
            FieldPart::Index if has_only_index => {}
            FieldPart::Index if self.number == 0 => {
                self.part = FieldPart::Name;
                self.is_authority = true;
            }
            FieldPart::Index => {
                self.part = FieldPart::Value;
                self.is_authority = self.number == AUTHORITY_INDEX;
            }
            FieldPart::Name => {
                self.part = FieldPart::Value;
                // An empty name has no byte that could have differed.
                self.is_authority &= self.number > 0;
            }
            FieldPart::Value => {
                self.part = FieldPart::Index;
                self.is_authority = false;
            }
        }
    }
}

/// Returns the bits of a part's first byte that belong to its number (RFC 7541, section 6).
fn number_mask(part: FieldPart, first_byte: u8) -> u8 {
    match (part, first_byte) {
        // A field that is not added to the table.
        (FieldPart::Index, 0..=0x1f) => 0x0f,
        // A new size of the table.
        (FieldPart::Index, 0x20..=0x3f) => 0x1f,
        // A field that is added to the table.
        (FieldPart::Index, 0x40..=0x7f) => 0x3f,
        // A whole field from the table, or the length of a text.
        _ => 0x7f,
    }
}

/// Returns one byte of a Huffman-coded replacement: as many fillers as fit, and then `X` for each remaining byte.
fn huffman_replacement(offset: usize, text_bytes: usize) -> u8 {
    let filler_bytes = text_bytes - text_bytes % HUFFMAN_FILLER.len();
    if offset < filler_bytes {
        HUFFMAN_FILLER[offset % HUFFMAN_FILLER.len()]
    } else {
        HUFFMAN_X
    }
}
