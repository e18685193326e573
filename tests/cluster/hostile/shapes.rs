//! Requests that are built from the descriptor of a message: the longest value of each field, the most elements in each
//! list, and the deepest nesting.
//!
//! Each of them begins with a small valid request, so that it passes as many checks as possible.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor};

use super::calls::{Call, Encoding};
use super::connection::HostileRequest;
use super::template::field_header;

/// Protobuf decoders accept 100 levels of nesting, and JSON decoders 128.
const DEPTHS: [usize; 3] = [40, 96, 5_000];
/// The room in a request for everything except the filled field.
const MARGIN_BYTES: usize = 4096;
/// A node may refuse the longest list after a glance at its size, and still accept shorter ones. So each list is also
/// sent with these fractions of the maximum size, with this number of requests at once.
const LIST_SIZES: [(usize, usize); 3] = [(1, 1), (8, 2), (64, 8)];

pub struct Shape {
    pub description: String,
    pub request: HostileRequest,
    /// The number of requests to send at once.
    pub copies: usize,
}

/// Builds the shapes of the calls of one port.
#[derive(Default)]
pub struct Shapes {
    /// The fields that have been filled, each with the name of its parent. Many calls share large message types,
    /// and the number of paths to a field is too large to try them all.
    filled: BTreeSet<(String, String)>,
    /// Repetitions of a pattern. All requests share them, so building a request costs almost nothing.
    fillers: BTreeMap<Vec<u8>, Bytes>,
}

impl Shapes {
    /// Returns the shapes of a call. `base` is a valid request in protobuf's encoding.
    pub fn of(&mut self, call: &'static Call, base: &Bytes) -> Vec<Shape> {
        let Some(method) = &call.method else {
            return Vec::new();
        };
        let mut paths = Vec::new();
        let mut shapes = Vec::new();
        self.find_paths(&method.input(), &mut Vec::new(), &mut paths);
        for path in paths {
            let name = path
                .iter()
                .map(FieldDescriptor::name)
                .collect::<Vec<_>>()
                .join(".");
            let mut add = |what: String, path: &[FieldDescriptor], content, copies| {
                let request = HostileRequest::from_parts(call, wrap(call, base, path, content));
                shapes.push(Shape {
                    description: format!("{name} with {what}"),
                    request,
                    copies,
                });
            };
            let (field, parents) = path.split_last().expect("a field");
            let available_bytes = call.max_request_bytes() - MARGIN_BYTES - base.len();
            if matches!(field.kind(), Kind::String | Kind::Bytes) {
                add(
                    format!("{available_bytes} bytes"),
                    parents,
                    self.long_value(call, field, available_bytes),
                    1,
                );
            }
            if field.is_list() || field.is_map() {
                for (fraction, copies) in LIST_SIZES {
                    let size_bytes = available_bytes / fraction;
                    add(
                        format!("{size_bytes} bytes of elements"),
                        parents,
                        self.list(call, field, size_bytes),
                        copies,
                    );
                }
            }
            if let Some(start) = path
                .iter()
                .position(|one| field.kind() == Kind::Message(one.parent_message().clone()))
            {
                for depth in DEPTHS {
                    let nested = path[..start]
                        .iter()
                        .chain(path[start..].iter().cycle())
                        .take(depth);
                    add(
                        format!("{depth} levels"),
                        &nested.cloned().collect::<Vec<_>>(),
                        Vec::new(),
                        1,
                    );
                }
            }
        }
        shapes
    }

    /// Finds the paths to all fields of a message that have not been filled yet.
    fn find_paths(
        &mut self,
        message: &MessageDescriptor,
        path: &mut Vec<FieldDescriptor>,
        found: &mut Vec<Vec<FieldDescriptor>>,
    ) {
        for field in message.fields() {
            let parent = path.last().map_or("", FieldDescriptor::name);
            if !self
                .filled
                .insert((parent.to_owned(), field.full_name().to_owned()))
            {
                continue;
            }
            path.push(field.clone());
            found.push(path.clone());
            if let Kind::Message(nested) = field.kind()
                && path.iter().all(|outer| *outer.parent_message() != nested)
            {
                self.find_paths(&nested, path, found);
            }
            path.pop();
        }
    }

    fn filler(&mut self, pattern: &[u8], size_bytes: usize) -> Bytes {
        let count = size_bytes / pattern.len();
        let filler = self.fillers.entry(pattern.to_vec()).or_default();
        if filler.len() < count * pattern.len() {
            *filler = pattern.repeat(count).into();
        }
        filler.slice(..count * pattern.len())
    }

    /// Returns a field with a long value. Its characters grow sixfold if an error message quotes them.
    fn long_value(
        &mut self,
        call: &Call,
        field: &FieldDescriptor,
        size_bytes: usize,
    ) -> Vec<Bytes> {
        if call.encoding == Encoding::Grpc {
            return vec![
                field_header(field, size_bytes).into(),
                self.filler(b"\x7f", size_bytes),
            ];
        }
        // In base64, four characters stand for three bytes. The decoded request must not be too large either.
        let value = match field.kind() {
            Kind::Bytes => self.filler(b"f39/", size_bytes * 2 / 3),
            _ => self.filler(b"\x7f", size_bytes / 2),
        };
        let (open, close) = if field.is_list() {
            ("[\"", "\"]")
        } else {
            ("\"", "\"")
        };
        vec![
            format!("\"{}\":{open}", field.name()).into(),
            value,
            close.into(),
        ]
    }

    /// Returns a list with as many empty elements as fit.
    fn list(&mut self, call: &Call, field: &FieldDescriptor, size_bytes: usize) -> Vec<Bytes> {
        let element = match field.kind() {
            Kind::Message(_) => "{}",
            Kind::String | Kind::Bytes => "\"\"",
            _ => "0",
        };
        match call.encoding {
            Encoding::Grpc if element == "0" => {
                let zeros = self.filler(&[0; 8], size_bytes);
                vec![field_header(field, zeros.len()).into(), zeros]
            }
            Encoding::Grpc => vec![self.filler(&field_header(field, 0), size_bytes)],
            _ => {
                let elements = self.filler(format!(",{element}").as_bytes(), size_bytes);
                vec![
                    format!("\"{}\":[{element}", field.name()).into(),
                    elements,
                    "]".into(),
                ]
            }
        }
    }
}

/// Returns the parts of a request that has `content` in the message at the end of `path`.
fn wrap(call: &Call, base: &Bytes, path: &[FieldDescriptor], content: Vec<Bytes>) -> Vec<Bytes> {
    if call.encoding == Encoding::Grpc {
        let mut headers = Vec::new();
        let mut length = content.iter().map(Bytes::len).sum();
        for field in path.iter().rev() {
            let header = field_header(field, length);
            length += header.len();
            headers.push(header);
        }
        headers.reverse();
        // Decoders merge the fields that follow into the base.
        return [vec![base.clone(), headers.concat().into()], content].concat();
    }
    let brackets = |field: &FieldDescriptor| {
        if field.is_list() {
            ("[{", "}]")
        } else {
            ("{", "}")
        }
    };
    let open: String = path
        .iter()
        .map(|field| format!("\"{}\":{}", field.name(), brackets(field).0))
        .collect();
    let close: String = path.iter().rev().map(|field| brackets(field).1).collect();
    [
        vec![format!("{{{open}").into()],
        content,
        vec![format!("{close}}}").into()],
    ]
    .concat()
}
