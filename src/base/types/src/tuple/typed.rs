//! Conversions between Rust's types and tuples.

use bytes::Bytes;
use uuid::Uuid;

use super::element::{Element, decode, encode};
use crate::error::{Error, Result};

/// A type that can be a key, or an element of one: integers, floats, `bool`, `String`, `Vec<u8>`, [`Uuid`], `Option`s,
/// and tuples of up to six of these.
///
/// For a type of your own, implement this trait and [`AsKey<Self>`].
pub trait TupleKey: Sized {
    /// Whether values of this type become an [`Element::Tuple`] whose elements are those of the key.
    const IS_TUPLE: bool = false;

    /// Converts an element. Returns `None` if it has another type, or doesn't fit.
    fn from_element(element: Element) -> Option<Self>;
}

/// A value that can be given for a key of type `K`: a `K`, or a borrowed form, such as `(&str, u64)` for
/// `(String, u64)`.
pub trait AsKey<K> {
    /// Returns the value as an element.
    fn to_element(&self) -> Element;
}

/// A tuple type with the first elements of the tuple type `K`.
pub trait PrefixOf<K>: TupleKey {}

/// Returns the key for a tuple. A single value is packed like a tuple with one element.
pub fn pack<K: TupleKey>(key: impl AsKey<K>) -> Bytes {
    match key.to_element() {
        Element::Tuple(elements) if K::IS_TUPLE => encode(&elements),
        element => encode(&[element]),
    }
}

/// The inverse of [`pack`].
///
/// # Errors
/// `Invalid` if the key is not a tuple, or if the number, the types or the sizes of its elements don't match `K`.
pub fn unpack<K: TupleKey>(key: &[u8]) -> Result<K> {
    let mut elements = decode(key)?;
    let element = if K::IS_TUPLE {
        Some(Element::Tuple(elements))
    } else if elements.len() == 1 {
        elements.pop()
    } else {
        None
    };
    element.and_then(K::from_element).ok_or_else(|| {
        Error::invalid(format!(
            "the elements of the key don't match the type {}",
            std::any::type_name::<K>()
        ))
    })
}

impl<K, T: AsKey<K> + ?Sized> AsKey<K> for &T {
    fn to_element(&self) -> Element {
        T::to_element(self)
    }
}

impl AsKey<String> for str {
    fn to_element(&self) -> Element {
        Element::String(self.to_owned())
    }
}

impl AsKey<Vec<u8>> for [u8] {
    fn to_element(&self) -> Element {
        Element::Bytes(self.to_vec())
    }
}

impl<K, T: AsKey<K>> AsKey<Option<K>> for Option<T> {
    fn to_element(&self) -> Element {
        self.as_ref().map_or(Element::Null, T::to_element)
    }
}

impl<K: TupleKey> TupleKey for Option<K> {
    fn from_element(element: Element) -> Option<Self> {
        if element == Element::Null {
            Some(None)
        } else {
            K::from_element(element).map(Some)
        }
    }
}

macro_rules! scalar_keys {
    ($($variant:ident: $($scalar:ty),+;)+) => {$($(
        impl AsKey<$scalar> for $scalar {
            fn to_element(&self) -> Element {
                Element::$variant(Self::clone(self).into())
            }
        }

        impl TupleKey for $scalar {
            fn from_element(element: Element) -> Option<Self> {
                let Element::$variant(value) = element else { return None };
                narrow(value)
            }
        }
    )+)+};
}

fn narrow<T>(value: impl TryInto<T>) -> Option<T> {
    value.try_into().ok()
}

scalar_keys! {
    Bytes: Vec<u8>;
    String: String;
    Int: i8, i16, i32, i64, i128, u8, u16, u32, u64;
    Float: f32;
    Double: f64;
    Bool: bool;
    Uuid: Uuid;
}

/// Implements the traits for the tuple type in brackets, and then for each longer one.
macro_rules! tuple_keys {
    ([$($key:ident $given:ident $position:tt)+]) => {
        impl<$($key, $given: AsKey<$key>),+> AsKey<($($key,)+)> for ($($given,)+) {
            fn to_element(&self) -> Element {
                Element::Tuple(vec![$($given::to_element(&self.$position)),+])
            }
        }

        impl<$($key: TupleKey),+> TupleKey for ($($key,)+) {
            const IS_TUPLE: bool = true;

            fn from_element(element: Element) -> Option<Self> {
                let Element::Tuple(elements) = element else { return None };
                let mut elements = elements.into_iter();
                let tuple = ($($key::from_element(elements.next()?)?,)+);
                elements.next().is_none().then_some(tuple)
            }
        }

        prefixes!([] $($key)+);
    };
    ([$($done:tt)+] $key:ident $given:ident $position:tt $($rest:tt)*) => {
        tuple_keys!([$($done)+]);
        tuple_keys!([$($done)+ $key $given $position] $($rest)*);
    };
}

/// Implements [`PrefixOf`] for each way to split a tuple type in two.
macro_rules! prefixes {
    ([$($head:ident)*] $last:ident) => {};
    ([$($head:ident)*] $next:ident $($tail:ident)+) => {
        impl<$($head: TupleKey,)* $next: TupleKey, $($tail),+> PrefixOf<($($head,)* $next, $($tail),+)>
            for ($($head,)* $next,) {}
        prefixes!([$($head)* $next] $($tail)+);
    };
}

tuple_keys!([K0 T0 0] K1 T1 1 K2 T2 2 K3 T3 3 K4 T4 4 K5 T5 5);
