//! The message `ScanPageReply`. It is not generated, so that a node can encode each row as its scan passes it, and needs
//! no struct for it. The bytes are those of the generated code.

use bytes::{Buf, BufMut, Bytes};
use prost::encoding::{self, DecodeContext, WireType, encoded_len_varint};
use prost::{DecodeError, Message};

use crate::convert::scanned_user_key;
use crate::v1;
use kvorum_types::{PageRows, RecordMetadata, Result};

/// The numbers of the fields of `ScanPageReply`.
const ROWS: u32 = 1;
const AT_TS: u32 = 2;
const NEXT: u32 = 3;
const LIMITED: u32 = 4;
const READ_INFO: u32 = 5;
const COUNT: u32 = 6;

/// A message can contain other replies, so its size says little about the rows of one page.
const MAX_RESERVED_ROWS: usize = 128;

/// See `kv.proto`.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct ScanPageReply {
    pub rows: ReplyRows,
    pub at_ts: u64,
    pub next: Option<Bytes>,
    pub limited: bool,
    pub read_info: Option<v1::ReadInfo>,
    pub count: u64,
}

/// The rows of a page. A node that reads a page encodes them, and a receiver decodes them.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct ReplyRows {
    decoded: Vec<v1::Row>,
    /// The rows after `decoded`, as repetitions of the field `rows`.
    encoded: Vec<u8>,
    encoded_rows: usize,
    /// The number of keys and values in `encoded` that are not empty.
    encoded_items: usize,
}

impl ReplyRows {
    /// Returns the rows. Those that were added here don't share their memory, so a caller can keep some of them.
    pub fn decoded_mut(&mut self) -> &mut Vec<v1::Row> {
        if self.encoded_rows > 0 {
            let encoded = std::mem::take(&mut self.encoded);
            let page = v1::ScanReply::decode(encoded.as_slice());
            self.decoded
                .extend(page.expect("`add` encodes valid rows").rows);
            (self.encoded_rows, self.encoded_items) = (0, 0);
        }
        &mut self.decoded
    }

    pub fn into_decoded(mut self) -> Vec<v1::Row> {
        std::mem::take(self.decoded_mut())
    }

    /// Returns an upper bound for the number of keys and values that are not empty.
    pub fn max_items(&self) -> usize {
        2 * self.decoded.len() + self.encoded_items
    }
}

impl PageRows for ReplyRows {
    fn add(&mut self, key: &[u8], value: &[u8], metadata: RecordMetadata) -> Result<()> {
        let key = scanned_user_key(key)?;

        // The fields 2 to 6 of a `Record`. Protobuf leaves out zeros and empty strings.
        let mut numbers = ShortFields::default();
        numbers.put_number(2, metadata.commit_ts.0);
        numbers.put_number(3, metadata.create_ts.0);
        numbers.put_number(4, metadata.version);
        numbers.put_number(5, metadata.lease);
        numbers.put_number(6, metadata.expiry.unix_ms().unwrap_or_default());
        let record_bytes = string_field_bytes(value) + numbers.length;
        let row_bytes = string_field_bytes(key) + field_bytes(record_bytes);

        let buffer = &mut self.encoded;
        put_length(buffer, ROWS as u8, row_bytes);
        put_string(buffer, 1, key);
        put_length(buffer, 2, record_bytes);
        put_string(buffer, 1, value);
        buffer.extend_from_slice(&numbers.bytes[..numbers.length]);

        self.encoded_rows += 1;
        self.encoded_items += usize::from(!key.is_empty()) + usize::from(!value.is_empty());
        Ok(())
    }

    fn reserve_rows(&mut self, rows: usize) {
        // Leave some room for rows that are slightly larger.
        let row_bytes = self.encoded.len() / self.encoded_rows.max(1);
        self.encoded.reserve(rows * (row_bytes + row_bytes / 8));
    }

    fn count(&self) -> usize {
        self.decoded.len() + self.encoded_rows
    }
}

/// Up to five numeric fields. Writing them to an array is several times faster than prost's writes of single bytes.
struct ShortFields {
    bytes: [u8; 64],
    length: usize,
}

impl Default for ShortFields {
    fn default() -> Self {
        Self {
            bytes: [0; 64],
            length: 0,
        }
    }
}

impl ShortFields {
    #[inline]
    fn put_number(&mut self, field: u8, mut number: u64) {
        if number == 0 {
            return;
        }
        let mut position = self.length;
        self.bytes[position] = field << 3 | WireType::Varint as u8;
        while number >= 0x80 {
            position += 1;
            self.bytes[position] = number as u8 | 0x80;
            number >>= 7;
        }
        self.bytes[position + 1] = number as u8;
        self.length = position + 2;
    }
}

/// Returns the size of a field with a number below 16 and contents of this size.
fn field_bytes(content_bytes: usize) -> usize {
    1 + encoded_len_varint(content_bytes as u64) + content_bytes
}

fn string_field_bytes(string: &[u8]) -> usize {
    if string.is_empty() {
        return 0;
    }
    field_bytes(string.len())
}

#[inline]
fn put_length(buffer: &mut Vec<u8>, field: u8, mut length: usize) {
    buffer.push(field << 3 | WireType::LengthDelimited as u8);
    while length >= 0x80 {
        buffer.push(length as u8 | 0x80);
        length >>= 7;
    }
    buffer.push(length as u8);
}

#[inline]
fn put_string(buffer: &mut Vec<u8>, field: u8, string: &[u8]) {
    if !string.is_empty() {
        put_length(buffer, field, string.len());
        buffer.extend_from_slice(string);
    }
}

impl Message for ScanPageReply {
    fn encode_raw(&self, buffer: &mut impl BufMut) {
        encoding::message::encode_repeated(ROWS, &self.rows.decoded, buffer);
        buffer.put_slice(&self.rows.encoded);
        if self.at_ts != 0 {
            encoding::uint64::encode(AT_TS, &self.at_ts, buffer);
        }
        if let Some(next) = &self.next {
            encoding::bytes::encode(NEXT, next, buffer);
        }
        if self.limited {
            encoding::bool::encode(LIMITED, &true, buffer);
        }
        if let Some(read_info) = &self.read_info {
            encoding::message::encode(READ_INFO, read_info, buffer);
        }
        if self.count != 0 {
            encoding::uint64::encode(COUNT, &self.count, buffer);
        }
    }

    fn encoded_len(&self) -> usize {
        let number = |field, number: u64| match number {
            0 => 0,
            _ => encoding::uint64::encoded_len(field, &number),
        };
        let read_info = |read_info| encoding::message::encoded_len(READ_INFO, read_info);
        encoding::message::encoded_len_repeated(ROWS, &self.rows.decoded)
            + self.rows.encoded.len()
            + number(AT_TS, self.at_ts)
            + self.next.as_ref().map_or(0, |next| field_bytes(next.len()))
            + number(LIMITED, self.limited.into())
            + self.read_info.as_ref().map_or(0, read_info)
            + number(COUNT, self.count)
    }

    fn merge_field(
        &mut self,
        field: u32,
        wire_type: WireType,
        buffer: &mut impl Buf,
        context: DecodeContext,
    ) -> Result<(), DecodeError> {
        match field {
            ROWS => {
                let rows = self.rows.decoded_mut();
                // Growing the vector step by step would cost a fifth as much as decoding its rows.
                if rows.len() == 1 {
                    let row_bytes = rows[0].encoded_len() + 2;
                    rows.reserve(MAX_RESERVED_ROWS.min(buffer.remaining() / row_bytes));
                }
                encoding::message::merge_repeated(wire_type, rows, buffer, context)
            }
            AT_TS => encoding::uint64::merge(wire_type, &mut self.at_ts, buffer, context),
            NEXT => {
                let next = self.next.get_or_insert_default();
                encoding::bytes::merge(wire_type, next, buffer, context)
            }
            LIMITED => encoding::bool::merge(wire_type, &mut self.limited, buffer, context),
            READ_INFO => {
                let read_info = self.read_info.get_or_insert_default();
                encoding::message::merge(wire_type, read_info, buffer, context)
            }
            COUNT => encoding::uint64::merge(wire_type, &mut self.count, buffer, context),
            _ => encoding::skip_field(wire_type, field, buffer, context),
        }
    }

    fn clear(&mut self) {
        *self = Self::default();
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;
    use crate::convert::row_to_proto;
    use kvorum_types::codec::keyspace::user_key;
    use kvorum_types::{Expiry, Timestamp};

    fn number() -> impl Strategy<Value = u64> {
        (any::<u64>(), 0..=64_u32).prop_map(|(bits, shift)| bits.checked_shr(shift).unwrap_or(0))
    }

    fn string() -> impl Strategy<Value = Vec<u8>> {
        let length = prop_oneof![0..3_usize, 100..140_usize, 16_300..16_400_usize];
        (length, any::<u8>()).prop_map(|(length, byte)| vec![byte; length])
    }

    proptest! {
        #[test]
        fn a_page_has_the_encoding_of_the_generated_code(
            rows in vec((string(), string(), proptest::array::uniform5(number())), 0..5),
            (at_ts, count, limited) in (number(), number(), any::<bool>()),
            next in proptest::option::of(string()),
            node in proptest::option::of(number()),
        ) {
            let read_info = node.map(|node| v1::ReadInfo { node, ..Default::default() });
            let next = next.map(Bytes::from);
            let mut page = ScanPageReply { at_ts, count, limited, next, read_info, ..Default::default() };
            let mut generated = v1::ScanReply::default();
            for (key, value, [commit_ts, create_ts, version, lease, expires]) in rows {
                let (commit_ts, create_ts) = (Timestamp(commit_ts), Timestamp(create_ts));
                let expiry = Expiry::from_unix_ms(expires);
                let metadata = RecordMetadata { commit_ts, create_ts, version, lease, expiry };
                page.rows.add(&user_key(&key), &value, metadata).unwrap();
                let record = metadata.with_value(value.into());
                generated.rows.push(row_to_proto(user_key(&key), record).unwrap());
            }
            prop_assert_eq!(&page.rows.encoded, &generated.encode_to_vec());

            let sent = page.encode_to_vec();
            prop_assert_eq!(sent.len(), page.encoded_len());
            let received = ScanPageReply::decode(sent.as_slice()).unwrap();
            prop_assert_eq!(received.encode_to_vec(), sent);
            prop_assert_eq!(&*page.rows.decoded_mut(), &generated.rows);
            prop_assert_eq!(received, page);
        }
    }

    #[test]
    fn the_fields_are_those_of_the_proto_file() {
        let files = prost_types::FileDescriptorSet::decode(crate::DESCRIPTORS).unwrap();
        let fields_of = |name: &str| -> Vec<(String, i32)> {
            let files = files
                .file
                .iter()
                .filter(|file| file.package() == "kvorum.v1");
            let mut messages = files.flat_map(|file| &file.message_type);
            let message = messages.find(|message| message.name() == name).unwrap();
            let fields = message.field.iter();
            fields
                .map(|field| (field.name().to_owned(), field.number()))
                .collect()
        };
        let numbered = |names: &str| -> Vec<(String, i32)> {
            names.split(' ').map(str::to_owned).zip(1..).collect()
        };
        assert_eq!(
            fields_of("ScanPageReply"),
            numbered("rows at_ts next limited read_info count")
        );
        assert_eq!(fields_of("Row"), numbered("key record"));
        assert_eq!(
            fields_of("Record"),
            numbered("value commit_ts create_ts version lease expires_unix_ms")
        );
    }
}
