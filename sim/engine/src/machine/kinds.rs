//! The kinds of a type's commands, which are the variants of its enum. A variant that wraps another enum has a kind for each variant of that.

use std::fmt;

use raft::machine::encode;
use raft::machine::raw::Version;
use rmpv::Value;
use serde::de::value::{MapAccessDeserializer, MapDeserializer, StrDeserializer};
use serde::de::{self, DeserializeOwned, Deserializer, IntoDeserializer, Visitor};

use super::leaves::parse;

/// The names of nested variants, the outermost first.
pub(super) type Kind = Vec<&'static str>;

/// The names of an enum's variants, with their aliases.
type Variants = &'static [&'static str];

/// What serde tells about a type when it refuses a value.
#[derive(Debug)]
enum Refusal {
    UnknownVariant { expected: &'static [&'static str] },
    MissingField(&'static str),
    Other,
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self:?}")
    }
}

impl std::error::Error for Refusal {}

impl de::Error for Refusal {
    fn custom<T: fmt::Display>(_: T) -> Self {
        Self::Other
    }

    fn unknown_variant(_: &str, expected: &'static [&'static str]) -> Self {
        Self::UnknownVariant { expected }
    }

    fn missing_field(field: &'static str) -> Self {
        Self::MissingField(field)
    }
}

/// Leads a type along these variants, and fails with the names of the enum that it finds there.
struct Probe<'a>(&'a [&'static str]);

impl<'de> Deserializer<'de> for Probe<'_> {
    type Error = Refusal;

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Refusal> {
        Err(Refusal::Other)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &str,
        variants: Variants,
        visitor: V,
    ) -> Result<V::Value, Refusal> {
        let [variant, rest @ ..] = self.0 else { return Err(Refusal::UnknownVariant { expected: variants }) };
        let content = MapDeserializer::new(std::iter::once((*variant, Probe(rest))));
        visitor.visit_enum(MapAccessDeserializer::new(content))
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str string bytes byte_buf option unit unit_struct newtype_struct seq
        tuple tuple_struct map struct identifier ignored_any
    }
}

impl IntoDeserializer<'_, Refusal> for Probe<'_> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

/// All kinds of `C`, also under their aliases. Empty if it is no enum, or its values do not name their variant.
pub(super) fn kinds<C: DeserializeOwned>() -> Vec<Kind> {
    let wrapped = |outer: &[&'static str]| match C::deserialize(Probe(outer)) {
        Err(Refusal::UnknownVariant { expected }) => expected,
        _ => &[],
    };
    kinds_inside(&[], outermost_variants::<C>(), wrapped)
}

/// The kinds of an enum that the variants `outer` wrap. `wrapped` finds the next such enum.
fn kinds_inside(
    outer: &[&'static str],
    variants: Variants,
    wrapped: fn(&[&'static str]) -> Variants,
) -> Vec<Kind> {
    let mut kinds = Vec::new();
    for variant in variants {
        let mut kind = outer.to_vec();
        kind.push(variant);
        let inner = wrapped(&kind);
        let is_recursive = inner.iter().any(|name| kind.contains(name));
        if inner.is_empty() || is_recursive {
            kinds.push(kind);
        } else {
            kinds.append(&mut kinds_inside(&kind, inner, wrapped));
        }
    }
    kinds
}

fn outermost_variants<C: DeserializeOwned>() -> Variants {
    const UNKNOWN: &str = "\0";
    let map =
        |field: Option<(&'static str, &'static str)>| C::deserialize(MapDeserializer::new(field.into_iter()));
    let refusal = match map(None) {
        // With `#[serde(tag = ..)]`, a field has the name.
        Err(Refusal::MissingField(tag)) => map(Some((tag, UNKNOWN))).err(),
        _ => C::deserialize(StrDeserializer::new(UNKNOWN)).err(),
    };
    match refusal {
        Some(Refusal::UnknownVariant { expected }) => expected,
        _ => &[],
    }
}

/// The kind of an encoded command, if it is among these.
pub(super) fn kind_of<'a>(command: &[u8], kinds: &'a [Kind]) -> Option<&'a Kind> {
    let command = parse(command);
    let outermost = first_variant(&command, kinds)?;
    kinds.iter().find(|kind| kind[0] == outermost && (kind.len() == 1 || is_of_kind(&command, kind)))
}

/// A variant is the value itself, the key of its content, or the value of a tag.
fn first_variant(value: &Value, kinds: &[Kind]) -> Option<&'static str> {
    match value.as_map() {
        Some(entries) => {
            entries.iter().find_map(|(key, value)| first_variant(key, kinds).or(first_variant(value, kinds)))
        }
        None => kinds.iter().find(|kind| value.as_str() == Some(kind[0])).map(|kind| kind[0]),
    }
}

fn is_of_kind(value: &Value, kind: &[&str]) -> bool {
    let [variant, inner @ ..] = kind else { return true };
    match value.as_map().map(Vec::as_slice) {
        Some([(name, content)]) => name.as_str() == Some(variant) && is_of_kind(content, inner),
        _ => value.as_str() == Some(variant),
    }
}

/// Whether `other` is an alias of this command's kind: the type reads the command in the same way under those names.
pub(super) fn is_alias(version: &Version, command: &[u8], kind: &Kind, other: &Kind) -> bool {
    if kind == other || kind.len() != other.len() {
        return false;
    }
    let mut renamed = Vec::new();
    let mut rest = command;
    for (name, alias) in kind.iter().zip(other) {
        let (Ok(name), Ok(alias)) = (encode(name), encode(alias)) else { return false };
        let Some(at) = rest.windows(name.len()).position(|bytes| bytes == name) else { return false };
        renamed.extend_from_slice(&rest[..at]);
        renamed.extend_from_slice(&alias);
        rest = &rest[at + name.len()..];
    }
    renamed.extend_from_slice(rest);
    version.read_command(&renamed).is_ok_and(|read| read == command)
}

#[cfg(test)]
mod tests {
    use serde::{Deserialize, Serialize};

    use super::*;

    #[derive(Serialize, Deserialize)]
    #[serde(rename_all = "snake_case")]
    enum Plain {
        Reset,
        Say(String),
    }

    #[derive(Serialize, Deserialize)]
    #[serde(tag = "op")]
    enum Tagged {
        Reset,
        Add { amount: u8 },
    }

    #[derive(Serialize, Deserialize)]
    enum Nested {
        Client(Plain),
        Twice(Box<Nested>),
    }

    fn kind<C: Serialize + DeserializeOwned>(command: &C) -> String {
        kind_of(&encode(command).unwrap(), &kinds::<C>()).map(|kind| kind.join(".")).unwrap_or_default()
    }

    #[test]
    fn finds_the_kinds_of_each_form_of_enum() {
        assert_eq!(kinds::<Plain>(), [["reset"], ["say"]]);
        assert_eq!(kinds::<Tagged>(), [["Reset"], ["Add"]]);
        assert_eq!([kind(&Plain::Reset), kind(&Plain::Say("reset".into()))], ["reset", "say"]);
        assert_eq!([kind(&Tagged::Reset), kind(&Tagged::Add { amount: 1 })], ["Reset", "Add"]);
        assert_eq!([kind(&7), kind(&"text".to_owned()), kind(&(1, 2))], [""; 3]);

        assert_eq!(kinds::<Nested>(), [vec!["Client", "reset"], vec!["Client", "say"], vec!["Twice"]]);
        assert_eq!(kind(&Nested::Client(Plain::Say("reset".into()))), "Client.say");
        assert_eq!(kind(&Nested::Twice(Box::new(Nested::Client(Plain::Reset)))), "Twice");
    }
}
