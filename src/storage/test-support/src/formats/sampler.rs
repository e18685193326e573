//! A deserializer that invents values, and records which parts their type asks for.
//!
//! It behaves as if its input had exactly what the type expects: `Some` for an option, one element for a list, and for an
//! enum the first variant that is not completely known yet. Deserializing again and again therefore visits all variants.

use std::fmt::Write as _;

use serde::de::value::{Error, MapDeserializer, SeqDeserializer};
use serde::de::{
    DeserializeSeed, Deserializer, EnumAccess, Error as _, IntoDeserializer, VariantAccess, Visitor,
};

/// Valid as the source of an index field, which is stored as text.
const TEXT: &str = "key";
/// Valid as any protobuf message: it consists of an unknown field.
const BYTES: &[u8] = &[0xf8, 0x3f, 0x01];
const MAX_DEPTH: usize = 40;

/// The structure of a type, as far as it is known. Each deserialized value explores further variants.
#[derive(Default)]
pub(super) struct Schema {
    /// The name of the field or variant. The names of types are not recorded, so types can be renamed.
    name: &'static str,
    /// `None` until a value has contained this part.
    kind: Option<String>,
    parts: Vec<Schema>,
    depth: usize,
    /// The types of the lists that contain this part.
    lists: Vec<&'static str>,
}

impl Schema {
    pub fn is_complete(&self) -> bool {
        self.kind.is_some() && self.parts.iter().all(Self::is_complete)
    }

    /// Appends a line for each part, such as `$.2.0 u64 fence` for the first field of the third field.
    pub fn describe(&self, position: &str, out: &mut String) {
        let line = format!(
            "{position} {} {}",
            self.kind.as_deref().unwrap_or_default(),
            self.name
        );
        writeln!(out, "{}{}", "  ".repeat(self.depth), line.trim_end())
            .expect("writes to a string");
        for (index, part) in self.parts.iter().enumerate() {
            part.describe(&format!("{position}.{index}"), out);
        }
    }

    /// Notes what this part is, and returns its own parts. The first call creates one part for each of `names`.
    fn record(&mut self, kind: &str, names: &[&'static str]) -> &mut [Self] {
        assert!(
            self.depth < MAX_DEPTH,
            "a type may contain itself only in a list"
        );
        let is_new = self.kind.is_none();
        self.kind = Some(kind.to_owned());
        if is_new {
            for name in names {
                self.parts.push(Self {
                    name,
                    depth: self.depth + 1,
                    lists: self.lists.clone(),
                    ..Self::default()
                });
            }
        }
        &mut self.parts
    }

    fn fields<'de, V: Visitor<'de>>(
        &mut self,
        names: &[&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        let fields = self.record(&format!("struct({})", names.len()), names);
        visitor.visit_seq(SeqDeserializer::new(fields.iter_mut()))
    }
}

impl IntoDeserializer<'_, Error> for &mut Schema {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

macro_rules! primitives {
    ($($method:ident: $kind:literal, $visit:ident($($value:expr)?);)*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
            self.record($kind, &[]);
            visitor.$visit($($value)?)
        }
    )*};
}

impl<'de> Deserializer<'de> for &mut Schema {
    type Error = Error;

    primitives! {
        deserialize_unit: "unit", visit_unit();
        deserialize_bool: "bool", visit_bool(true);
        deserialize_u8: "u8", visit_u8(8);
        deserialize_u16: "u16", visit_u16(16);
        deserialize_u32: "u32", visit_u32(32);
        deserialize_u64: "u64", visit_u64(640);
        deserialize_u128: "u128", visit_u128(1 << 70);
        deserialize_i32: "i32", visit_i32(-32);
        deserialize_i64: "i64", visit_i64(-640);
        deserialize_i128: "i128", visit_i128(-(1 << 70));
        deserialize_f32: "f32", visit_f32(3.2);
        deserialize_f64: "f64", visit_f64(6.4);
        deserialize_str: "string", visit_str(TEXT);
        deserialize_string: "string", visit_str(TEXT);
        deserialize_bytes: "bytes", visit_borrowed_bytes(BYTES);
        deserialize_byte_buf: "bytes", visit_bytes(BYTES);
    }

    serde::forward_to_deserialize_any! { i8 i16 char unit_struct identifier ignored_any }

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Error> {
        Err(Error::custom(format!(
            "{} is not supported in stored types",
            std::any::type_name::<V::Value>()
        )))
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_some(&mut self.record("option", &[""])[0])
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let list = std::any::type_name::<V::Value>();
        // A list that is nested in itself stays empty, so that the sample is finite.
        let names: &[&str] = if self.lists.contains(&list) {
            &[]
        } else {
            &[""]
        };
        let elements = self.record("list", names);
        for element in elements.iter_mut().filter(|element| element.kind.is_none()) {
            element.lists.push(list);
        }
        visitor.visit_seq(SeqDeserializer::new(elements.iter_mut()))
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let (key, value) = self.record("map", &["", ""]).split_at_mut(1);
        visitor.visit_map(MapDeserializer::new(key.iter_mut().zip(value)))
    }

    fn deserialize_tuple<V: Visitor<'de>>(
        self,
        length: usize,
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.fields(&vec![""; length], visitor)
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        _: &str,
        length: usize,
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.deserialize_tuple(length, visitor)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &str,
        names: &[&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.fields(names, visitor)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &str,
        names: &[&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.record("enum", names);
        visitor.visit_enum(self)
    }

    fn is_human_readable(&self) -> bool {
        false
    }
}

impl<'de> EnumAccess<'de> for &mut Schema {
    type Error = Error;
    type Variant = Self;

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, Self), Error> {
        let incomplete = self.parts.iter().position(|variant| !variant.is_complete());
        let index = incomplete.unwrap_or(0);
        let variant = seed.deserialize(index.into_deserializer())?;
        Ok((variant, &mut self.parts[index]))
    }
}

impl<'de> VariantAccess<'de> for &mut Schema {
    type Error = Error;

    fn unit_variant(self) -> Result<(), Error> {
        serde::Deserialize::deserialize(self)
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, Error> {
        seed.deserialize(self)
    }

    fn tuple_variant<V: Visitor<'de>>(self, length: usize, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_tuple(length, visitor)
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        names: &[&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.fields(names, visitor)
    }
}
