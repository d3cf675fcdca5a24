//! Errors that say where in a value they have occurred.

use std::fmt;

use rmpv::Value;

/// How many steps of a path a message shows.
const STEPS_SHOWN_MAX: usize = 24;

/// An error of serde, with the path of the part that has caused it.
#[derive(Debug, thiserror::Error)]
#[error("{message}{}", self.place())]
pub(super) struct PathError {
    message: String,
    /// Fields, variants, keys and positions, the innermost first.
    steps: Vec<String>,
    is_too_deep: bool,
}

impl PathError {
    pub(super) fn new(message: impl fmt::Display) -> Self {
        Self { message: message.to_string(), steps: Vec::new(), is_too_deep: false }
    }

    pub(super) fn too_deep(depth_max: u16) -> Self {
        let message = format!("it is nested more than {depth_max} levels deep");
        Self { message, steps: Vec::new(), is_too_deep: true }
    }

    pub(super) const fn is_too_deep(&self) -> bool {
        self.is_too_deep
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
        let mut steps: Vec<&str> = self.steps.iter().rev().map(String::as_str).collect();
        if steps.len() > STEPS_SHOWN_MAX {
            steps.drain(STEPS_SHOWN_MAX / 2..steps.len() - STEPS_SHOWN_MAX / 2);
            steps.insert(STEPS_SHOWN_MAX / 2, "(more)");
        }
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
