//! Translates responses from protobuf to JSON, field by field and without a tree of values.
//!
//! The responses are encoded by this crate, so a field occurs once, and the elements of a list follow each other.

use std::io::{self, Write};

use base64::display::Base64Display;
use base64::engine::general_purpose::STANDARD;
use prost::encoding::{WireType, decode_key, decode_varint};
use prost_reflect::{Kind, MessageDescriptor};
use tonic::Status;

/// The JSON of larger messages is measured first. A buffer that grows would take twice the memory while it moves.
const MEASURED_BYTES: usize = 1 << 20;

/// Returns a message as JSON.
pub(crate) fn to_json(kind: &MessageDescriptor, message: &[u8]) -> Result<Vec<u8>, Status> {
    let mut measured = ByteCount(0);
    if message.len() > MEASURED_BYTES {
        write_message(kind, message, &mut measured).map_err(untranslatable)?;
    }
    let mut json = Vec::with_capacity(measured.0);
    write_message(kind, message, &mut json).map_err(untranslatable)?;
    Ok(json)
}

pub(super) fn untranslatable(error: io::Error) -> Status {
    Status::internal(format!("cannot translate the response: {error}"))
}

struct ByteCount(usize);

impl Write for ByteCount {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0 += bytes.len();
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A value on the wire. etcd's API has no numbers of fixed size.
#[derive(Clone, Copy, PartialEq, Eq)]
enum WireValue<'a> {
    Varint(u64),
    Delimited(&'a [u8]),
}

/// Takes the number and value of the next field from an encoded message.
fn next_field<'a>(message: &mut &'a [u8]) -> io::Result<(u32, WireValue<'a>)> {
    let (number, wire_type) = decode_key(message)?;
    let varint = decode_varint(message)?;
    let value = match wire_type {
        WireType::Varint => Some(WireValue::Varint(varint)),
        WireType::LengthDelimited => usize::try_from(varint)
            .ok()
            .and_then(|length| message.split_off(..length))
            .map(WireValue::Delimited),
        _ => None,
    };
    Ok((number, value.ok_or(io::ErrorKind::InvalidData)?))
}

/// The size of the fields at the beginning of a message that have arrived completely.
pub(super) fn whole_fields(message: &[u8]) -> usize {
    let mut rest = message;
    let mut bytes = 0;
    while next_field(&mut rest).is_ok() {
        bytes = message.len() - rest.len();
    }
    bytes
}

fn write_message(kind: &MessageDescriptor, message: &[u8], out: &mut impl Write) -> io::Result<()> {
    let mut object = Object::default();
    object.write_fields(kind, message, out)?;
    object.end(out)
}

/// A JSON object that is being written.
#[derive(Clone, Copy, Default)]
pub(super) struct Object {
    /// What comes before the next field. `None` before the opening brace.
    separator: Option<&'static str>,
    /// The number of the last field, if it is a list.
    open_list: Option<u32>,
}

impl Object {
    pub(super) const fn has_begun(&self) -> bool {
        self.separator.is_some()
    }

    /// Writes the next fields of its message.
    pub(super) fn write_fields(
        &mut self,
        kind: &MessageDescriptor,
        mut fields: &[u8],
        out: &mut impl Write,
    ) -> io::Result<()> {
        if !self.has_begun() {
            out.write_all(b"{")?;
        }
        let separator = self.separator.get_or_insert("");
        while !fields.is_empty() {
            let (number, value) = next_field(&mut fields)?;
            let field = kind.get_field(number).ok_or(io::ErrorKind::InvalidData)?;
            let is_default = matches!(value, WireValue::Varint(0) | WireValue::Delimited([]));
            if is_default && !field.is_list() && !field.supports_presence() {
                continue;
            }
            if self.open_list == Some(number) {
                out.write_all(b",")?;
            } else {
                let close = if self.open_list.is_some() { "]" } else { "" };
                self.open_list = field.is_list().then_some(number);
                let open = if self.open_list.is_some() { "[" } else { "" };
                for text in [close, *separator, "\"", field.name(), "\":", open] {
                    out.write_all(text.as_bytes())?;
                }
            }
            write_value(&field.kind(), value, out)?;
            *separator = ",";
        }
        Ok(())
    }

    pub(super) fn end(self, out: &mut impl Write) -> io::Result<()> {
        out.write_all(if self.open_list.is_some() { b"]}" } else { b"}" })
    }
}

fn write_value(kind: &Kind, value: WireValue<'_>, out: &mut impl Write) -> io::Result<()> {
    use WireValue::{Delimited, Varint};
    match (kind, value) {
        (Kind::Message(kind), Delimited(message)) => write_message(kind, message, out),
        (Kind::Bytes, Delimited(bytes)) => write!(out, "\"{}\"", Base64Display::new(bytes, &STANDARD)),
        (Kind::String, Delimited(text)) => Ok(serde_json::to_writer(out, &String::from_utf8_lossy(text))?),
        (Kind::Bool, Varint(value)) => write!(out, "{}", value != 0),
        (Kind::Int64, Varint(value)) => write!(out, "\"{}\"", value.cast_signed()),
        (Kind::Uint64, Varint(value)) => write!(out, "\"{value}\""),
        (Kind::Int32 | Kind::Uint32, Varint(value)) => write!(out, "{}", value.cast_signed()),
        (Kind::Enum(kind), Varint(value)) => {
            let number = value.cast_signed();
            match i32::try_from(number).ok().and_then(|number| kind.get_value(number)) {
                Some(value) => write!(out, "\"{}\"", value.name()),
                None => write!(out, "{number}"),
            }
        }
        _ => Err(io::ErrorKind::InvalidData.into()),
    }
}
