//! The single values in a state or a response: compares them, and follows them through a conversion, whose code is unknown.
//!
//! For that, it changes one value and converts again. Whatever then differs in the result is where that value has gone.

use std::collections::{BTreeMap, BTreeSet};

use rmpv::Value;

/// The numbers, strings and the like in a value, by their paths with dots. Also the length of each collection, as an array.
pub(super) type Leaves = BTreeMap<String, Value>;

const NESTED_OPTIONS: &[u8] = &[0xc1];

pub(super) fn parse(bytes: &[u8]) -> Value {
    // An encoding with nested options begins with a byte that MessagePack does not use.
    let mut bytes = bytes.strip_prefix(NESTED_OPTIONS).unwrap_or(bytes);
    rmpv::decode::read_value(&mut bytes).unwrap_or(Value::Nil)
}

pub(super) fn leaves(bytes: &[u8]) -> Leaves {
    let mut leaves = Leaves::new();
    visit(&mut parse(bytes), "", &mut |path, value| {
        let leaf = match value {
            Value::Array(items) => Value::Array(vec![items.len().into()]),
            Value::Map(entries) => Value::Array(vec![entries.len().into()]),
            leaf => leaf.clone(),
        };
        leaves.insert(path.to_owned(), leaf);
    });
    leaves
}

/// Names the first values that differ between two encodings of `whole`, each with its path.
pub(super) fn differences(whole: &str, one: &[u8], other: &[u8]) -> String {
    const SHOWN_MAX: usize = 3;
    let (one, other) = (leaves(one), leaves(other));
    let show = |leaves: &Leaves, path: &str| match leaves.get(path) {
        None => "missing".to_owned(),
        Some(Value::Array(length)) => format!("a collection of {}", length[0]),
        Some(value) => format!("{:.60}", value.to_string()),
    };
    let paths: BTreeSet<&String> = one.keys().chain(other.keys()).collect();
    // As texts, because a NaN is not equal to itself.
    let text = |leaves: &Leaves, path: &str| leaves.get(path).map(Value::to_string);
    let paths: Vec<&String> =
        paths.into_iter().filter(|path| text(&one, path) != text(&other, path)).collect();
    let describe = |path: &&String| {
        let name = if path.is_empty() { whole.to_owned() } else { format!("`{path}` of {whole}") };
        format!("{name} is {} vs. {}", show(&one, path), show(&other, path))
    };
    let mut parts: Vec<String> = paths.iter().take(SHOWN_MAX).map(describe).collect();
    match paths.len() {
        0 => parts.push(format!("the entries of a map in {whole} have another order")),
        count if count > SHOWN_MAX => parts.push(format!("and {} more", count - SHOWN_MAX)),
        _ => {}
    }
    parts.join("; ")
}

fn visit(value: &mut Value, path: &str, each: &mut dyn FnMut(&str, &mut Value)) {
    each(path, value);
    let below = |name: &dyn std::fmt::Display| {
        if path.is_empty() { name.to_string() } else { format!("{path}.{name}") }
    };
    match value {
        Value::Array(items) => {
            items.iter_mut().enumerate().for_each(|(at, item)| visit(item, &below(&at), each))
        }
        Value::Map(entries) => {
            for (key, item) in entries {
                visit(item, &key.as_str().map_or_else(|| below(key), |name| below(&name)), each);
            }
        }
        _ => {}
    }
}

/// Other values of the same type. Several, because a conversion may round or limit them.
fn variations(leaf: &Value) -> Vec<Value> {
    let mut others = match leaf {
        Value::Boolean(value) => vec![(!value).into()],
        Value::Integer(value) => {
            let value = value.as_i64().unwrap_or(0);
            vec![value.wrapping_add(1).into(), 0.into(), value.wrapping_add(1 << 30).into()]
        }
        Value::F32(value) => vec![(value + 1000.0).into()],
        Value::F64(value) => vec![(value + 1000.0).into()],
        Value::String(value) => vec![format!("{}x", value.as_str().unwrap_or_default()).into(), "".into()],
        Value::Binary(value) => vec![[value, &[1][..]].concat().into()],
        _ => Vec::new(),
    };
    others.retain(|other| other != leaf);
    others
}

/// An old value and its conversion.
pub(super) struct Converted<'a> {
    old: Value,
    /// What its encoding has before the value.
    prefix: &'static [u8],
    pub(super) old_leaves: Leaves,
    new_leaves: Leaves,
    /// `None` if the bytes are not valid.
    convert: &'a dyn Fn(&[u8]) -> Option<Vec<u8>>,
}

impl<'a> Converted<'a> {
    pub(super) fn new(old: &[u8], convert: &'a dyn Fn(&[u8]) -> Option<Vec<u8>>) -> Option<Self> {
        let prefix = if old.starts_with(NESTED_OPTIONS) { NESTED_OPTIONS } else { &[] };
        Some(Self {
            old: parse(old),
            prefix,
            old_leaves: leaves(old),
            new_leaves: leaves(&convert(old)?),
            convert,
        })
    }

    /// The paths in the result that depend on an old leaf; `None` if the leaf cannot be varied.
    pub(super) fn targets(&self, path: &str) -> Option<Vec<String>> {
        let mut targets = None;
        for variation in variations(self.old_leaves.get(path)?) {
            let (mut varied, mut bytes) = (self.old.clone(), self.prefix.to_vec());
            visit(&mut varied, "", &mut |at, value| {
                if at == path {
                    *value = variation.clone();
                }
            });
            rmpv::encode::write_value(&mut bytes, &varied).ok()?;
            let Some(other) = (self.convert)(&bytes).map(|new| leaves(&new)) else { continue };
            let differing = self
                .new_leaves
                .keys()
                .chain(other.keys())
                .filter(|at| self.new_leaves.get(*at) != other.get(*at));
            if !targets.insert(Vec::from_iter(differing.cloned())).is_empty() {
                break;
            }
        }
        targets
    }

    /// Whether `actual` contradicts an old leaf. One target that agrees is enough, because a new field may only begin with the
    /// value of an old one.
    pub(super) fn contradicts(&self, path: &str, targets: Option<&[String]>, actual: &Leaves) -> bool {
        let differs = |at: &str| self.new_leaves.get(at) != actual.get(at);
        match targets {
            Some(targets) => !targets.is_empty() && targets.iter().all(|at| differs(at)),
            None => self.old_leaves.get(path) == self.new_leaves.get(path) && differs(path),
        }
    }
}
