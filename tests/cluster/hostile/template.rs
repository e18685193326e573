//! A short notation for large requests.
//!
//! ```text
//! then*2{put{key:big/# value:'<3*ab>'}}
//! ```
//!
//! is a message with two elements in its field `then`. They put `ababab` at the keys `big/00001` and `big/00002`.
//!
//! | Notation | Meaning |
//! | --- | --- |
//! | `name:value`, `name:'a value'` | a field with a text, bytes, a number, `true`, or a value of an enum |
//! | `name{…}` | a field with a message. The entries of maps have the fields `key` and `value` |
//! | `name*N` | the field is repeated N times. N can end with `K` or `M`, for 1,024 or 1,048,576 |
//! | `<N*text>` | in a value: the text is repeated N times |
//! | `#` | in a value: the numbers of the repetitions around it, with five digits each |
//! | `@` | in a value: the number of the request, with five digits |
//! | `$name` | in a value: a variable |

use std::collections::BTreeMap;

use prost::encoding::{WireType, encode_key, encode_varint};
use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor};

pub type Variables = BTreeMap<String, Vec<u8>>;

/// Everything that a template can refer to.
#[derive(Clone)]
pub struct Scope<'a> {
    variables: &'a Variables,
    request: usize,
    repetitions: String,
    /// Larger numbers of repetitions are reduced to this number.
    max_repetitions: usize,
}

impl<'a> Scope<'a> {
    pub fn new(variables: &'a Variables, request: usize) -> Self {
        Self {
            variables,
            request,
            repetitions: String::new(),
            max_repetitions: usize::MAX,
        }
    }

    /// Makes the request as small as possible.
    pub fn without_repetitions(self) -> Self {
        Self {
            max_repetitions: 1,
            ..self
        }
    }

    /// Returns the protobuf encoding of a message.
    pub fn message(&self, descriptor: &MessageDescriptor, template: &str) -> Vec<u8> {
        let mut encoded = Vec::new();
        let mut rest = template.trim_start();
        while !rest.is_empty() {
            let (head, tail) = rest.split_at(rest.find([':', '{']).expect("a field with a value"));
            let (name, count) = head.split_once('*').unwrap_or((head, "1"));
            let field = descriptor.get_field_by_name(name);
            let field =
                field.unwrap_or_else(|| panic!("{} has no field {name:?}", descriptor.full_name()));
            let (value, tail) = split_value(tail);
            encoded.extend_from_slice(&if head.contains('*') {
                self.repeat(count, value, &|scope| scope.field(&field, value))
            } else {
                self.field(&field, value)
            });
            rest = tail.trim_start();
        }
        encoded
    }

    /// Returns a value with all repetitions, numbers and variables filled in.
    pub fn text(&self, template: &str) -> Vec<u8> {
        let mut text = Vec::new();
        let mut rest = template;
        while let Some(at) = rest.find(['<', '#', '@', '$']) {
            text.extend_from_slice(&rest.as_bytes()[..at]);
            let (part, tail) = match (&rest[at..=at], &rest[at + 1..]) {
                ("#", tail) => (self.repetitions.clone().into_bytes(), tail),
                ("@", tail) => (format!("{:05}", self.request).into_bytes(), tail),
                ("$", tail) => self.variable(tail),
                (_, tail) => {
                    let (repeated, tail) = tail.split_once('>').expect("the end of a repetition");
                    let (count, repeated) =
                        repeated.split_once('*').expect("a number of repetitions");
                    (
                        self.repeat(count, repeated, &|scope| scope.text(repeated)),
                        tail,
                    )
                }
            };
            text.extend_from_slice(&part);
            rest = tail;
        }
        text.extend_from_slice(rest.as_bytes());
        text
    }

    /// Returns the value of the variable whose name begins `text`, and the rest of `text`. A dollar sign without a name
    /// stands for itself.
    fn variable<'t>(&self, text: &'t str) -> (Vec<u8>, &'t str) {
        let end = text
            .find(|next: char| !next.is_ascii_lowercase() && next != '_')
            .unwrap_or(text.len());
        let value = match &text[..end] {
            "" => b"$".to_vec(),
            name => self
                .variables
                .get(name)
                .unwrap_or_else(|| panic!("${name} is not set"))
                .clone(),
        };
        (value, &text[end..])
    }

    fn repeat(&self, count: &str, template: &str, build: &dyn Fn(&Self) -> Vec<u8>) -> Vec<u8> {
        let count = quantity(count).min(self.max_repetitions);
        if !template.contains('#') {
            return build(self).repeat(count);
        }
        let mut all = Vec::new();
        for number in 1..=count {
            let repetitions = format!("{}{number:05}", self.repetitions);
            all.extend_from_slice(&build(&Self {
                repetitions,
                ..self.clone()
            }));
        }
        all
    }

    fn field(&self, field: &FieldDescriptor, template: &str) -> Vec<u8> {
        let text = || String::from_utf8(self.text(template)).expect("text");
        let number = || {
            text()
                .parse::<i128>()
                .unwrap_or_else(|_| panic!("{template:?} is not a number"))
        };
        let varint = match field.kind() {
            Kind::Message(message) => return delimited(field, &self.message(&message, template)),
            Kind::String | Kind::Bytes => return delimited(field, &self.text(template)),
            Kind::Double => {
                let value = text().parse::<f64>().expect("a number").to_le_bytes();
                return [&key(field, WireType::SixtyFourBit)[..], &value].concat();
            }
            Kind::Float => {
                let value = text().parse::<f32>().expect("a number").to_le_bytes();
                return [&key(field, WireType::ThirtyTwoBit)[..], &value].concat();
            }
            Kind::Enum(values) => {
                let value = values
                    .values()
                    .find(|value| value.name().ends_with(template));
                value
                    .unwrap_or_else(|| panic!("{} has no value {template}", values.name()))
                    .number() as u64
            }
            Kind::Bool => u64::from(template == "true"),
            Kind::Sint64 => (number() << 1 ^ number() >> 127) as u64,
            Kind::Int32 | Kind::Int64 | Kind::Uint32 | Kind::Uint64 => number() as u64,
            kind => panic!("templates don't support the type {kind:?}"),
        };
        let mut encoded = key(field, WireType::Varint);
        encode_varint(varint, &mut encoded);
        encoded
    }
}

/// Splits a text that begins with `:` or `{` into the value of a field, and the rest.
fn split_value(text: &str) -> (&str, &str) {
    if let Some(quoted) = text.strip_prefix(":'") {
        return quoted.split_once('\'').expect("a closing quote");
    }
    if let Some(word) = text.strip_prefix(':') {
        return word.split_once(' ').unwrap_or((word, ""));
    }
    let mut depth = 0;
    for (at, byte) in text.bytes().enumerate() {
        depth += i32::from(byte == b'{') - i32::from(byte == b'}');
        if depth == 0 {
            return (&text[1..at], &text[at + 1..]);
        }
    }
    panic!("a closing brace is missing in {text}")
}

fn quantity(text: &str) -> usize {
    let (digits, factor) = match (text.strip_suffix('K'), text.strip_suffix('M')) {
        (Some(digits), _) => (digits, 1024),
        (_, Some(digits)) => (digits, super::MIB),
        _ => (text, 1),
    };
    factor
        * digits
            .parse::<usize>()
            .unwrap_or_else(|_| panic!("{text:?} is not a number"))
}

fn key(field: &FieldDescriptor, wire_type: WireType) -> Vec<u8> {
    let mut encoded = Vec::new();
    encode_key(field.number(), wire_type, &mut encoded);
    encoded
}

/// Returns the bytes that precede a text or message of this length.
pub fn field_header(field: &FieldDescriptor, length: usize) -> Vec<u8> {
    let mut encoded = key(field, WireType::LengthDelimited);
    encode_varint(length as u64, &mut encoded);
    encoded
}

fn delimited(field: &FieldDescriptor, content: &[u8]) -> Vec<u8> {
    [&field_header(field, content.len())[..], content].concat()
}

#[test]
fn a_template_is_encoded_as_protobuf() {
    use kvorum_protocol::v1::{AddStep, BatchRequest, PutStep, Step, step};
    let descriptor = super::calls::call("Kv/Batch")
        .method
        .as_ref()
        .expect("a method")
        .input();
    let variables = Variables::from([("name".to_owned(), b"n".to_vec())]);
    let template = "then*2{put{key:big/# value:'<3*ab> @'}} then{add{key:$name delta:-2}}";
    let encoded = Scope::new(&variables, 7).message(&descriptor, template);
    let put = |key: &'static str| {
        step::Step::Put(PutStep {
            key: key.into(),
            value: "ababab 00007".into(),
            expiry: None,
        })
    };
    let steps = [
        put("big/00001"),
        put("big/00002"),
        step::Step::Add(AddStep {
            key: "n".into(),
            delta: -2,
            expiry: None,
        }),
    ];
    let then = steps.map(|step| Step { step: Some(step) }).into();
    assert_eq!(
        prost::Message::decode(&encoded[..]),
        Ok(BatchRequest {
            then,
            ..Default::default()
        })
    );
}
