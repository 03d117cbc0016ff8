//! Decodes maps with integer keys inside tagged enums and flattened structs.
//!
//! JSON stores every key as a string, and its deserializer parses the string if the key's type asks for an integer. For a
//! tagged enum or a flattened struct, serde first buffers the input, and the buffer's deserializer does not parse strings.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use serde::de::{Error, Visitor};
use serde::{Deserialize, Deserializer};

/// Decodes a map, for `#[serde(deserialize_with)]`.
pub(super) fn deserialize_map<'de, D, K, V>(deserializer: D) -> Result<BTreeMap<K, V>, D::Error>
where
    D: Deserializer<'de>,
    K: Ord + Deserialize<'de>,
    V: Deserialize<'de>,
{
    let map = BTreeMap::<Key<K>, V>::deserialize(deserializer)?;
    Ok(map.into_iter().map(|(Key(key), value)| (key, value)).collect())
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Key<K>(K);

impl<'de, K: Deserialize<'de>> Deserialize<'de> for Key<K> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        // A binary format keeps the types of keys, and may be unable to tell a string from an integer.
        if deserializer.is_human_readable() {
            K::deserialize(Parsing(deserializer)).map(Self)
        } else {
            K::deserialize(deserializer).map(Self)
        }
    }
}

/// Decodes an integer or a boolean that may be stored as a string.
fn parse<'de, D, T>(deserializer: D) -> Result<T, D::Error>
where
    D: Deserializer<'de>,
    T: Deserialize<'de> + FromStr<Err: fmt::Display>,
{
    #[derive(Deserialize)]
    #[serde(untagged, expecting = "a map key of the expected type")]
    enum Stored<T> {
        Text(String),
        Native(T),
    }

    match Stored::deserialize(deserializer)? {
        Stored::Text(text) => text.parse().map_err(|error| Error::custom(format!("invalid map key {text:?}: {error}"))),
        Stored::Native(value) => Ok(value),
    }
}

/// A deserializer that uses [`parse`] for integers and booleans, also inside a newtype.
struct Parsing<D>(D);

macro_rules! parse_methods {
    ($($method:ident => $visit:ident,)*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
            visitor.$visit(parse(self.0)?)
        }
    )*};
}

macro_rules! forward_methods {
    ($($method:ident($($argument:ident: $type:ty),*),)*) => {$(
        fn $method<V: Visitor<'de>>(self, $($argument: $type,)* visitor: V) -> Result<V::Value, D::Error> {
            self.0.$method($($argument,)* visitor)
        }
    )*};
}

impl<'de, D: Deserializer<'de>> Deserializer<'de> for Parsing<D> {
    type Error = D::Error;

    parse_methods! {
        deserialize_bool => visit_bool,
        deserialize_i8 => visit_i8,
        deserialize_i16 => visit_i16,
        deserialize_i32 => visit_i32,
        deserialize_i64 => visit_i64,
        deserialize_i128 => visit_i128,
        deserialize_u8 => visit_u8,
        deserialize_u16 => visit_u16,
        deserialize_u32 => visit_u32,
        deserialize_u64 => visit_u64,
        deserialize_u128 => visit_u128,
    }

    forward_methods! {
        deserialize_any(),
        deserialize_f32(),
        deserialize_f64(),
        deserialize_char(),
        deserialize_str(),
        deserialize_string(),
        deserialize_bytes(),
        deserialize_byte_buf(),
        deserialize_option(),
        deserialize_unit(),
        deserialize_unit_struct(name: &'static str),
        deserialize_seq(),
        deserialize_tuple(len: usize),
        deserialize_tuple_struct(name: &'static str, len: usize),
        deserialize_map(),
        deserialize_struct(name: &'static str, fields: &'static [&'static str]),
        deserialize_enum(name: &'static str, variants: &'static [&'static str]),
        deserialize_identifier(),
        deserialize_ignored_any(),
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, name: &'static str, visitor: V) -> Result<V::Value, D::Error> {
        self.0.deserialize_newtype_struct(name, NewtypeVisitor(visitor))
    }
}

struct NewtypeVisitor<V>(V);

impl<'de, V: Visitor<'de>> Visitor<'de> for NewtypeVisitor<V> {
    type Value = V::Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.expecting(f)
    }

    fn visit_newtype_struct<D: Deserializer<'de>>(self, deserializer: D) -> Result<V::Value, D::Error> {
        self.0.visit_newtype_struct(Parsing(deserializer))
    }
}
