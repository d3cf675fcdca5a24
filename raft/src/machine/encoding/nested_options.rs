//! Extends MessagePack by nested options, which it cannot express: `None`, `Some(None)` and `Some(())` are all nil.
//!
//! A nil directly inside of `Some` is written as an extension value whose one byte counts the `Some`. An encoding with such a value begins
//! with a byte that MessagePack never uses, so earlier releases refuse it, and no old data is mistaken for it. All other values are
//! plain MessagePack.
//!
//! `rmp_serde` cannot be taught the extension, so these values are encoded from a [tree](super::digest::to_tree), and
//! [`Reader`] decodes them from one.

use std::any::type_name;
use std::cell::RefCell;

use rmpv::Value;
use serde::de::value::{BorrowedStrDeserializer, MapAccessDeserializer, MapDeserializer, SeqDeserializer};
use serde::de::{DeserializeOwned, Deserializer, IntoDeserializer, Visitor};

use super::path::{PathError, key_name};

/// The first byte of an encoding with nested options.
pub(super) const PREFIX: u8 = 0xc1;
/// The type of the extension value.
pub(super) const SOME: i8 = 0x53;

/// Encodes a tree that has nested options.
pub(super) fn write(tree: &Value) -> Result<Vec<u8>, PathError> {
    let mut bytes = vec![PREFIX];
    rmpv::encode::write_value(&mut bytes, tree).map_err(PathError::new)?;
    Ok(bytes)
}

/// Fails at the first nested option.
pub(super) fn refuse(value: &Value) -> Result<(), PathError> {
    match value {
        Value::Ext(SOME, _) => Err(PathError::new("a `None` or `()` inside of `Some`")),
        Value::Array(items) => {
            items.iter().enumerate().try_for_each(|(at, item)| refuse(item).map_err(|error| error.inside(at)))
        }
        Value::Map(entries) => entries.iter().try_for_each(|(key, value)| {
            refuse(key)?;
            refuse(value).map_err(|error| error.inside(key_name(key)))
        }),
        _ => Ok(()),
    }
}

/// The visitors of options, by the names of their types, that have failed to read the last `Some` around a nil.
type PlainOptions = RefCell<Vec<&'static str>>;

/// Decodes a tree.
///
/// A hand-written double option reads a single option, and puts `Some` around it. So it fails at the extension. The next attempt gives
/// that kind of option a plain nil, while all others keep their `Some`.
pub(super) fn read<T: DeserializeOwned>(mut tree: Value) -> Result<T, PathError> {
    let plain = PlainOptions::default();
    let error = loop {
        let known = plain.borrow().len();
        match T::deserialize(Reader::new(&tree, &plain)) {
            Ok(value) => return Ok(value),
            Err(error) if plain.borrow().len() == known => break error,
            Err(_) => {}
        }
    };
    // Where serde buffers a value, such as in a flattened struct, the reader does not see which option fails.
    restore_nils(&mut tree);
    T::deserialize(Reader::new(&tree, &plain)).map_err(|_| error)
}

fn restore_nils(value: &mut Value) {
    match value {
        Value::Ext(SOME, _) => *value = Value::Nil,
        Value::Array(items) => items.iter_mut().for_each(restore_nils),
        Value::Map(entries) => {
            for (key, value) in entries {
                restore_nils(key);
                restore_nils(value);
            }
        }
        _ => {}
    }
}

/// Decodes a value as `rmp_serde` does, and also nested options. Its errors have a path.
#[derive(Clone, Copy)]
struct Reader<'de> {
    value: &'de Value,
    /// How many of the `Some` around a nil were visited already.
    somes_read: u8,
    place: Place<'de>,
    plain: &'de PlainOptions,
}

/// Where a value is in its parent.
#[derive(Clone, Copy)]
enum Place<'de> {
    Same,
    Position(usize),
    Key(&'de Value),
}

impl<'de> Reader<'de> {
    const fn new(value: &'de Value, plain: &'de PlainOptions) -> Self {
        Self { value, somes_read: 0, place: Place::Same, plain }
    }

    /// For a nil, how many `Some` are still around it.
    fn somes_left(self) -> Option<u8> {
        match self.value {
            Value::Nil => Some(0),
            Value::Ext(SOME, somes) if somes.len() == 1 => somes[0].checked_sub(self.somes_read),
            _ => None,
        }
    }

    /// The content of `Some`.
    fn in_some(self) -> Self {
        Self { somes_read: self.somes_read.saturating_add(1), place: Place::Same, ..self }
    }

    fn locate(self, error: PathError) -> PathError {
        match self.place {
            Place::Same => error,
            Place::Position(position) => error.inside(position),
            Place::Key(key) => error.inside(key_name(key)),
        }
    }

    /// The bits of an `i128` or `u128`.
    fn wide_integer(self) -> Option<[u8; 16]> {
        let Value::Binary(bytes) = self.value else { return None };
        bytes.as_slice().try_into().ok()
    }
}

fn elements<'de>(
    items: &'de [Value],
    plain: &'de PlainOptions,
) -> SeqDeserializer<impl Iterator<Item = Reader<'de>>, PathError> {
    let element = move |(at, item)| Reader { place: Place::Position(at), ..Reader::new(item, plain) };
    SeqDeserializer::new(items.iter().enumerate().map(element))
}

fn entries<'de>(
    entries: &'de [(Value, Value)],
    plain: &'de PlainOptions,
) -> MapDeserializer<'de, impl Iterator<Item = (Reader<'de>, Reader<'de>)>, PathError> {
    MapDeserializer::new(entries.iter().map(move |(key, value)| {
        (Reader::new(key, plain), Reader { place: Place::Key(key), ..Reader::new(value, plain) })
    }))
}

impl<'de> IntoDeserializer<'de, PathError> for Reader<'de> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

impl<'de> Deserializer<'de> for Reader<'de> {
    type Error = PathError;

    fn is_human_readable(&self) -> bool {
        false
    }

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, PathError> {
        let result = match self.value {
            Value::Nil | Value::Ext(..) => match self.somes_left() {
                Some(0) => visitor.visit_unit(),
                Some(_) => visitor.visit_some(self.in_some()),
                None => Err(PathError::new("an extension type of MessagePack")),
            },
            Value::Boolean(value) => visitor.visit_bool(*value),
            Value::Integer(value) => match value.as_u64() {
                Some(value) => visitor.visit_u64(value),
                None => visitor.visit_i64(value.as_i64().unwrap_or_default()),
            },
            Value::F32(value) => visitor.visit_f32(*value),
            Value::F64(value) => visitor.visit_f64(*value),
            Value::String(text) => match text.as_str() {
                Some(text) => visitor.visit_borrowed_str(text),
                None => visitor.visit_borrowed_bytes(text.as_bytes()),
            },
            Value::Binary(bytes) => visitor.visit_borrowed_bytes(bytes),
            Value::Array(items) => elements(items, self.plain).deserialize_any(visitor),
            Value::Map(pairs) => entries(pairs, self.plain).deserialize_any(visitor),
        };
        match result {
            Ok(value) => Ok(value),
            Err(error) => Err(self.locate(error)),
        }
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, PathError> {
        let is_last_some = self.somes_left() == Some(1);
        let is_plain = is_last_some && self.plain.borrow().contains(&type_name::<V>());
        let result = if is_plain || self.somes_left() == Some(0) {
            visitor.visit_none()
        } else {
            visitor.visit_some(self.in_some())
        };
        if result.is_err() && is_last_some && !is_plain {
            self.plain.borrow_mut().push(type_name::<V>());
        }
        result.map_err(|error| self.locate(error))
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, PathError> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, PathError> {
        match self.value {
            Value::Array(items) if items.is_empty() => visitor.visit_unit(),
            _ => self.deserialize_any(visitor),
        }
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        _: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, PathError> {
        let result = match (self.value, self.value.as_str()) {
            (_, Some(variant)) => visitor.visit_enum(BorrowedStrDeserializer::new(variant)),
            (Value::Map(pairs), _) if pairs.len() == 1 => {
                visitor.visit_enum(MapAccessDeserializer::new(entries(pairs, self.plain)))
            }
            _ => Err(PathError::new("expected a variant of an enum")),
        };
        result.map_err(|error| self.locate(error))
    }

    fn deserialize_i128<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, PathError> {
        match self.wide_integer() {
            Some(bits) => visitor.visit_i128(i128::from_be_bytes(bits)),
            None => self.deserialize_any(visitor),
        }
    }

    fn deserialize_u128<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, PathError> {
        match self.wide_integer() {
            Some(bits) => visitor.visit_u128(u128::from_be_bytes(bits)),
            None => self.deserialize_any(visitor),
        }
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str string bytes byte_buf unit seq tuple tuple_struct map struct
        identifier ignored_any
    }
}
