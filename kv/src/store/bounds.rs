//! One form for all kinds of key range.

use bytes::Bytes;

use crate::command::KeyRange;

/// An interval of keys, from `start` up to but not including `end`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Bounds {
    pub(crate) start: Bytes,
    pub(crate) end: Option<Bytes>,
}

impl Bounds {
    pub(super) fn contains(&self, key: &[u8]) -> bool {
        self.start <= key && self.end.as_ref().is_none_or(|end| key < end.as_ref())
    }
}

impl From<&KeyRange> for Bounds {
    fn from(range: &KeyRange) -> Self {
        match range {
            KeyRange::Key(key) => {
                let mut end = key.to_vec();
                end.push(0);
                Self { start: key.clone(), end: Some(end.into()) }
            }
            KeyRange::Prefix(prefix) => {
                // The end is the prefix with its last byte incremented. Trailing FF bytes cannot be incremented and are
                // dropped.
                let mut end = prefix.to_vec();
                while end.pop_if(|byte| *byte == 0xFF).is_some() {}
                let end = end.pop().map(|byte| {
                    end.push(byte + 1);
                    Bytes::from(end)
                });
                Self { start: prefix.clone(), end }
            }
            KeyRange::HalfOpen { start, end } => Self { start: start.clone(), end: Some(end.clone()) },
            KeyRange::From(start) => Self { start: start.clone(), end: None },
        }
    }
}
