//! Translates requests from JSON to protobuf, by the rules of proto3's JSON mapping.
//!
//! Each value is encoded as soon as it is parsed, and unknown fields are skipped. A tree of values, as libraries for
//! reflection build it, takes up to 160 times the size of the JSON.

use std::borrow::Cow;
use std::fmt;
use std::ops::Range;

use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use base64::{Engine, alphabet};
use bytes::Bytes;
use prost::encoding::{WireType, encode_key, encode_varint};
use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor};
use serde::Deserialize;
use serde::de::{DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Visitor};
use tonic::Status;

use crate::services::grpc::unary::{PREFIX_BYTES, prefix};

/// How much of a wrong value an error repeats.
const QUOTED_CHARS_MAX: usize = 64;

const LENIENT: GeneralPurposeConfig = GeneralPurposeConfig::new()
    .with_decode_allow_trailing_bits(true)
    .with_decode_padding_mode(DecodePaddingMode::Indifferent);

/// How many messages of a request are read.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Messages {
    /// As in etcd, a method that takes one message ignores any text after it.
    First,
    All,
}

/// Translates the messages of a request, which follow each other without separators, and frames them for gRPC. An empty
/// request stands for one message with default values.
pub(crate) fn from_json(kind: &MessageDescriptor, json: &[u8], wanted: Messages) -> Result<Bytes, Status> {
    let json = kv::text::decode(json).map_err(|error| Status::invalid_argument(error.to_string()))?;
    let mut parser = serde_json::Deserializer::from_str(if json.trim().is_empty() { "{}" } else { &json });
    let (kind, mut out) = (Kind::Message(kind.clone()), Vec::new());
    // `end` only skips white space, and fails if more follows.
    while parser.end().is_err() {
        let start = out.len();
        out.extend_from_slice(&[0; PREFIX_BYTES]);
        let message = Value { field: None, kind: &kind, is_list: false, out: &mut out };
        message.deserialize(&mut parser).map_err(|error| Status::invalid_argument(error.to_string()))?;
        let prefix = prefix(out.len() - start - PREFIX_BYTES)?;
        out[start..start + PREFIX_BYTES].copy_from_slice(&prefix);
        if wanted == Messages::First {
            break;
        }
    }
    Ok(out.into())
}

/// The next JSON value, which is appended to `out`.
struct Value<'a> {
    /// `None` for a whole request.
    field: Option<&'a FieldDescriptor>,
    kind: &'a Kind,
    is_list: bool,
    out: &'a mut Vec<u8>,
}

/// The name of a field.
#[derive(Deserialize)]
struct Name<'a>(#[serde(borrow)] Cow<'a, str>);

impl Value<'_> {
    fn mismatch<E: Error>(&self, found: impl fmt::Display) -> E {
        let expected = match self.kind {
            _ if self.is_list => "a list".to_owned(),
            Kind::Message(_) => "an object".to_owned(),
            Kind::Enum(kind) => {
                let names: Vec<_> = kind.values().map(|value| value.name().to_owned()).collect();
                format!("one of {}", names.join(", "))
            }
            Kind::Bytes => "a string in base64".to_owned(),
            Kind::String => "a string".to_owned(),
            Kind::Bool => "true or false".to_owned(),
            kind => format!("a whole number ({kind:?})"),
        };
        let name = self.field.map_or("a request", FieldDescriptor::name);
        E::custom(format_args!("{name} must be {expected}, but is {found}"))
    }

    fn varint(self, value: u64) {
        if let Some(field) = self.field {
            encode_key(field.number(), WireType::Varint, self.out);
            encode_varint(value, self.out);
        }
    }

    /// Puts the field's number and the length before the content, which begins at `start`.
    fn delimit(self, start: usize) {
        let Some(field) = self.field else { return };
        let content_end = self.out.len();
        encode_key(field.number(), WireType::LengthDelimited, self.out);
        encode_varint((content_end - start) as u64, self.out);
        let head_bytes = self.out.len() - content_end;
        self.out[start..].rotate_right(head_bytes);
    }

    fn integer<E: Error>(self, value: i128) -> Result<(), E> {
        let encoded = match self.kind {
            Kind::Int64 => i64::try_from(value).map(i64::cast_unsigned).ok(),
            Kind::Int32 | Kind::Enum(_) => i32::try_from(value).map(|v| i64::from(v).cast_unsigned()).ok(),
            Kind::Uint64 => u64::try_from(value).ok(),
            Kind::Uint32 => u32::try_from(value).map(u64::from).ok(),
            _ => None,
        };
        let encoded = encoded.filter(|_| !self.is_list).ok_or_else(|| self.mismatch(value))?;
        self.varint(encoded);
        Ok(())
    }
}

/// Appends the bytes of a text in either alphabet of base64. Some programs divide it into lines.
fn decode_base64(text: &str, out: &mut Vec<u8>) -> bool {
    const STANDARD: GeneralPurpose = GeneralPurpose::new(&alphabet::STANDARD, LENIENT);
    const URL_SAFE: GeneralPurpose = GeneralPurpose::new(&alphabet::URL_SAFE, LENIENT);
    let start = out.len();
    STANDARD.decode_vec(text, out).is_ok() || {
        out.truncate(start);
        let engine = if text.contains(['-', '_']) { &URL_SAFE } else { &STANDARD };
        engine.decode_vec(text.replace(['\r', '\n'], ""), out).is_ok()
    }
}

impl<'de> DeserializeSeed<'de> for Value<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Value<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON value")
    }

    /// `null` stands for the default of a field, but not for a request or an element of a list.
    fn visit_unit<E: Error>(self) -> Result<(), E> {
        let is_field = self.field.is_some_and(|field| field.is_list() == self.is_list);
        if is_field { Ok(()) } else { Err(self.mismatch("null")) }
    }

    fn visit_bool<E: Error>(self, value: bool) -> Result<(), E> {
        if *self.kind != Kind::Bool || self.is_list {
            return Err(self.mismatch(value));
        }
        self.varint(value.into());
        Ok(())
    }

    fn visit_i64<E: Error>(self, value: i64) -> Result<(), E> {
        self.integer(value.into())
    }

    fn visit_u64<E: Error>(self, value: u64) -> Result<(), E> {
        self.integer(value.into())
    }

    fn visit_f64<E: Error>(self, value: f64) -> Result<(), E> {
        if value.fract() != 0.0 {
            return Err(self.mismatch(value));
        }
        // Languages that have only floating-point numbers round the largest integer up to 2^63.
        let is_largest = *self.kind == Kind::Int64 && value == i64::MAX as f64;
        self.integer(if is_largest { i64::MAX.into() } else { value as i128 })
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<(), E> {
        let start = self.out.len();
        match self.kind {
            _ if self.is_list => {}
            Kind::String => {
                self.out.extend_from_slice(text.as_bytes());
                self.delimit(start);
                return Ok(());
            }
            Kind::Bytes => {
                if decode_base64(text, self.out) {
                    self.delimit(start);
                    return Ok(());
                }
            }
            // etcd reads every string that is no name as 0. Only for this one is that what the client means.
            Kind::Enum(_) if text == "0" => return self.integer(0),
            Kind::Enum(kind) => {
                if let Some(value) = kind.get_value_by_name(text) {
                    return self.integer(value.number().into());
                }
            }
            _ => {
                if let Ok(value) = text.parse() {
                    return self.integer(value);
                }
            }
        }
        let quoted: String = text.chars().take(QUOTED_CHARS_MAX).collect();
        Err(self.mismatch(format_args!("{quoted:?}")))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<(), A::Error> {
        if !self.is_list {
            return Err(self.mismatch("a list"));
        }
        while list.next_element_seed(Value { is_list: false, out: self.out, ..self })?.is_some() {}
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut object: A) -> Result<(), A::Error> {
        let (Kind::Message(message), false) = (self.kind, self.is_list) else {
            return Err(self.mismatch("an object"));
        };
        let start = self.out.len();
        let mut written = Written::default();
        while let Some(Name(name)) = object.next_key()? {
            let field = message.get_field_by_name(&name).or_else(|| message.get_field_by_json_name(&name));
            let Some(field) = field else {
                // etcd ignores fields that it does not know.
                object.next_value::<IgnoredAny>()?;
                continue;
            };
            written.remove(&field, self.out);
            let (kind, is_list, field_start) = (field.kind(), field.is_list(), self.out.len());
            object.next_value_seed(Value { field: Some(&field), kind: &kind, is_list, out: self.out })?;
            written.add(field, field_start..self.out.len()).map_err(A::Error::custom)?;
        }
        self.delimit(start);
        Ok(())
    }
}

/// The fields of a message so far, and where they are in the output.
#[derive(Default)]
struct Written(Vec<(FieldDescriptor, Range<usize>)>);

impl Written {
    /// Removes an earlier value of a field. In JSON the last one counts, but protobuf would merge them.
    fn remove(&mut self, field: &FieldDescriptor, out: &mut Vec<u8>) {
        let Some(at) = self.0.iter().position(|(earlier, _)| earlier == field) else { return };
        let (_, removed) = self.0.remove(at);
        for (_, later) in &mut self.0[at..] {
            *later = later.start - removed.len()..later.end - removed.len();
        }
        out.drain(removed);
    }

    fn add(&mut self, field: FieldDescriptor, bytes: Range<usize>) -> Result<(), String> {
        if bytes.is_empty() {
            return Ok(());
        }
        if let Some(oneof) = field.containing_oneof()
            && let Some((other, _)) =
                self.0.iter().find(|(other, _)| other.containing_oneof().as_ref() == Some(&oneof))
        {
            return Err(format!("only one of {} and {} may be given", other.name(), field.name()));
        }
        self.0.push((field, bytes));
        Ok(())
    }
}
