//! What commands print: lines, tables and JSON.

pub(crate) mod json;
pub(crate) mod table;
pub(crate) mod terminal;

use std::io::Write;

use serde_json::Value;

use crate::failure::Failure;

pub(crate) fn write(parts: &[&[u8]]) -> Result<(), Failure> {
    let mut out = std::io::stdout().lock();
    let written = parts.iter().try_for_each(|part| out.write_all(part));
    written.and_then(|()| out.flush()).map_err(Failure::Output)
}

/// Prints a line of bytes. On a terminal, control characters are escaped.
pub(crate) fn print(line: &[u8]) -> Result<(), Failure> {
    write(&[&terminal::lines(line), b"\n"])
}

pub(crate) fn print_json(value: &Value) -> Result<(), Failure> {
    print(value.to_string().as_bytes())
}

/// A time in the local zone, with its offset.
pub(crate) fn time(unix_ms: u64) -> String {
    let time = i64::try_from(unix_ms).ok().and_then(|ms| jiff::Timestamp::from_millisecond(ms).ok());
    let local = time.unwrap_or(jiff::Timestamp::MAX).to_zoned_datetime(jiff::tz::TimeZone::system());
    local.strftime("%F %T%.3f%:z").to_string()
}
