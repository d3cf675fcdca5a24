//! Encodes the user's states, commands and responses as MessagePack with the names of their fields.
//!
//! serde skips a field that a type does not know. A member that did so would silently differ from the others, so
//! [`decode_whole`] finds such fields.
//!
//! serde also does not promise that a value comes back as it was: a type can leave out a field that it then requires, or read one
//! variant of an untagged enum as another. [`encode_intact`] finds that out by trying.
//!
//! | function | keeps `Some(None)` | decodes again | used for |
//! |---|---|---|---|
//! | [`encode_plain`] | no | no | responses before format 4 |
//! | [`encode`], [`encode_extended`] | yes | no | observers, and the functions below |
//! | [`encode_compatibly`] | yes, but plainly if the type reads that | only then | commands and responses that are passed on |
//! | [`encode_intact`] | the same | yes | snapshots and backups |
//! | [`encode_message`] | the same | yes | a caller's command, which may be [nested deeply](depth) |

mod depth;
mod digest;
mod nested_options;
mod path;

use std::any::type_name;
use std::collections::BTreeSet;
use std::fmt::Display;

use rmpv::Value;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::blocking::on_large_stack;
use crate::core::Reason;
use depth::SHALLOW_DEPTH_MAX;
pub(super) use depth::with_stack_for;
pub(super) use digest::Digests;
use digest::{Summary, place_of_change, to_tree};
use nested_options::PREFIX;
use path::key_name;

/// Most commands and responses fit into this, so their buffer never grows.
const SMALL_VALUE_BYTES: usize = 64;

/// How many names are tested for one value. Each test decodes all of it.
const PROBES_MAX: usize = 64;

/// Why a state, command or response does not arrive as it is.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ValueError {
    /// Its `Serialize` has failed.
    #[error("cannot encode a {type_name}: {why}")]
    Unencodable {
        /// Its type.
        type_name: &'static str,
        /// The type's message, with the path.
        why: String,
    },
    /// Its `Deserialize` has failed.
    #[error("cannot read a {type_name}: {why}")]
    Undecodable {
        /// Its type.
        type_name: &'static str,
        /// The type's message, with the path.
        why: String,
    },
    /// Decoding gives another value.
    #[error("a {type_name} is another value after decoding{place}")]
    Changed {
        /// Its type.
        type_name: &'static str,
        /// Where it differs, as the end of a sentence.
        place: String,
    },
    /// Its `Serialize` or `Deserialize` has panicked with this message.
    #[error("its code panicked: {0}")]
    Panicked(String),
}

impl ValueError {
    fn unencodable(type_name: &'static str, why: &dyn Display) -> Self {
        Self::Unencodable { type_name, why: why.to_string() }
    }

    fn undecodable(type_name: &'static str, why: &dyn Display) -> Self {
        Self::Undecodable { type_name, why: why.to_string() }
    }
}

/// For functions that were released with a text as their error.
impl From<ValueError> for String {
    fn from(error: ValueError) -> Self {
        error.to_string()
    }
}

impl From<ValueError> for Reason {
    fn from(error: ValueError) -> Self {
        Self::Encoding(error.to_string())
    }
}

/// An encoded value, and the digests of its original.
pub(super) struct Encoded {
    pub(super) bytes: Vec<u8>,
    pub(super) digests: Digests,
}

impl Encoded {
    /// The bytes, if decoding them gives the original again.
    pub(super) fn intact<T: Serialize + DeserializeOwned>(self, original: &T) -> Result<Vec<u8>, ValueError> {
        let decoded: T = read(&self.bytes)?;
        if summarize(&decoded)?.digests.round_trip == self.digests.round_trip {
            return Ok(self.bytes);
        }
        Err(ValueError::Changed { type_name: type_name::<T>(), place: place_of_change(original, &decoded) })
    }
}

/// Encodes a state, command or response, as it is stored and sent.
///
/// # Errors
/// The type refuses to be encoded.
pub fn encode<T: Serialize>(value: &T) -> Result<Vec<u8>, String> {
    Ok(encode_extended(value)?.bytes)
}

/// Encodes a value, with the extension if it has nested options.
pub(super) fn encode_extended<T: Serialize>(value: &T) -> Result<Encoded, ValueError> {
    encode_summarized(value, &summarize(value)?)
}

fn encode_summarized<T: Serialize>(value: &T, summary: &Summary) -> Result<Encoded, ValueError> {
    let Summary { digests, has_nested_options } = *summary;
    if !has_nested_options || crate::mutant!("machine-nested-option-lost") {
        return Ok(Encoded { bytes: encode_plain(value)?, digests });
    }
    match to_tree(value).and_then(|tree| nested_options::write(&tree)) {
        Ok(bytes) => Ok(Encoded { bytes, digests }),
        Err(error) => Err(ValueError::unencodable(type_name::<T>(), &error)),
    }
}

/// Encodes a value as release 0.3.0 does, which loses nested options.
pub(super) fn encode_plain<T: Serialize>(value: &T) -> Result<Vec<u8>, ValueError> {
    let mut bytes = Vec::with_capacity(SMALL_VALUE_BYTES);
    match rmp_serde::encode::write_named(&mut bytes, value) {
        Ok(()) => Ok(bytes),
        Err(error) => Err(ValueError::unencodable(type_name::<T>(), &error)),
    }
}

/// Encodes a value plainly if its type reads that as the same one. Many types keep `Some(None)` by a function of their own, which
/// worked in 0.3.0 and so must not wait for format 4.
pub(super) fn encode_compatibly<T: Serialize + DeserializeOwned>(value: &T) -> Result<Encoded, ValueError> {
    plain_if_intact(value, encode_extended(value)?)
}

fn plain_if_intact<T: Serialize + DeserializeOwned>(
    value: &T,
    mut encoded: Encoded,
) -> Result<Encoded, ValueError> {
    if has_nested_options(&encoded.bytes) {
        let plain = Encoded { bytes: encode_plain(value)?, digests: encoded.digests };
        if let Ok(bytes) = plain.intact(value) {
            encoded.bytes = bytes;
        }
    }
    Ok(encoded)
}

/// Encodes a value, and makes sure that decoding gives the same one.
///
/// # Errors
/// It would not. The message says where.
pub fn encode_intact<T: Serialize + DeserializeOwned>(value: &T) -> Result<Vec<u8>, ValueError> {
    encode_compatibly(value)?.intact(value)
}

/// Like [`encode_intact`], but needs little stack, however deep the value is.
pub(super) fn encode_message<T: Serialize + DeserializeOwned + Send>(
    value: T,
) -> Result<Vec<u8>, ValueError> {
    match digest::summarize(&value, SHALLOW_DEPTH_MAX) {
        Ok(summary) => plain_if_intact(&value, encode_summarized(&value, &summary)?)?.intact(&value),
        Err(error) if error.is_too_deep() => on_large_stack(move || encode_intact(&value)),
        Err(error) => Err(ValueError::unencodable(type_name::<T>(), &error)),
    }
}

/// Like [`decode`], but needs little stack, however deep the value is.
pub(super) fn decode_message<T: DeserializeOwned + Send>(bytes: &[u8]) -> Result<T, String> {
    with_stack_for(bytes, || decode(bytes))
}

fn summarize<T: Serialize>(value: &T) -> Result<Summary, ValueError> {
    match digest::summarize(value, digest::DEPTH_MAX) {
        Ok(summary) => Ok(summary),
        Err(error) => Err(ValueError::unencodable(type_name::<T>(), &error)),
    }
}

/// What members compare about a state. It is part of format 4.
///
/// Its low half is the same for equal states, whatever the order in their maps and sets. Its high half ignores the order in lists too.
/// So one comparison in 65,536 misses a difference.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct StateDigest(pub(super) u32);

impl StateDigest {
    /// A state that its type cannot read has no digest. Otherwise the uncorrected members would outvote the first corrected one.
    pub(super) fn of<T: Serialize + DeserializeOwned>(state: &T) -> Result<Self, ValueError> {
        let encoded = encode_compatibly(state)?;
        let exact = encoded.digests.comparison;
        if !crate::mutant!("machine-unreadable-outvotes") {
            encoded.intact(state)?;
        }
        let unordered =
            digest::unordered(state).map_err(|error| ValueError::unencodable(type_name::<T>(), &error))?;
        Ok(Self(u32::from(unordered as u16) << 16 | u32::from(exact as u16)))
    }

    /// The part in which the order in lists counts.
    pub(super) const fn exact(self) -> u16 {
        self.0 as u16
    }

    /// Whether more differs than the order in lists. That alone proves nothing, because a `HashMap` may be serialized as a list.
    pub(super) fn differs_beyond_order(self, other: Self) -> bool {
        let has_other_elements = self.0 >> 16 != other.0 >> 16 || crate::mutant!("machine-order-stops");
        self.exact() != other.exact() && has_other_elements
    }
}

/// The digests of an encoded value.
pub(super) fn digest_encoded<T: Serialize + DeserializeOwned>(bytes: &[u8]) -> Result<Digests, ValueError> {
    Ok(summarize(&read::<T>(bytes)?)?.digests)
}

/// Whether two encodings of a `T` are the same value, whatever the order in its maps and sets.
#[must_use]
pub fn is_same_value<T: Serialize + DeserializeOwned>(one: &[u8], other: &[u8]) -> bool {
    if one == other {
        return true;
    }
    match (digest_encoded::<T>(one), digest_encoded::<T>(other)) {
        (Ok(one), Ok(other)) => one.comparison == other.comparison,
        _ => false,
    }
}

/// Decodes a state, command or response, for example for an [`Observer`](super::Observer).
///
/// # Errors
/// The bytes are of another type. The message says how to fix it.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, String> {
    Ok(read(bytes)?)
}

fn read<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, ValueError> {
    if has_nested_options(bytes) {
        return read_from_tree(bytes);
    }
    match rmp_serde::from_slice(bytes) {
        Ok(value) => Ok(value),
        Err(error) => match read_from_tree::<T>(bytes) {
            Err(with_path) => Err(with_path),
            Ok(_) => Err(ValueError::undecodable(type_name::<T>(), &error)),
        },
    }
}

fn read_from_tree<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, ValueError> {
    let Some((tree, _)) = parse(bytes) else {
        return Err(ValueError::undecodable(type_name::<T>(), &"it is nested too deeply, or damaged"));
    };
    match nested_options::read(tree) {
        Ok(value) => Ok(value),
        Err(error) => Err(ValueError::undecodable(type_name::<T>(), &error)),
    }
}

fn has_nested_options(bytes: &[u8]) -> bool {
    bytes.first() == Some(&PREFIX)
}

/// Names the part of an encoded value that release 0.3.0 cannot read, if there is one.
pub(super) fn needs_format_4(bytes: &[u8]) -> Option<String> {
    if !has_nested_options(bytes) {
        return None;
    }
    with_stack_for(bytes, || {
        let (tree, _) = parse(bytes)?;
        nested_options::refuse(&tree).err().map(|error| error.to_string())
    })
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
        let Some(probed) = replaced(bytes, &stored, path, probe) else { return false };
        let Ok(value) = read::<T>(&probed) else { return false };
        // Only the length, because the order of a hash map differs each time.
        encode_plain(&value).is_ok_and(|plain| plain.len() == again.len())
    };
    let probes = || [Value::from(true), Value::from("a value that no field has")];
    let mut suspects = missing.iter().take(PROBES_MAX);
    let ignored = suspects.find(|path| probes().into_iter().all(|it| has_no_effect(path, it)))?;
    Some(dotted(ignored))
}

/// The encoding `bytes`, whose tree is `stored`, with another value at `path`.
fn replaced(bytes: &[u8], stored: &Value, path: &[Step], value: Value) -> Option<Vec<u8>> {
    let mut changed = stored.clone();
    *path.iter().try_fold(&mut changed, |parent, step| child(parent, step.position))? = value;
    let mut encoded = if has_nested_options(bytes) { vec![PREFIX] } else { Vec::new() };
    rmpv::encode::write_value(&mut encoded, &changed).ok()?;
    Some(encoded)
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

    fn compared(value: impl Serialize) -> u64 {
        summarize(&value).unwrap().digests.comparison
    }

    #[test]
    fn nested_options_and_digests_do_not_change() {
        let value =
            (Some(None::<u8>), None::<u8>, vec![Some(Some(()))], job(Some(1)), Ok::<_, ()>((-1, 1.5, true)));
        let text = format!("{}\n{:x}\n", hex(&encode(&value).unwrap()), compared(&value));
        check_text("machine-4-values", &text);
        assert_eq!(encode(&job(None)).unwrap(), encode_plain(&job(None)).unwrap());
    }

    #[test]
    #[expect(clippy::disallowed_types, reason = "a user's type may have them")]
    fn the_order_counts_in_lists_but_not_in_maps_and_sets() {
        use std::collections::{HashMap, HashSet, LinkedList, VecDeque};
        let map = |shift| (0..50).map(|key| (key, (key + shift) % 50)).collect::<HashMap<u8, u8>>();
        assert_eq!(compared(map(0)), compared(map(0)));
        assert_ne!(compared(map(0)), compared(map(1)));
        assert_eq!(compared((0..50).collect::<HashSet<u8>>()), compared((0..50).collect::<HashSet<u8>>()));
        assert_ne!(compared(vec![1, 2]), compared(vec![2, 1]));
        assert_eq!(
            [compared(&[1, 2][..]), compared(VecDeque::from([1, 2])), compared(LinkedList::from([1, 2]))],
            [compared(vec![1, 2]); 3]
        );
        assert_eq!(compared(BTreeSet::from([1, 2])), compared(HashSet::from([2, 1])));
    }

    #[test]
    fn a_set_that_serde_has_buffered_is_no_list() {
        /// Shows its elements in any order.
        struct Set([u8; 2]);
        impl Serialize for Set {
            fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.collect_seq(self.0.iter())
            }
        }
        #[derive(Serialize)]
        enum Kind {
            User { roles: Set },
        }
        #[derive(Serialize)]
        struct Account {
            #[serde(flatten)]
            kind: Kind,
        }
        let account = |roles| compared(Account { kind: Kind::User { roles: Set(roles) } });
        assert_eq!(account([1, 2]), account([2, 1]));
    }

    #[test]
    fn the_name_of_a_collection_does_not_make_it_a_list() {
        /// A set that lists its elements in the order of their insertion.
        struct Vec([u8; 2]);
        impl<'a> IntoIterator for &'a Vec {
            type Item = &'a u8;
            type IntoIter = std::slice::Iter<'a, u8>;
            fn into_iter(self) -> Self::IntoIter {
                self.0.iter()
            }
        }
        impl Serialize for Vec {
            fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.collect_seq(self)
            }
        }
        assert_eq!(compared(Vec([1, 2])), compared(Vec([2, 1])));
    }

    #[test]
    #[expect(clippy::disallowed_types, reason = "a user's type may have them")]
    fn nested_options_survive_in_a_map_that_is_built_for_each_encoding() {
        type Fresh = std::collections::HashMap<u8, Option<Option<u8>>>;
        #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
        #[serde(into = "Fresh", from = "Fresh")]
        struct Limits([Option<Option<u8>>; 16]);
        impl From<Limits> for Fresh {
            fn from(limits: Limits) -> Self {
                (0..).zip(limits.0).collect()
            }
        }
        impl From<Fresh> for Limits {
            fn from(map: Fresh) -> Self {
                Self(std::array::from_fn(|at| map[&(at as u8)]))
            }
        }
        let limits = Limits(std::array::from_fn(|at| if at < 8 { None } else { Some(None) }));
        assert_eq!(decode(&encode_intact(&limits).unwrap()), Ok(limits));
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

        let beside_derived = (Some(None::<String>), Patch { name: Some(None) });
        assert_eq!(decode(&encode_intact(&beside_derived).unwrap()), Ok(beside_derived));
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
