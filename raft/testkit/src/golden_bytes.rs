//! Golden bytes for every variant of an encoded type.
//!
//! postcard does not describe itself, so a new field or a moved variant silently changes what old bytes mean. [`check`]
//! builds samples through the type's `Deserialize` until each variant of each nested enum has occurred. So nobody has to
//! remember to add one. A file has one line for each sample: its bytes in hexadecimal, and the names and values in it.

use std::any::type_name;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::path::Path;

use serde::de::value::Error;
use serde::de::{self, DeserializeSeed, IntoDeserializer, Visitor};
use serde::{Deserialize, Serialize};

/// Enough for the innermost enum to have had all its turns.
const SAMPLES: usize = 20_000;
/// Collections are empty from this depth on, so that recursive types end.
const DEPTH_MAX: usize = 4;

/// Compares the postcard encoding of `T` with the file `testdata/formats/{name}.txt`.
pub fn check<T: Deserialize<'static> + Serialize>(name: &str) {
    check_with(name, |sample: T| postcard::to_stdvec(&sample).unwrap());
}

/// Does the same for another encoding.
pub fn check_with<T: Deserialize<'static>>(name: &str, encode: impl Fn(T) -> Vec<u8>) {
    check_before(name, &[], encode);
}

/// Does the same for an earlier format, which lacks the variants named in `later`. Those must be the last ones of their enums.
pub fn check_before<T: Deserialize<'static>>(
    name: &str,
    later: &'static [&'static str],
    encode: impl Fn(T) -> Vec<u8>,
) {
    let (mut sampler, mut lines) = (Sampler { later, ..Sampler::default() }, String::new());
    for _ in 0..SAMPLES {
        (sampler.text, sampler.number) = (String::new(), 0);
        let seen = sampler.seen.len();
        let sample = T::deserialize(&mut sampler).unwrap();
        if lines.is_empty() || sampler.seen.len() > seen {
            writeln!(lines, "{} {}", hex(&encode(sample)), sampler.text).unwrap();
        }
    }
    assert_eq!(
        sampler.seen.len(),
        sampler.turns.values().map(|(_, variants)| variants).sum::<usize>(),
        "variants are missing"
    );
    check_text(name, &lines);
}

pub fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Compares text with the file `testdata/formats/{name}.txt`. Creates a file that does not exist, and fails.
pub fn check_text(name: &str, text: &str) {
    // Cargo runs a test in the directory of its package.
    let path = Path::new("testdata/formats").join(format!("{name}.txt"));
    let Ok(golden) = std::fs::read_to_string(&path) else {
        std::fs::write(&path, text).unwrap();
        panic!("{} was missing and has been written; review and commit it", path.display());
    };
    let difference = golden.lines().chain([""]).zip(text.lines().chain([""])).find(|(old, new)| old != new);
    if let Some((old, new)) = difference {
        panic!(
            "the format has changed without a new number: a release stores or sends the bytes in {}. Keep the old type, \
             and put the new one behind a new format number. If only a name has changed, change it in the file.\n\
             was {old}\nis  {new}",
            path.display()
        );
    }
}

/// Makes up values. Numbers count up, options and collections have one element, and the variants of an enum take turns.
#[derive(Default)]
struct Sampler {
    /// The variants that are left out.
    later: &'static [&'static str],
    /// How often each enum has occurred, and the number of its variants.
    turns: BTreeMap<&'static str, (usize, usize)>,
    seen: BTreeSet<(&'static str, usize)>,
    text: String,
    number: u8,
    depth: usize,
}

impl Sampler {
    fn next(&mut self) -> u8 {
        self.number = self.number % 100 + 1;
        self.number
    }

    /// Visits one value for each name.
    fn fields<V: Visitor<'static>>(&mut self, names: &[&str], visitor: V) -> Result<V::Value, Error> {
        self.text.push('(');
        let value = visitor.visit_seq(Elements { sampler: self, names: names.iter() });
        self.text.truncate(self.text.trim_end().len());
        self.text.push(')');
        value
    }

    fn collection<T>(&mut self, visit: impl FnOnce(Elements<'_>) -> T) -> T {
        let names: &[&str] = if self.depth < DEPTH_MAX { &[""] } else { &[] };
        self.depth += 1;
        self.text.push('[');
        let value = visit(Elements { sampler: self, names: names.iter() });
        self.text.truncate(self.text.trim_end().len());
        self.text.push(']');
        self.depth -= 1;
        value
    }
}

macro_rules! numbers {
    ($($method:ident $visit:ident $type:ident $base:expr;)*) => {$(
        fn $method<V: Visitor<'static>>(self, visitor: V) -> Result<V::Value, Error> {
            let number = $base + <$type>::from(self.next());
            write!(self.text, "{number}{}", stringify!($type)).unwrap();
            visitor.$visit(number)
        }
    )*};
}

macro_rules! constants {
    ($($method:ident $visit:ident $value:expr;)*) => {$(
        fn $method<V: Visitor<'static>>(self, visitor: V) -> Result<V::Value, Error> {
            self.text.push_str(stringify!($value));
            visitor.$visit($value)
        }
    )*};
}

impl de::Deserializer<'static> for &mut Sampler {
    type Error = Error;

    numbers! {
        deserialize_u8 visit_u8 u8 128;
        deserialize_u16 visit_u16 u16 200;
        deserialize_u32 visit_u32 u32 300;
        deserialize_u64 visit_u64 u64 400;
        deserialize_u128 visit_u128 u128 500;
        deserialize_i64 visit_i64 i64 -600;
    }

    constants! {
        deserialize_bool visit_bool true;
        deserialize_str visit_borrowed_str "s";
        deserialize_string visit_borrowed_str "s";
        deserialize_bytes visit_borrowed_bytes b"b";
        deserialize_byte_buf visit_borrowed_bytes b"b";
    }

    serde::forward_to_deserialize_any! {
        <W: Visitor<'static>>
        i8 i16 i32 f32 f64 char unit unit_struct identifier ignored_any
    }

    fn deserialize_any<V: Visitor<'static>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_unit()
    }

    fn is_human_readable(&self) -> bool {
        false
    }

    fn deserialize_option<V: Visitor<'static>>(self, visitor: V) -> Result<V::Value, Error> {
        self.text.push('?');
        visitor.visit_some(self)
    }

    fn deserialize_newtype_struct<V: Visitor<'static>>(self, _: &str, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_seq<V: Visitor<'static>>(self, visitor: V) -> Result<V::Value, Error> {
        self.collection(|elements| visitor.visit_seq(elements))
    }

    fn deserialize_map<V: Visitor<'static>>(self, visitor: V) -> Result<V::Value, Error> {
        self.collection(|elements| visitor.visit_map(elements))
    }

    fn deserialize_tuple<V: Visitor<'static>>(self, len: usize, visitor: V) -> Result<V::Value, Error> {
        self.fields(&vec![""; len], visitor)
    }

    fn deserialize_tuple_struct<V: Visitor<'static>>(
        self,
        _: &str,
        len: usize,
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.deserialize_tuple(len, visitor)
    }

    fn deserialize_struct<V: Visitor<'static>>(
        self,
        _: &str,
        names: &[&str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.fields(names, visitor)
    }

    fn deserialize_enum<V: Visitor<'static>>(
        self,
        _: &str,
        names: &[&str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        let names =
            &names[..names.iter().rposition(|name| !self.later.contains(name)).map_or(0, |last| last + 1)];
        let (turn, _) = self.turns.entry(type_name::<V>()).or_insert((0, names.len()));
        let variant = *turn % names.len();
        *turn += 1;
        self.seen.insert((type_name::<V>(), variant));
        self.text.push_str(names[variant]);
        visitor.visit_enum(Variant(self, variant as u32))
    }
}

struct Elements<'a> {
    sampler: &'a mut Sampler,
    names: std::slice::Iter<'a, &'a str>,
}

impl de::SeqAccess<'static> for Elements<'_> {
    type Error = Error;

    fn next_element_seed<S: DeserializeSeed<'static>>(&mut self, seed: S) -> Result<Option<S::Value>, Error> {
        let Some(name) = self.names.next() else { return Ok(None) };
        if !name.is_empty() {
            write!(self.sampler.text, "{name}=").unwrap();
        }
        de::MapAccess::next_value_seed(self, seed).map(Some)
    }
}

impl de::MapAccess<'static> for Elements<'_> {
    type Error = Error;

    fn next_key_seed<S: DeserializeSeed<'static>>(&mut self, seed: S) -> Result<Option<S::Value>, Error> {
        de::SeqAccess::next_element_seed(self, seed)
    }

    fn next_value_seed<S: DeserializeSeed<'static>>(&mut self, seed: S) -> Result<S::Value, Error> {
        let value = seed.deserialize(&mut *self.sampler);
        self.sampler.text.push(' ');
        value
    }
}

struct Variant<'a>(&'a mut Sampler, u32);

impl de::EnumAccess<'static> for Variant<'_> {
    type Error = Error;
    type Variant = Self;

    fn variant_seed<S: DeserializeSeed<'static>>(self, seed: S) -> Result<(S::Value, Self), Error> {
        Ok((seed.deserialize(IntoDeserializer::<Error>::into_deserializer(self.1))?, self))
    }
}

impl de::VariantAccess<'static> for Variant<'_> {
    type Error = Error;

    fn unit_variant(self) -> Result<(), Error> {
        Ok(())
    }

    fn newtype_variant_seed<S: DeserializeSeed<'static>>(self, seed: S) -> Result<S::Value, Error> {
        self.0.text.push(':');
        seed.deserialize(self.0)
    }

    fn tuple_variant<V: Visitor<'static>>(self, len: usize, visitor: V) -> Result<V::Value, Error> {
        self.0.fields(&vec![""; len], visitor)
    }

    fn struct_variant<V: Visitor<'static>>(self, names: &[&str], visitor: V) -> Result<V::Value, Error> {
        self.0.fields(names, visitor)
    }
}
