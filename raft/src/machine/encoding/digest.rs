//! Walks through a value as serde shows it, and computes a digest that does not depend on the order of a map's entries.
//!
//! A user's type need not implement `PartialEq`, and its encoding loses information, so this is how two values are compared. The
//! digest for [`Purpose::Comparison`] is part of format 4.

use std::any::type_name;
use std::collections::BTreeSet;

use serde::ser::{self, Serialize, Serializer};

use super::path::{PathError, key_name};
use crate::core::SplitMix64;

/// What two values with the same digest have in common.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::machine) enum Purpose {
    /// One is the other after encoding and decoding. The names of types and the widths of numbers count, because only they tell the
    /// variants of an untagged enum apart. The order in sequences does not: decoding keeps it, unless the type has none.
    RoundTrip,
    /// Two members, whose programs may name their types differently, have the same value.
    Comparison,
}

/// A `None` or `()` directly inside of `Some`. MessagePack writes it as a plain nil.
pub(super) struct NilInSome {
    /// How many nils come before it in the encoding.
    pub(super) nils_before: u64,
    /// 1 for `Some(None)`, 2 for `Some(Some(None))`.
    pub(super) somes: u8,
}

/// What a walk has found.
pub(super) struct Summary {
    pub(super) digest: u64,
    pub(super) nils_in_some: Vec<NilInSome>,
}

/// Fails if the value's `Serialize` does.
pub(super) fn summarize<T: Serialize>(value: &T, purpose: Purpose) -> Result<Summary, PathError> {
    let mut walk = Walk::new(purpose, Search::Off);
    match value.serialize(&mut walk) {
        Ok(digest) => Ok(Summary { digest, nils_in_some: walk.nils_in_some }),
        // Only a search knows the names of keys.
        Err(error) => {
            let mut search = Walk::new(purpose, Search::Collect(BTreeSet::new()));
            Err(value.serialize(&mut search).err().unwrap_or(error))
        }
    }
}

/// The [place](PathError::place) of the first part of `original` that `decoded` lacks.
pub(super) fn place_of_change<T: Serialize>(original: &T, decoded: &T) -> String {
    let mut walk = Walk::new(Purpose::RoundTrip, Search::Collect(BTreeSet::new()));
    let outcome = decoded.serialize(&mut walk).and_then(|_| {
        if let Search::Collect(parts) = &mut walk.search {
            walk.search = Search::FailUnlessIn(std::mem::take(parts));
        }
        original.serialize(&mut walk)
    });
    outcome.err().map(|error| error.place()).unwrap_or_default()
}

/// What a walk does with the digest of each part.
enum Search {
    Off,
    Collect(BTreeSet<u64>),
    FailUnlessIn(BTreeSet<u64>),
}

/// Keeps values of different kinds apart. The numbers are part of format 4.
#[derive(Clone, Copy)]
enum Kind {
    Bool = 1,
    Integer = 2,
    Float = 3,
    Text = 4,
    Bytes = 5,
    None = 6,
    Some = 7,
    Unit = 8,
    Sequence = 9,
    Map = 10,
}

fn mix(digest: u64, word: u64) -> u64 {
    SplitMix64::derived(digest, word).next_u64()
}

fn of_bytes(bytes: &[u8]) -> u64 {
    ((bytes.len() as u64) << 32) | u64::from(crc32c::crc32c(bytes))
}

struct Walk {
    purpose: Purpose,
    search: Search,
    nils: u64,
    /// How many `Some` are directly around the current value.
    somes: u8,
    nils_in_some: Vec<NilInSome>,
}

impl Walk {
    const fn new(purpose: Purpose, search: Search) -> Self {
        Self { purpose, search, nils: 0, somes: 0, nils_in_some: Vec::new() }
    }

    fn with_type(&self, digest: u64, name: &str) -> u64 {
        match self.purpose {
            Purpose::RoundTrip => mix(digest, of_bytes(name.as_bytes())),
            Purpose::Comparison => digest,
        }
    }

    fn leaf(&mut self, kind: Kind, word: u64) -> u64 {
        self.somes = 0;
        mix(kind as u64, word)
    }

    /// `bits` is the two's complement.
    fn integer(&mut self, name: &str, bits: u128) -> u64 {
        let digest = self.leaf(Kind::Integer, bits as u64);
        self.with_type(mix(digest, (bits >> 64) as u64), name)
    }

    fn nil(&mut self, kind: Kind) -> u64 {
        if self.somes > 0 {
            self.nils_in_some.push(NilInSome { nils_before: self.nils, somes: self.somes });
        }
        self.nils += 1;
        self.leaf(kind, 0)
    }

    fn parts(&mut self, kind: Kind, name: &str, variant: Option<&'static str>) -> Parts<'_> {
        let digest = self.leaf(kind, of_bytes(variant.unwrap_or_default().as_bytes()));
        let digest = self.with_type(digest, name);
        let is_ordered = matches!(kind, Kind::Sequence);
        Parts { walk: self, digest, is_ordered, variant, position: 0, key: 0, key_name: String::new() }
    }

    /// A sequence of any length. serde does not say whether its order means something: in a `HashSet` it does not. A false difference
    /// would stop a healthy member, so the order counts only in the lists of the standard library.
    fn sequence(&mut self, collection: &str) -> Parts<'_> {
        let is_list = || {
            let outer = collection.trim_start_matches('&').split('<').next().unwrap_or_default();
            outer.starts_with('[')
                || ["::Vec", "::VecDeque", "::LinkedList"].iter().any(|it| outer.ends_with(it))
        };
        let is_ordered = self.purpose == Purpose::Comparison && is_list();
        Parts { is_ordered, ..self.parts(Kind::Sequence, "", None) }
    }
}

macro_rules! integers {
    ($($method:ident: $type:ty),*) => {$(
        fn $method(self, value: $type) -> Result<u64, PathError> {
            Ok(self.integer(stringify!($type), value as u128))
        }
    )*};
}

impl<'a> Serializer for &'a mut Walk {
    type Ok = u64;
    type Error = PathError;
    type SerializeSeq = Parts<'a>;
    type SerializeTuple = Parts<'a>;
    type SerializeTupleStruct = Parts<'a>;
    type SerializeTupleVariant = Parts<'a>;
    type SerializeMap = Parts<'a>;
    type SerializeStruct = Parts<'a>;
    type SerializeStructVariant = Parts<'a>;

    /// As the encoder, so that a type shows the same parts to both.
    fn is_human_readable(&self) -> bool {
        false
    }

    integers!(serialize_i8: i8, serialize_i16: i16, serialize_i32: i32, serialize_i64: i64, serialize_i128: i128);
    integers!(serialize_u8: u8, serialize_u16: u16, serialize_u32: u32, serialize_u64: u64, serialize_u128: u128);

    fn serialize_bool(self, value: bool) -> Result<u64, PathError> {
        Ok(self.leaf(Kind::Bool, value.into()))
    }

    fn serialize_f32(self, value: f32) -> Result<u64, PathError> {
        let digest = self.serialize_f64(value.into())?;
        Ok(self.with_type(digest, "f32"))
    }

    /// The bits of a NaN differ between processors.
    fn serialize_f64(self, value: f64) -> Result<u64, PathError> {
        Ok(self.leaf(Kind::Float, if value.is_nan() { u64::MAX } else { value.to_bits() }))
    }

    fn serialize_char(self, value: char) -> Result<u64, PathError> {
        let digest = self.serialize_str(value.encode_utf8(&mut [0; 4]))?;
        Ok(self.with_type(digest, "char"))
    }

    fn serialize_str(self, value: &str) -> Result<u64, PathError> {
        Ok(self.leaf(Kind::Text, of_bytes(value.as_bytes())))
    }

    fn serialize_bytes(self, value: &[u8]) -> Result<u64, PathError> {
        Ok(self.leaf(Kind::Bytes, of_bytes(value)))
    }

    fn serialize_none(self) -> Result<u64, PathError> {
        Ok(self.nil(Kind::None))
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<u64, PathError> {
        self.somes = self.somes.checked_add(1).ok_or_else(|| PathError::new("too many `Some` are nested"))?;
        Ok(mix(Kind::Some as u64, value.serialize(self)?))
    }

    fn serialize_unit(self) -> Result<u64, PathError> {
        Ok(self.nil(Kind::Unit))
    }

    fn serialize_unit_struct(self, name: &'static str) -> Result<u64, PathError> {
        Ok(self.parts(Kind::Unit, name, None).digest)
    }

    fn serialize_unit_variant(
        self,
        name: &'static str,
        _: u32,
        variant: &'static str,
    ) -> Result<u64, PathError> {
        Ok(self.parts(Kind::Unit, name, Some(variant)).digest)
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(
        self,
        name: &'static str,
        value: &T,
    ) -> Result<u64, PathError> {
        let digest = value.serialize(&mut *self)?;
        Ok(self.with_type(digest, name))
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        name: &'static str,
        _: u32,
        variant: &'static str,
        value: &T,
    ) -> Result<u64, PathError> {
        let mut parts = self.parts(Kind::Map, name, None);
        parts.field(variant, value)?;
        Ok(parts.digest)
    }

    fn serialize_seq(self, _: Option<usize>) -> Result<Parts<'a>, PathError> {
        Ok(self.sequence(""))
    }

    fn collect_seq<I: IntoIterator<Item: Serialize>>(self, items: I) -> Result<u64, PathError> {
        let mut parts = self.sequence(type_name::<I>());
        for item in items {
            parts.element(&item)?;
        }
        Ok(parts.digest)
    }

    fn serialize_tuple(self, _: usize) -> Result<Parts<'a>, PathError> {
        Ok(self.parts(Kind::Sequence, "tuple", None))
    }

    fn serialize_tuple_struct(self, name: &'static str, _: usize) -> Result<Parts<'a>, PathError> {
        Ok(self.parts(Kind::Sequence, name, None))
    }

    fn serialize_tuple_variant(
        self,
        name: &'static str,
        _: u32,
        variant: &'static str,
        _: usize,
    ) -> Result<Parts<'a>, PathError> {
        Ok(self.parts(Kind::Sequence, name, Some(variant)))
    }

    fn serialize_map(self, _: Option<usize>) -> Result<Parts<'a>, PathError> {
        Ok(self.parts(Kind::Map, "", None))
    }

    fn serialize_struct(self, name: &'static str, _: usize) -> Result<Parts<'a>, PathError> {
        Ok(self.parts(Kind::Map, name, None))
    }

    fn serialize_struct_variant(
        self,
        name: &'static str,
        _: u32,
        variant: &'static str,
        _: usize,
    ) -> Result<Parts<'a>, PathError> {
        Ok(self.parts(Kind::Map, name, Some(variant)))
    }
}

/// A value that consists of elements, fields or entries.
struct Parts<'a> {
    walk: &'a mut Walk,
    /// Of the parts so far.
    digest: u64,
    is_ordered: bool,
    variant: Option<&'static str>,
    /// Of the next element.
    position: usize,
    /// The digest of the last key, and in a search its name.
    key: u64,
    key_name: String,
}

impl Parts<'_> {
    fn element<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), PathError> {
        let (digest, position) = (value.serialize(&mut *self.walk), self.position);
        self.position += 1;
        self.add(0, digest, &position)
    }

    fn field<T: Serialize + ?Sized>(&mut self, name: &str, value: &T) -> Result<(), PathError> {
        let digest = value.serialize(&mut *self.walk);
        self.add(of_bytes(name.as_bytes()), digest, &name)
    }

    /// Adds a value under its key. `step` names it in errors.
    fn add(
        &mut self,
        key: u64,
        value: Result<u64, PathError>,
        step: &dyn std::fmt::Display,
    ) -> Result<(), PathError> {
        let variant = self.variant;
        let located = |error: PathError| variant.into_iter().fold(error.inside(step), PathError::inside);
        let part = mix(key, value.map_err(located)?);
        match &mut self.walk.search {
            Search::Collect(parts) => _ = parts.insert(part),
            Search::FailUnlessIn(parts) if !parts.contains(&part) => {
                return Err(located(PathError::new("lost")));
            }
            Search::Off | Search::FailUnlessIn(_) => {}
        }
        let is_ordered = self.is_ordered || crate::mutant!("machine-map-order-counts");
        self.digest = if is_ordered { mix(self.digest, part) } else { self.digest.wrapping_add(part) };
        Ok(())
    }
}

/// Implements serde's traits for values with elements or fields, which differ only in their names.
macro_rules! compounds {
    ($($trait:ident::$method:ident($($name:ident)?) => $add:ident),*) => {$(
        impl ser::$trait for Parts<'_> {
            type Ok = u64;
            type Error = PathError;

            fn $method<T: Serialize + ?Sized>(&mut self, $($name: &'static str,)? value: &T) -> Result<(), PathError> {
                self.$add($($name,)? value)
            }

            fn end(self) -> Result<u64, PathError> {
                Ok(self.digest)
            }
        }
    )*};
}

compounds!(
    SerializeSeq::serialize_element() => element,
    SerializeTuple::serialize_element() => element,
    SerializeTupleStruct::serialize_field() => element,
    SerializeTupleVariant::serialize_field() => element,
    SerializeStruct::serialize_field(name) => field,
    SerializeStructVariant::serialize_field(name) => field
);

impl ser::SerializeMap for Parts<'_> {
    type Ok = u64;
    type Error = PathError;

    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Result<(), PathError> {
        self.key = key.serialize(&mut *self.walk)?;
        if !matches!(self.walk.search, Search::Off) {
            let encoded = rmp_serde::to_vec_named(key).unwrap_or_default();
            self.key_name = super::parse(&encoded).map(|(key, _)| key_name(&key)).unwrap_or_default();
        }
        Ok(())
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), PathError> {
        let digest = value.serialize(&mut *self.walk);
        let name = std::mem::take(&mut self.key_name);
        self.add(self.key, digest, &name)
    }

    fn end(self) -> Result<u64, PathError> {
        Ok(self.digest)
    }
}
