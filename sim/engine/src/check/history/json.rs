//! Reads and writes histories as JSON lines: one event per line, in the order in which they happened.

use std::io::{self, BufRead, Write};

use serde_json::{Map, Value, json};

use super::{Answer, End, History, Misuse, Request};

/// A history that could not be read.
#[derive(Debug, thiserror::Error)]
#[error("line {line}: {fault}")]
pub struct ReadError {
    /// The number of the faulty line, from 1.
    pub line: u64,
    pub fault: Fault,
}

/// The fault in a line.
#[derive(Debug, thiserror::Error)]
pub enum Fault {
    /// The line cannot be read.
    #[error("cannot be read: {0}")]
    Io(#[from] io::Error),
    /// The line is not a JSON object.
    #[error("not a JSON object: {0}")]
    NotJson(#[from] serde_json::Error),
    /// A field is missing or has an invalid value.
    #[error("{field:?} must be {expected}, but is {found}")]
    Field {
        /// The name of the field.
        field: &'static str,
        /// The valid values.
        expected: &'static str,
        /// The actual value.
        found: String,
    },
    /// The event is not allowed after the previous ones.
    #[error(transparent)]
    Misuse(#[from] Misuse),
}

impl History {
    /// Reads a history. Blank lines are skipped.
    pub fn read(mut input: impl BufRead) -> Result<Self, ReadError> {
        let mut history = Self::default();
        let mut bytes = Vec::new();
        let text = input.read_to_end(&mut bytes).and_then(|_| raft::text::decode(&bytes));
        let text = text.map_err(|error| {
            let valid = bytes.utf8_chunks().next().map_or("", |chunk| chunk.valid());
            ReadError { line: valid.matches('\n').count() as u64 + 1, fault: error.into() }
        })?;
        for (line, text) in (1..).zip(text.lines().flat_map(|line| line.split('\r'))) {
            let read = history.read_line(text.trim_start_matches(raft::text::BYTE_ORDER_MARK));
            read.map_err(|fault| ReadError { line, fault })?;
        }
        Ok(history)
    }

    fn read_line(&mut self, text: &str) -> Result<(), Fault> {
        if text.trim().is_empty() {
            return Ok(());
        }
        let line = Line(serde_json::from_str(text)?);
        let process = line.field("process", "a whole number, 0 or greater", Value::as_u64)?;
        let kind = line.text("type", "invoke, ok, fail or info")?.to_ascii_lowercase();
        if ["ok", "fail", "info"].contains(&kind.as_str()) {
            let request = &self.operation(self.open(process)?).request;
            line.expect_repeated("f", request.name())?;
            line.expect_repeated("key", request.key())?;
        }
        match kind.as_str() {
            "invoke" => self.invoke(process, line.request()?),
            "fail" => self.fail(process),
            "info" => self.info(process),
            "ok" => {
                let open = self.open(process)?;
                let answer = match self.operation(open).request {
                    Request::Get { .. } => Answer::Value(line.value("value")?),
                    Request::Cas { .. } => {
                        Answer::Succeeded(line.field("succeeded", "true or false", Value::as_bool)?)
                    }
                    Request::Put { .. } | Request::Append { .. } | Request::Delete { .. } => Answer::Done,
                };
                self.ok(process, answer)
            }
            _ => return Err(line.wrong("type", "invoke, ok, fail or info")),
        }?;
        Ok(())
    }

    /// Writes the history in the format that [`History::read`] reads.
    pub fn write(&self, out: &mut impl Write) -> io::Result<()> {
        // Each event number belongs to the call or the end of exactly one operation.
        let mut events = vec![Value::Null; self.now as usize];
        for operation in &self.operations {
            let process = operation.process;
            let mut call = json!({"process": process, "type": "invoke", "f": operation.request.name(), "key": &**operation.request.key()});
            match &operation.request {
                Request::Get { .. } | Request::Delete { .. } => {}
                Request::Put { value, .. } => call["value"] = json!(value.as_deref()),
                Request::Append { value, .. } => call["value"] = json!(&**value),
                Request::Cas { expect, value, .. } => {
                    call["expect"] = json!(expect.as_deref());
                    call["value"] = json!(value.as_deref());
                }
            }
            events[operation.call as usize] = call;
            let (at, end) = match &operation.end {
                End::Ok { at, answer: Answer::Done } => (*at, json!({"process": process, "type": "ok"})),
                End::Ok { at, answer: Answer::Value(value) } => {
                    (*at, json!({"process": process, "type": "ok", "value": value.as_deref()}))
                }
                End::Ok { at, answer: Answer::Succeeded(succeeded) } => {
                    (*at, json!({"process": process, "type": "ok", "succeeded": succeeded}))
                }
                End::Fail { at } => (*at, json!({"process": process, "type": "fail"})),
                End::Info { at: Some(at) } => (*at, json!({"process": process, "type": "info"})),
                End::Info { at: None } => continue,
            };
            events[at as usize] = end;
        }
        events.iter().try_for_each(|event| writeln!(out, "{event}"))
    }
}

/// The fields of a line.
struct Line(Map<String, Value>);

impl Line {
    fn request(&self) -> Result<Request<&str>, Fault> {
        let key = self.text("key", "a string")?;
        Ok(match self.text("f", "get, put, append, delete or cas")? {
            "get" => Request::Get { key },
            "put" => Request::Put { key, value: self.value("value")? },
            "append" => Request::Append { key, value: self.text("value", "a string")? },
            "delete" => Request::Delete { key },
            "cas" => Request::Cas { key, expect: self.value("expect")?, value: self.value("value")? },
            _ => return Err(self.wrong("f", "get, put, append, delete or cas")),
        })
    }

    /// The end of an operation may repeat a field of its `invoke`. If that differs, the events were paired wrongly.
    fn expect_repeated(&self, field: &'static str, invoked: &str) -> Result<(), Fault> {
        match self.0.get(field) {
            Some(value) if !value.is_null() && value != invoked => {
                Err(self.wrong(field, "that of the invoke"))
            }
            _ => Ok(()),
        }
    }

    fn text(&self, field: &'static str, expected: &'static str) -> Result<&str, Fault> {
        self.field(field, expected, Value::as_str)
    }

    /// A string, or `None` for null.
    fn value(&self, field: &'static str) -> Result<Option<&str>, Fault> {
        self.field(field, "a string or null", |value| {
            value.as_str().map(Some).or(value.as_null().map(|()| None))
        })
    }

    fn field<'a, T>(
        &'a self,
        field: &'static str,
        expected: &'static str,
        read: impl FnOnce(&'a Value) -> Option<T>,
    ) -> Result<T, Fault> {
        self.0.get(field).and_then(read).ok_or_else(|| self.wrong(field, expected))
    }

    fn wrong(&self, field: &'static str, expected: &'static str) -> Fault {
        let found = self.0.get(field).map_or_else(|| "missing".to_owned(), Value::to_string);
        Fault::Field { field, expected, found }
    }
}
