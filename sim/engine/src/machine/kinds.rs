//! The kinds of a type's commands, which are the variants of its enum.

use std::fmt;

use raft::machine::encode;
use raft::machine::raw::Version;
use rmpv::Value;
use serde::de::value::{MapDeserializer, StrDeserializer};
use serde::de::{self, DeserializeOwned};

use super::leaves::parse;
use crate::check::reach;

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

/// The names of the variants of `C`, with their aliases. Empty if it is no enum, or its values do not name their variant.
pub(super) fn variants<C: DeserializeOwned>() -> &'static [&'static str] {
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

/// The kind of an encoded command, among these variants.
pub(super) fn kind_of(command: &[u8], variants: &'static [&'static str]) -> &'static str {
    first_variant(&parse(command), variants).unwrap_or(reach::ANY_COMMAND)
}

/// A variant is the value itself, the key of its content, or the value of a tag.
fn first_variant(value: &Value, variants: &'static [&'static str]) -> Option<&'static str> {
    match value.as_map() {
        Some(entries) => entries
            .iter()
            .flat_map(|(key, value)| [key, value])
            .find_map(|part| first_variant(part, variants)),
        None => variants.iter().copied().find(|variant| value.as_str() == Some(variant)),
    }
}

/// Whether `name` is an alias of this command's kind: the type reads the command in the same way under that name.
pub(super) fn is_alias(version: &Version, command: &[u8], kind: &str, name: &str) -> bool {
    let (Ok(kind), Ok(name)) = (encode(&kind), encode(&name)) else { return false };
    let Some(at) = command.windows(kind.len()).position(|bytes| bytes == kind) else { return false };
    let renamed = [&command[..at], &name, &command[at + kind.len()..]].concat();
    name != kind && version.read_command(&renamed).is_ok_and(|read| read == command)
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

    fn kind<C: Serialize + DeserializeOwned>(command: &C) -> &'static str {
        kind_of(&encode(command).unwrap(), variants::<C>())
    }

    #[test]
    fn finds_the_kinds_of_each_form_of_enum() {
        assert_eq!(
            (variants::<Plain>(), variants::<Tagged>()),
            (&["reset", "say"][..], &["Reset", "Add"][..])
        );
        assert_eq!([kind(&Plain::Reset), kind(&Plain::Say("reset".into()))], ["reset", "say"]);
        assert_eq!([kind(&Tagged::Reset), kind(&Tagged::Add { amount: 1 })], ["Reset", "Add"]);
        assert_eq!([kind(&7), kind(&"text".to_owned()), kind(&(1, 2))], [reach::ANY_COMMAND; 3]);
    }
}
