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
