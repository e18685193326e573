//! Estimates the memory for decoding a protobuf message, without decoding it.
//!
//! An element of a repeated field can have two bytes on the wire, and several hundred in memory. So the estimate walks
//! the wire format, and adds the size of the generated struct for each element.

use std::collections::HashMap;

use prost::Message;
use prost::encoding::{WireType, decode_key, decode_varint};
use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{DescriptorProto, FileDescriptorSet};

use kvorum_types::{Error, Result};

/// How many copies of a request's data exist while it is executed: the message, its rows, the log entry and the write
/// batch.
pub const REQUEST_COPIES: usize = 4;
/// The maximum number of fields in a message, including nested ones. It limits the time for decoding.
const MAX_FIELDS: usize = 500_000;
/// prost's limit for nested messages.
const MAX_DEPTH: usize = 100;
/// A vector has up to twice the room that it needs, and handlers convert its elements into their own types.
const ELEMENT_COPIES: usize = 3;
/// The size of a string, a `Bytes` or a vector, without its contents.
const HANDLE_BYTES: usize = 32;
const SCALAR_BYTES: usize = 8;
/// An error message may quote a string before it is shortened, and an escaped character needs up to six bytes.
const QUOTED_COPIES: usize = 6;

#[derive(Clone, Copy)]
enum FieldContent {
    Scalar,
    Text,
    Binary,
    /// The position of the message type in [`DecodeCosts::types`].
    Message(usize),
}

#[derive(Clone, Copy)]
struct FieldLayout {
    number: u32,
    content: FieldContent,
    is_repeated: bool,
    oneof: Option<i32>,
}

struct MessageLayout {
    /// Sorted by number.
    fields: Vec<FieldLayout>,
    struct_bytes: usize,
}

/// The shapes of all messages in a set of `.proto` files.
#[derive(Default)]
pub struct DecodeCosts {
    types: Vec<MessageLayout>,
    /// The request type of each method, by gRPC path.
    requests: HashMap<String, usize>,
}

impl DecodeCosts {
    /// Reads an encoded `FileDescriptorSet`.
    ///
    /// # Errors
    ///
    /// `Corrupt` if it can't be decoded.
    pub fn new(descriptors: &[u8]) -> Result<Self> {
        let set = FileDescriptorSet::decode(descriptors)
            .map_err(|error| Error::corrupt(format!("invalid descriptors: {error}")))?;

        // Give each message type a position, by which fields refer to it.
        let mut messages = Vec::new();
        for file in &set.file {
            let package = format!(".{}", file.package());
            collect(&package, &file.message_type, &mut messages);
        }
        let mut positions = HashMap::new();
        for (position, (name, _)) in messages.iter().enumerate() {
            positions.insert(name.as_str(), position);
        }

        let mut costs = Self::default();
        for (_, message) in &messages {
            costs.types.push(shape(message, &positions));
        }
        for position in 0..costs.types.len() {
            costs.measure(position);
        }

        // Find the request type of each method.
        for file in &set.file {
            for service in &file.service {
                for method in &service.method {
                    if let Some(&position) = positions.get(method.input_type()) {
                        let path =
                            format!("/{}.{}/{}", file.package(), service.name(), method.name());
                        costs.requests.insert(path, position);
                    }
                }
            }
        }
        Ok(costs)
    }

    /// Computes the size of a generated struct, which contains its nested messages unless they are repeated.
    fn measure(&mut self, position: usize) -> usize {
        if self.types[position].struct_bytes > 0 {
            return self.types[position].struct_bytes;
        }

        // A message that contains itself is boxed, so the recursion must find the size of a pointer.
        self.types[position].struct_bytes = SCALAR_BYTES;

        let mut plain_bytes = SCALAR_BYTES;
        let mut oneof_bytes: HashMap<i32, usize> = HashMap::new();
        for nth in 0..self.types[position].fields.len() {
            let field = self.types[position].fields[nth];
            let size_bytes = match field.content {
                FieldContent::Scalar if !field.is_repeated => SCALAR_BYTES,
                FieldContent::Message(nested) if !field.is_repeated => self.measure(nested),
                _ => HANDLE_BYTES,
            };

            // A `oneof` is an enum: a tag, and its largest field.
            if let Some(oneof) = field.oneof {
                let largest = oneof_bytes.entry(oneof).or_insert(0);
                *largest = (size_bytes + SCALAR_BYTES).max(*largest);
            } else {
                plain_bytes += size_bytes;
            }
        }

        let struct_bytes = plain_bytes + oneof_bytes.values().sum::<usize>();
        self.types[position].struct_bytes = struct_bytes;
        struct_bytes
    }
}

/// Adds `messages` and their nested types to `all`, each with its full name.
fn collect<'a>(
    prefix: &str,
    messages: &'a [DescriptorProto],
    all: &mut Vec<(String, &'a DescriptorProto)>,
) {
    for message in messages {
        let name = format!("{prefix}.{}", message.name());
        collect(&name, &message.nested_type, all);
        all.push((name, message));
    }
}

fn shape(message: &DescriptorProto, positions: &HashMap<&str, usize>) -> MessageLayout {
    let fields = message.field.iter().map(|field| FieldLayout {
        number: field.number().unsigned_abs(),
        content: match (field.r#type(), positions.get(field.type_name())) {
            (Type::Message, Some(&position)) => FieldContent::Message(position),
            (Type::String, _) => FieldContent::Text,
            (Type::Message | Type::Bytes, _) => FieldContent::Binary,
            _ => FieldContent::Scalar,
        },
        is_repeated: field.label() == Label::Repeated,
        oneof: field.oneof_index,
    });
    let mut fields: Vec<FieldLayout> = fields.collect();
    fields.sort_by_key(|field| field.number);
    MessageLayout {
        fields,
        struct_bytes: 0,
    }
}

#[derive(Default)]
struct CostEstimate {
    fields: usize,
    size_bytes: usize,
}

impl DecodeCosts {
    /// Returns the memory for the structs and vectors of the decoded message. It includes room to quote the strings in an
    /// error, but not the contents of the strings and bytes themselves.
    ///
    /// `grpc_path` names the method, such as `/kvorum.v1.Kv/Put`. The result is `None` if it is unknown.
    /// A malformed message is counted up to the fault, where its decoding will fail.
    ///
    /// # Errors
    ///
    /// `Invalid` if the message has too many fields.
    pub fn decoded_bytes(&self, grpc_path: &str, message: &[u8]) -> Result<Option<usize>> {
        let Some(&position) = self.requests.get(grpc_path) else {
            return Ok(None);
        };
        let mut estimate = CostEstimate::default();
        self.walk(position, message, 0, &mut estimate);
        if estimate.fields > MAX_FIELDS {
            return Err(Error::invalid(format!(
                "the message of {} bytes exceeds the budget of {MAX_FIELDS} fields and elements. Nothing was done: \
                 split it into several messages",
                message.len()
            )));
        }
        Ok(Some(estimate.size_bytes))
    }

    /// Adds the fields in `rest`, an encoded message of the type at `position`, to `estimate`. Stops early and returns
    /// `None` at malformed data, or beyond the limits for fields and depth. What was counted until then remains.
    fn walk(
        &self,
        position: usize,
        mut rest: &[u8],
        depth: usize,
        estimate: &mut CostEstimate,
    ) -> Option<()> {
        let fields = &self.types[position].fields;
        while !rest.is_empty() {
            estimate.fields += 1;
            if estimate.fields > MAX_FIELDS || depth > MAX_DEPTH {
                return None;
            }

            // Read the next field. `data` is what remains of it after its key and any varint.
            let (number, wire_type) = decode_key(&mut rest).ok()?;
            let length = match wire_type {
                WireType::Varint => {
                    decode_varint(&mut rest).ok()?;
                    0
                }
                WireType::SixtyFourBit => 8,
                WireType::ThirtyTwoBit => 4,
                WireType::LengthDelimited => {
                    usize::try_from(decode_varint(&mut rest).ok()?).ok()?
                }
                // The decoder skips unknown groups. Counting their fields only makes the estimate larger.
                WireType::StartGroup | WireType::EndGroup => 0,
            };
            let data = rest.split_off(..length)?;

            // Add the memory for its decoded form. Unknown fields need none.
            let Ok(nth) = fields.binary_search_by_key(&number, |field| field.number) else {
                continue;
            };
            // A singular field is already part of its parent's struct. Only the elements of a repeated field need more.
            let copies = if fields[nth].is_repeated {
                ELEMENT_COPIES
            } else {
                0
            };
            match fields[nth].content {
                // Each byte of a packed field can be an element.
                FieldContent::Scalar => {
                    estimate.size_bytes += copies * SCALAR_BYTES * length.max(1)
                }
                FieldContent::Text => {
                    estimate.size_bytes += copies * HANDLE_BYTES + QUOTED_COPIES * length
                }
                FieldContent::Binary => estimate.size_bytes += copies * HANDLE_BYTES,
                FieldContent::Message(position) => {
                    // A singular message may be boxed instead of being part of its parent, so it counts once anyway.
                    estimate.size_bytes += copies.max(1) * self.types[position].struct_bytes;
                    // Continue even if the nested message is malformed. This field may lie in an unknown group, which
                    // the decoder skips without looking into the field. It would then still decode the later fields.
                    self.walk(position, data, depth + 1, estimate);
                }
            }
        }
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use prost_types::{
        FieldDescriptorProto, FileDescriptorProto, MethodDescriptorProto, ServiceDescriptorProto,
    };

    use super::*;

    /// `message Tree { repeated Tree children = 1; bytes value = 2; }`
    fn costs() -> DecodeCosts {
        let field = |number, kind: Type, label: Label| FieldDescriptorProto {
            number: Some(number),
            r#type: Some(kind.into()),
            label: Some(label.into()),
            type_name: Some(".test.Tree".into()),
            ..Default::default()
        };
        let field = vec![
            field(1, Type::Message, Label::Repeated),
            field(2, Type::Bytes, Label::Optional),
        ];
        let name = Some("Put".into());
        let input_type = Some(".test.Tree".into());
        let method = vec![MethodDescriptorProto {
            name,
            input_type,
            ..Default::default()
        }];
        let file = FileDescriptorProto {
            package: Some("test".into()),
            message_type: vec![DescriptorProto {
                name: Some("Tree".into()),
                field,
                ..Default::default()
            }],
            service: vec![ServiceDescriptorProto {
                name: Some("Trees".into()),
                method,
                options: None,
            }],
            ..Default::default()
        };
        DecodeCosts::new(&FileDescriptorSet { file: vec![file] }.encode_to_vec()).expect("valid")
    }

    #[test]
    fn elements_cost_their_structs_and_values_cost_nothing() {
        let costs = costs();
        let cost = |message: &[u8]| {
            costs
                .decoded_bytes("/test.Trees/Put", message)
                .ok()
                .map(|cost| cost.expect("known"))
        };
        let element_bytes = ELEMENT_COPIES * (SCALAR_BYTES + 2 * HANDLE_BYTES);
        assert_eq!(cost(&[0x0a, 0].repeat(1000)), Some(1000 * element_bytes));
        assert_eq!(cost(&[0x0a, 4, 0x0a, 0, 0x0a, 0]), Some(3 * element_bytes));
        assert_eq!(
            cost(&[0x12, 4, 0x0a, 0, 0x0a, 0]),
            Some(0),
            "a value that looks like a message"
        );
        assert_eq!(
            cost(&[0x1b, 0x0a, 1, 0xff, 0x1c, 0x0a, 0]),
            Some(2 * element_bytes),
            "after a group"
        );
        assert_eq!(cost(&[0x0a, 0].repeat(MAX_FIELDS + 1)), None);
    }
}
