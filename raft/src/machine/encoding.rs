//! Encodes the user's states, commands and responses as MessagePack with the names of their fields.
//!
//! serde skips a field that a type does not know. A member that did so would silently differ from the others, so
//! [`decode_whole`] finds such fields.
//!
//! serde also does not promise that a value comes back as it was: a type can leave out a field that it then requires, or read one
//! variant of an untagged enum as another. [`encode_intact`] finds that out by trying.

mod digest;
mod nested_options;
mod path;

use std::any::type_name;
use std::collections::BTreeSet;
use std::fmt::Display;

use rmpv::Value;
use serde::Serialize;
use serde::de::DeserializeOwned;

pub(super) use digest::Purpose;
use digest::{place_of_change, summarize};
use nested_options::PREFIX;
use path::key_name;

/// How many names are tested for one value. Each test decodes all of it.
const PROBES_MAX: usize = 64;

/// Encodes a state, command or response, as it is stored and sent.
///
/// # Errors
/// The type refuses to be encoded.
pub fn encode<T: Serialize>(value: &T) -> Result<Vec<u8>, String> {
    encode_with_digest(value).map(|(bytes, _)| bytes)
}

/// Also returns the digest for a round trip.
fn encode_with_digest<T: Serialize>(value: &T) -> Result<(Vec<u8>, u64), String> {
    let summary =
        summarize(value, Purpose::RoundTrip).map_err(|error| cannot("encode", type_name::<T>(), &error))?;
    let mut bytes = encode_plain(value)?;
    if !summary.nils_in_some.is_empty() && !crate::mutant!("machine-nested-option-lost") {
        bytes = nested_options::extend(&bytes, &summary.nils_in_some)
            .map_err(|error| cannot("encode", type_name::<T>(), &error))?;
    }
    Ok((bytes, summary.digest))
}

/// Encodes a value as release 0.3.0 does, which loses nested options.
pub(super) fn encode_plain<T: Serialize>(value: &T) -> Result<Vec<u8>, String> {
    rmp_serde::to_vec_named(value).map_err(|error| cannot("encode", type_name::<T>(), &error))
}

/// Encodes a value plainly if its type reads that as the same one. Many types keep `Some(None)` by a function of their own, which
/// worked in 0.3.0 and so must not wait for format 4. Also returns the digest for a round trip.
pub(super) fn encode_compatibly<T: Serialize + DeserializeOwned>(
    value: &T,
) -> Result<(Vec<u8>, u64), String> {
    let (bytes, original) = encode_with_digest(value)?;
    if has_nested_options(&bytes) {
        let plain = encode_plain(value)?;
        if decode::<T>(&plain).and_then(|decoded| digest(&decoded, Purpose::RoundTrip)) == Ok(original) {
            return Ok((plain, original));
        }
    }
    Ok((bytes, original))
}

/// Encodes a value, and makes sure that decoding gives the same one.
///
/// # Errors
/// It would not. The message says where.
pub fn encode_intact<T: Serialize + DeserializeOwned>(value: &T) -> Result<Vec<u8>, String> {
    let (bytes, original) = encode_compatibly(value)?;
    let decoded: T = decode(&bytes)?;
    if digest(&decoded, Purpose::RoundTrip)? != original {
        let place = place_of_change(value, &decoded);
        return Err(format!("a {} is another value after decoding{place}", type_name::<T>()));
    }
    Ok(bytes)
}

/// A number that is the same for equal values, whatever the order in their maps and sets.
pub(super) fn digest<T: Serialize>(value: &T, purpose: Purpose) -> Result<u64, String> {
    let summary = summarize(value, purpose).map_err(|error| cannot("encode", type_name::<T>(), &error))?;
    Ok(summary.digest)
}

/// Whether members count two encodings of a `T` as the same value.
#[must_use]
pub fn is_same_value<T: Serialize + DeserializeOwned>(one: &[u8], other: &[u8]) -> bool {
    let digest_of = |bytes| digest(&decode::<T>(bytes).ok()?, Purpose::Comparison).ok();
    one == other || digest_of(one).is_some_and(|digest| Some(digest) == digest_of(other))
}

/// Decodes a state, command or response, for example for an [`Observer`](super::Observer).
///
/// # Errors
/// The bytes are of another type. The message says how to fix it.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, String> {
    let failed = |why: &dyn Display| cannot("read", type_name::<T>(), why);
    let from_tree = || parse(bytes).map(|(tree, _)| nested_options::read(tree));
    if has_nested_options(bytes) {
        return from_tree().ok_or_else(|| failed(&"it is damaged"))?.map_err(|error| failed(&error));
    }
    rmp_serde::from_slice(bytes).map_err(|error| match from_tree() {
        // This one has the path.
        Some(Err(located)) => failed(&located),
        _ => failed(&error),
    })
}

fn cannot(verb: &str, type_name: &str, why: &dyn Display) -> String {
    format!("cannot {verb} a {type_name}: {why}")
}

fn has_nested_options(bytes: &[u8]) -> bool {
    bytes.first() == Some(&PREFIX)
}

/// Names the part of an encoded value that release 0.3.0 cannot read, if there is one.
pub(super) fn needs_format_4(bytes: &[u8]) -> Option<String> {
    if !has_nested_options(bytes) {
        return None;
    }
    let (tree, _) = parse(bytes)?;
    nested_options::refuse(&tree).err().map(|error| error.to_string())
}

/// Why bytes are not completely a value of some type.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Misfit {
    /// They cannot be decoded.
    #[error("{0}")]
    Unreadable(String),
    /// They can, but a field would be lost.
    #[error("a {type_name} has no field `{field}`")]
    UnknownField {
        /// The type.
        type_name: &'static str,
        /// The path of the field, with dots.
        field: String,
    },
}

/// What to do with a field that a type does not know.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum UnknownFields {
    /// Fail.
    Refuse,
    /// Log a warning. For the data of 0.1.0, which let a type drop fields.
    Warn,
}

/// Decodes a value, and makes sure that none of its fields is skipped.
pub(super) fn decode_whole<T: Serialize + DeserializeOwned>(
    bytes: &[u8],
    unknown: UnknownFields,
) -> Result<T, Misfit> {
    let value = decode(bytes).map_err(Misfit::Unreadable)?;
    let Some(field) = ignored_field(bytes, &value) else { return Ok(value) };
    let misfit = Misfit::UnknownField { type_name: type_name::<T>(), field };
    if unknown == UnknownFields::Refuse {
        return Err(misfit);
    }
    tracing::warn!("{misfit}, but raftkv 0.1.0 has stored one; it is dropped, as that release does");
    Ok(value)
}

/// A field in `bytes` that has no influence on `value`, which was decoded from them.
///
/// This encodes the value again, because a hook in the decoder would miss what serde buffers: flattened structs, and tagged or
/// untagged enums. A field that is missing then may only have another name, or be left out when empty. But such a field does not
/// accept values of two different types without any effect.
fn ignored_field<T: Serialize + DeserializeOwned>(bytes: &[u8], value: &T) -> Option<String> {
    if has_nested_options(bytes) && encode(value).is_ok_and(|again| bytes.starts_with(&again)) {
        return None;
    }
    let again = encode_plain(value).ok().filter(|again| !bytes.starts_with(again))?;
    let ((stored, _), (known, _)) = (parse(bytes)?, parse(&again)?);
    let mut missing = Vec::new();
    compare(&stored, &known, &mut Vec::new(), &mut |path, other| {
        if other.is_none() {
            missing.push(path.to_vec());
        }
    });
    let mut names = BTreeSet::new();
    missing.retain(|path| names.insert((path.len(), path.last().map(|step| step.name.clone()))));
    let has_no_effect = |path: &[Step], probe: Value| {
        let mut changed = stored.clone();
        *path.iter().try_fold(&mut changed, |value, step| child(value, step.position))? = probe;
        let mut probed = Vec::from(if has_nested_options(bytes) { &[PREFIX][..] } else { &[] });
        rmpv::encode::write_value(&mut probed, &changed).ok()?;
        // Only the length, because the order of a hash map differs each time.
        (encode_plain(&decode::<T>(&probed).ok()?).ok()?.len() == again.len()).then_some(())
    };
    let probes = || [Value::from(true), Value::from("a value that no field has")];
    let mut suspects = missing.iter().take(PROBES_MAX);
    let ignored = suspects.find(|path| probes().into_iter().all(|it| has_no_effect(path, it).is_some()))?;
    Some(dotted(ignored))
}

/// The path of a part of `one` that `other` lacks or has with another value. Empty if they differ as a whole.
pub(super) fn difference(one: &[u8], other: &[u8]) -> Option<String> {
    if one.starts_with(other) {
        return None;
    }
    let (Some((one, _)), Some((other, _))) = (parse(one), parse(other)) else { return Some(String::new()) };
    let mut first = None;
    for (one, other) in [(&one, &other), (&other, &one)] {
        compare(one, other, &mut Vec::new(), &mut |path, _| _ = first.get_or_insert_with(|| dotted(path)));
    }
    first
}

/// The first value in `bytes`, and the bytes after it.
pub(super) fn parse(bytes: &[u8]) -> Option<(Value, &[u8])> {
    let mut bytes = bytes.strip_prefix(&[PREFIX]).unwrap_or(bytes);
    let value = rmpv::decode::read_value(&mut bytes).ok()?;
    Some((value, bytes))
}

/// One level of a path into a value.
#[derive(Clone)]
struct Step {
    position: usize,
    name: String,
}

fn dotted(path: &[Step]) -> String {
    path.iter().map(|step| step.name.as_str()).collect::<Vec<_>>().join(".")
}

fn child(value: &mut Value, position: usize) -> Option<&mut Value> {
    match value {
        Value::Array(items) => items.get_mut(position),
        Value::Map(entries) => entries.get_mut(position).map(|(_, value)| value),
        _ => None,
    }
}

/// Reports each part of `one` that differs from `other`, with what `other` has there. Ignores the order in maps.
fn compare(
    one: &Value,
    other: &Value,
    path: &mut Vec<Step>,
    report: &mut dyn FnMut(&[Step], Option<&Value>),
) {
    let parts: Vec<(String, &Value, Option<&Value>)> = match (one, other) {
        (Value::Map(one), Value::Map(other)) => {
            let other: std::collections::BTreeMap<_, _> =
                other.iter().map(|(key, value)| (key.to_string(), value)).collect();
            one.iter()
                .map(|(key, value)| (key_name(key), value, other.get(&key.to_string()).copied()))
                .collect()
        }
        (Value::Array(one), Value::Array(other)) => {
            one.iter().enumerate().map(|(at, value)| (at.to_string(), value, other.get(at))).collect()
        }
        _ if one == other => return,
        _ => return report(path, Some(other)),
    };
    for (position, (name, one, other)) in parts.into_iter().enumerate() {
        path.push(Step { position, name });
        match other {
            Some(other) => compare(one, other, path, report),
            None => report(path, None),
        }
        path.pop();
    }
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;
    use testkit::golden_bytes::{check_text, hex};

    use super::*;

    fn unknown<T: Serialize + DeserializeOwned>(stored: &impl Serialize) -> Option<String> {
        let bytes = encode(stored).unwrap();
        assert!(decode_whole::<T>(&bytes, UnknownFields::Warn).is_ok());
        match decode_whole::<T>(&bytes, UnknownFields::Refuse) {
            Ok(_) => None,
            Err(Misfit::UnknownField { field, .. }) => Some(field),
            Err(error) => panic!("{error}"),
        }
    }

    #[derive(Serialize, Deserialize)]
    struct Job {
        name: String,
        priority: Option<u8>,
    }

    #[derive(Serialize, Deserialize)]
    struct Named {
        name: String,
    }

    fn job(priority: Option<u8>) -> Job {
        Job { name: "a".to_owned(), priority }
    }

    #[test]
    fn an_unknown_field_is_found_wherever_it_is() {
        #[derive(Serialize, Deserialize)]
        enum Plain<T> {
            Add(Vec<T>),
        }
        #[derive(Serialize, Deserialize)]
        #[serde(tag = "type")]
        enum Tagged<T> {
            Add(T),
        }
        #[derive(Serialize, Deserialize)]
        struct Flat<T> {
            #[serde(flatten)]
            inner: T,
        }
        assert_eq!(unknown::<Plain<Named>>(&Plain::Add(vec![job(Some(1))])).unwrap(), "Add.0.priority");
        assert_eq!(unknown::<Tagged<Named>>(&Tagged::Add(job(Some(1)))).unwrap(), "priority");
        assert_eq!(unknown::<Flat<Named>>(&Flat { inner: job(None) }).unwrap(), "priority");
    }

    #[test]
    fn a_field_that_is_new_renamed_or_left_out_when_empty_is_not_unknown() {
        #[derive(Serialize, Deserialize)]
        struct Changed {
            #[serde(alias = "name")]
            title: String,
            #[serde(skip_serializing_if = "Option::is_none")]
            priority: Option<u8>,
            #[serde(default)]
            owner: u64,
        }
        assert_eq!(unknown::<Changed>(&job(None)), None);
    }

    #[test]
    fn nested_options_and_digests_do_not_change() {
        let value =
            (Some(None::<u8>), None::<u8>, vec![Some(Some(()))], job(Some(1)), Ok::<_, ()>((-1, 1.5, true)));
        let text = format!(
            "{}\n{:x}\n",
            hex(&encode(&value).unwrap()),
            digest(&value, Purpose::Comparison).unwrap()
        );
        check_text("machine-4-values", &text);
        assert_eq!(encode(&job(None)), encode_plain(&job(None)));
    }

    #[test]
    #[expect(clippy::disallowed_types, reason = "a user's type may have them")]
    fn the_order_counts_in_lists_but_not_in_maps_and_sets() {
        use std::collections::{HashMap, HashSet, LinkedList, VecDeque};
        fn of(value: impl Serialize) -> u64 {
            digest(&value, Purpose::Comparison).unwrap()
        }
        let map = |shift| (0..50).map(|key| (key, (key + shift) % 50)).collect::<HashMap<u8, u8>>();
        assert_eq!(of(map(0)), of(map(0)));
        assert_ne!(of(map(0)), of(map(1)));
        assert_eq!(of((0..50).collect::<HashSet<u8>>()), of((0..50).collect::<HashSet<u8>>()));
        assert_ne!(of(vec![1, 2]), of(vec![2, 1]));
        assert_eq!(
            [of(&[1, 2][..]), of(VecDeque::from([1, 2])), of(LinkedList::from([1, 2]))],
            [of(vec![1, 2]); 3]
        );
        assert_eq!(of(BTreeSet::from([1, 2])), of(HashSet::from([2, 1])));
    }

    #[test]
    fn a_type_that_keeps_a_nested_option_by_itself_is_encoded_as_before() {
        fn some<'de, D: serde::Deserializer<'de>>(inner: D) -> Result<Option<Option<String>>, D::Error> {
            Option::deserialize(inner).map(Some)
        }
        #[derive(Debug, PartialEq, Serialize, Deserialize)]
        struct Patch {
            #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "some")]
            name: Option<Option<String>>,
        }
        let clear = Patch { name: Some(None) };
        assert_eq!(encode_intact(&clear), encode_plain(&clear));
        assert_eq!(decode(&encode(&clear).unwrap()), Ok(clear));
    }

    #[test]
    fn a_difference_is_named_by_its_path() {
        let [low, high] = [1, 2].map(|priority| encode(&[job(Some(priority))]).unwrap());
        assert_eq!(difference(&low, &low), None);
        assert_eq!(difference(&low, &high).unwrap(), "0.priority");
        let shorter = encode(&[Named { name: "a".to_owned() }]).unwrap();
        assert_eq!(difference(&shorter, &low).unwrap(), "0.priority");
    }
}
