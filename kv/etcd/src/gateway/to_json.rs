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

/// Returns a message as JSON, between the two texts of `around`.
pub(crate) fn to_json(
    kind: &MessageDescriptor,
    message: &[u8],
    around: [&str; 2],
) -> Result<Vec<u8>, Status> {
    let failed = |error: io::Error| Status::internal(format!("cannot translate the response: {error}"));
    let mut measured = ByteCount(around[0].len() + around[1].len());
    if message.len() > MEASURED_BYTES {
        write_message(kind, message, &mut measured).map_err(failed)?;
    }
    let mut json = Vec::with_capacity(measured.0);
    json.extend_from_slice(around[0].as_bytes());
    write_message(kind, message, &mut json).map_err(failed)?;
    json.extend_from_slice(around[1].as_bytes());
    Ok(json)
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

fn write_message(kind: &MessageDescriptor, mut message: &[u8], out: &mut impl Write) -> io::Result<()> {
    out.write_all(b"{")?;
    let (mut separator, mut open_list) = ("", None);
    while !message.is_empty() {
        let (number, value) = next_field(&mut message)?;
        let field = kind.get_field(number).ok_or(io::ErrorKind::InvalidData)?;
        let is_default = matches!(value, WireValue::Varint(0) | WireValue::Delimited([]));
        if is_default && !field.is_list() && !field.supports_presence() {
            continue;
        }
        if open_list == Some(number) {
            out.write_all(b",")?;
        } else {
            let close = if open_list.is_some() { "]" } else { "" };
            open_list = field.is_list().then_some(number);
            let open = if open_list.is_some() { "[" } else { "" };
            for text in [close, separator, "\"", field.name(), "\":", open] {
                out.write_all(text.as_bytes())?;
            }
        }
        write_value(&field.kind(), value, out)?;
        separator = ",";
    }
    out.write_all(if open_list.is_some() { b"]}" } else { b"}" })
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
