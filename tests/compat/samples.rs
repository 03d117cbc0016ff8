//! Generates sample values of any `Deserialize` type. A serde deserializer produces seeded random values instead of
//! reading input, until every variant of every nested enum has appeared.

use std::collections::BTreeSet;

use serde::Deserialize;
use serde::de::{self, DeserializeSeed, IntoDeserializer, Visitor};

/// The maximum length of a generated list.
const LIST_MAX: u64 = 2;
/// Generation stops after this many consecutive samples without a new variant.
const MISSES_MAX: usize = 3_000;

/// An enum, identified by its name and first variant, and the index of one of its variants.
type Variant = (&'static str, &'static str, usize);

/// The deserializer that generates the values.
struct Source {
    state: u64,
    /// The variants that occur in the samples collected so far.
    covered: BTreeSet<Variant>,
    /// The variants of the sample in progress.
    current: BTreeSet<Variant>,
}

/// Returns usable samples that together cover every enum variant in a type. Each sample contains at least one variant
/// that no earlier sample contains.
pub(crate) fn samples<T: for<'de> Deserialize<'de>>(is_usable: impl Fn(&T) -> bool) -> Vec<T> {
    let mut source = Source { state: 1, covered: BTreeSet::new(), current: BTreeSet::new() };
    let (mut samples, mut misses) = (Vec::new(), 0);
    while misses < MISSES_MAX {
        source.current.clear();
        // Some types reject certain numbers or strings. Such a failure counts as a miss, and the next attempt uses
        // other random values.
        let result = T::deserialize(&mut source);
        let new = !source.current.is_subset(&source.covered);
        match result {
            Ok(sample) if (new || samples.is_empty()) && is_usable(&sample) => {
                source.covered.append(&mut source.current);
                samples.push(sample);
                misses = 0;
            }
            _ => misses += 1,
        }
    }
    samples
}

impl Source {
    /// SplitMix64.
    fn next(&mut self) -> u64 {
        self.state = self.state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.state ^ (self.state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    fn below(&mut self, end: u64) -> u64 {
        self.next() % end
    }

    /// Returns a small number, a power of two or an arbitrary number.
    fn number(&mut self, bits: u32) -> u64 {
        let bit = self.below(bits.into());
        match self.below(3) {
            0 => self.below(4),
            1 => 1 << bit,
            _ => self.next() >> (64 - bits) >> bit,
        }
    }

    /// Returns a short string that is valid as a name.
    fn text(&mut self) -> String {
        let len = 1 + self.below(6);
        (0..len).map(|_| char::from(b"abcdefgh"[usize::try_from(self.below(8)).expect("below 8")])).collect()
    }
}

macro_rules! numbers {
    ($($deserialize:ident $visit:ident $type:ty, $bits:expr;)*) => {
        $(fn $deserialize<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Self::Error> {
            let number = self.number($bits);
            visitor.$visit(<$type>::try_from(number).expect("the number fits the type"))
        })*
    };
}

impl<'de> de::Deserializer<'de> for &mut Source {
    type Error = de::value::Error;

    numbers! {
        deserialize_u8 visit_u8 u8, 8;
        deserialize_u16 visit_u16 u16, 16;
        deserialize_u32 visit_u32 u32, 32;
        deserialize_u64 visit_u64 u64, 64;
        deserialize_u128 visit_u128 u128, 64;
        deserialize_i8 visit_i8 i8, 7;
        deserialize_i16 visit_i16 i16, 15;
        deserialize_i32 visit_i32 i32, 31;
        deserialize_i64 visit_i64 i64, 63;
    }

    fn is_human_readable(&self) -> bool {
        false
    }

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Self::Error> {
        Err(de::Error::custom("messages must not need a self-describing format"))
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Self::Error> {
        visitor.visit_bool(self.below(2) == 1)
    }

    fn deserialize_f32<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Self::Error> {
        visitor.visit_f32(f32::from(u8::try_from(self.below(200)).expect("below 200")) / 4.0)
    }

    fn deserialize_f64<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Self::Error> {
        visitor.visit_f64(f64::from(u8::try_from(self.below(200)).expect("below 200")) / 4.0)
    }

    fn deserialize_char<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Self::Error> {
        visitor.visit_char('c')
    }

    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Self::Error> {
        visitor.visit_string(self.text())
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Self::Error> {
        visitor.visit_string(self.text())
    }

    fn deserialize_bytes<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Self::Error> {
        visitor.visit_byte_buf(self.text().into_bytes())
    }

    fn deserialize_byte_buf<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Self::Error> {
        visitor.visit_byte_buf(self.text().into_bytes())
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Self::Error> {
        if self.below(3) == 0 { visitor.visit_none() } else { visitor.visit_some(self) }
    }

    fn deserialize_unit<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Self::Error> {
        visitor.visit_unit()
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(self, _: &'static str, visitor: V) -> Result<V::Value, Self::Error> {
        visitor.visit_unit()
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _: &'static str, visitor: V) -> Result<V::Value, Self::Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Self::Error> {
        let left = self.below(LIST_MAX + 1);
        visitor.visit_seq(Elements { source: self, left })
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value, Self::Error> {
        visitor.visit_seq(Elements { source: self, left: u64::try_from(len).expect("a length") })
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        len: usize,
        visitor: V,
    ) -> Result<V::Value, Self::Error> {
        self.deserialize_tuple(len, visitor)
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Self::Error> {
        let left = self.below(LIST_MAX + 1);
        visitor.visit_map(Elements { source: self, left })
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Self::Error> {
        self.deserialize_tuple(fields.len(), visitor)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Self::Error> {
        let first = variants.first().copied().unwrap_or_default();
        let variant = |number| (name, first, number);
        // Half of the time, choose an uncovered variant if there is one. Otherwise, choose at random. A covered variant
        // must still be chosen sometimes, because its fields may contain enums with uncovered variants.
        let unseen = (0..variants.len()).find(|number| !self.covered.contains(&variant(*number)));
        let any = usize::try_from(self.below(variants.len() as u64)).expect("the index fits usize");
        let number = unseen.filter(|_| self.below(2) == 0).unwrap_or(any);
        self.current.insert(variant(number));
        visitor.visit_enum(Chosen { source: self, number: u32::try_from(number).expect("few variants") })
    }

    fn deserialize_identifier<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Self::Error> {
        Err(de::Error::custom("messages contain no identifiers"))
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Self::Error> {
        Err(de::Error::custom("messages contain no ignored fields"))
    }
}

/// The elements of a list, or the fields of a struct.
struct Elements<'a> {
    source: &'a mut Source,
    left: u64,
}

impl<'de> de::SeqAccess<'de> for Elements<'_> {
    type Error = de::value::Error;

    fn next_element_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<Option<T::Value>, Self::Error> {
        let Some(left) = self.left.checked_sub(1) else { return Ok(None) };
        self.left = left;
        seed.deserialize(&mut *self.source).map(Some)
    }
}

impl<'de> de::MapAccess<'de> for Elements<'_> {
    type Error = de::value::Error;

    fn next_key_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<Option<T::Value>, Self::Error> {
        de::SeqAccess::next_element_seed(self, seed)
    }

    fn next_value_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<T::Value, Self::Error> {
        seed.deserialize(&mut *self.source)
    }
}

/// The selected variant of an enum.
struct Chosen<'a> {
    source: &'a mut Source,
    number: u32,
}

impl<'de> de::EnumAccess<'de> for Chosen<'_> {
    type Error = de::value::Error;
    type Variant = Self;

    fn variant_seed<T: DeserializeSeed<'de>>(self, seed: T) -> Result<(T::Value, Self), Self::Error> {
        let number: de::value::U32Deserializer<Self::Error> = self.number.into_deserializer();
        Ok((seed.deserialize(number)?, self))
    }
}

impl<'de> de::VariantAccess<'de> for Chosen<'_> {
    type Error = de::value::Error;

    fn unit_variant(self) -> Result<(), Self::Error> {
        Ok(())
    }

    fn newtype_variant_seed<T: DeserializeSeed<'de>>(self, seed: T) -> Result<T::Value, Self::Error> {
        seed.deserialize(self.source)
    }

    fn tuple_variant<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value, Self::Error> {
        de::Deserializer::deserialize_tuple(self.source, len, visitor)
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Self::Error> {
        de::Deserializer::deserialize_tuple(self.source, fields.len(), visitor)
    }
}
