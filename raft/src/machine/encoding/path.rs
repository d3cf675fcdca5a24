//! Errors that say where in a value they have occurred.

use std::fmt;

use rmpv::Value;

/// An error of serde, with the path of the part that has caused it.
#[derive(Debug, thiserror::Error)]
#[error("{message}{}", self.place())]
pub(super) struct PathError {
    message: String,
    /// Fields, variants, keys and positions, the innermost first.
    steps: Vec<String>,
}

impl PathError {
    pub(super) fn new(message: impl fmt::Display) -> Self {
        Self { message: message.to_string(), steps: Vec::new() }
    }

    /// The same error, seen from the value that has this part.
    pub(super) fn inside(mut self, step: impl fmt::Display) -> Self {
        self.steps.push(step.to_string());
        self
    }

    /// The end of a message, such as " at `notes.0.tags`". Empty for the whole value.
    pub(super) fn place(&self) -> String {
        if self.steps.is_empty() {
            return String::new();
        }
        let steps: Vec<&str> = self.steps.iter().rev().map(String::as_str).collect();
        format!(" at `{}`", steps.join("."))
    }
}

impl serde::ser::Error for PathError {
    fn custom<T: fmt::Display>(message: T) -> Self {
        Self::new(message)
    }
}

impl serde::de::Error for PathError {
    fn custom<T: fmt::Display>(message: T) -> Self {
        Self::new(message)
    }
}

/// A field, variant or key as a step of a path.
pub(super) fn key_name(key: &Value) -> String {
    key.as_str().map_or_else(|| key.to_string(), str::to_owned)
}
