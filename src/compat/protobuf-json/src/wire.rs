//! Reads the fields of an encoded message without copying them.

use prost::encoding::{WireType, decode_key, decode_varint};

/// An encoded value: a number or a sequence of bytes. The other part is empty.
#[derive(Clone, Copy, Default)]
pub struct WireValue<'m> {
    pub number: u64,
    pub bytes: &'m [u8],
}

pub fn next_value<'m>(wire_type: WireType, rest: &mut &'m [u8]) -> Option<WireValue<'m>> {
    let number = match wire_type {
        WireType::Varint => decode_varint(rest).ok()?,
        WireType::SixtyFourBit => u64::from_le_bytes(rest.split_off(..8)?.try_into().ok()?),
        WireType::ThirtyTwoBit => u32::from_le_bytes(rest.split_off(..4)?.try_into().ok()?).into(),
        WireType::LengthDelimited => {
            let length = usize::try_from(decode_varint(rest).ok()?).ok()?;
            return Some(WireValue {
                number: 0,
                bytes: rest.split_off(..length)?,
            });
        }
        WireType::StartGroup | WireType::EndGroup => return None,
    };
    Some(WireValue { number, bytes: &[] })
}

pub fn next_field<'m>(rest: &mut &'m [u8]) -> Option<(u32, WireValue<'m>)> {
    let (tag, wire_type) = decode_key(rest).ok()?;
    Some((tag, next_value(wire_type, rest)?))
}

/// Returns all values of a field.
pub fn values_of(mut message: &[u8], tag: u32) -> impl Iterator<Item = WireValue<'_>> {
    std::iter::from_fn(move || next_field(&mut message))
        .filter(move |(field_tag, _)| *field_tag == tag)
        .map(|(_, value)| value)
}

/// Returns the last value of a field, or the default value.
pub fn value_of(message: &[u8], tag: u32) -> WireValue<'_> {
    values_of(message, tag).last().unwrap_or_default()
}
