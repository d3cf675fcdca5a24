//! Walks through a value as serde shows it, and computes digests that do not depend on the order of a map's entries.
//!
//! A user's type need not implement `PartialEq`, and its encoding loses information, so this is how two values are compared. The same
//! walk finds [nested options](super::nested_options), and builds the tree from which a value with them is encoded.

use std::any::type_name;
use std::collections::{BTreeSet, LinkedList, VecDeque};
use std::sync::LazyLock;

use rmpv::{Value, ValueRef};
use serde::ser::{self, Serialize, Serializer};

use super::nested_options::SOME;
use super::path::{PathError, key_name};
use crate::core::SplitMix64;

/// Without a limit, a state that keeps growing would overflow the stack of every member.
pub(super) const DEPTH_MAX: u16 = 4_096;

/// The digests of a value.
#[derive(Clone, Copy, Default)]
pub(in crate::machine) struct Digests {
    /// Is the same for a value before encoding and after decoding. The names of types and the widths of numbers count, because only they
    /// tell the variants of an untagged enum apart. The order in sequences does not: decoding keeps it, unless the type has none.
    pub(super) round_trip: u64,
    /// Is the same on two members, whose programs may name their types differently. It is part of format 4.
    pub(in crate::machine) comparison: u64,
    /// Like `comparison`, for responses, where a false difference stops a member. It is part of format 4, and ignores two more things:
    ///
    /// - The order in lists, because a `HashMap` may be serialized as one.
    /// - Empty fields of structs. A response with `skip_serializing_if` cannot be read back, and the first member whose program is
    ///   corrected must still agree with the others.
    pub(in crate::machine) lenient: u64,
    /// Whether the value is zero, false, `None`, or has no parts that count in `lenient`.
    is_empty: bool,
}

impl Digests {
    const fn all(digest: u64) -> Self {
        Self { round_trip: digest, comparison: digest, lenient: digest, is_empty: false }
    }

    #[inline]
    fn followed_by(self, next: Self) -> Self {
        Self {
            round_trip: mix(self.round_trip, next.round_trip),
            comparison: mix(self.comparison, next.comparison),
            lenient: mix(self.lenient, next.lenient),
            is_empty: false,
        }
    }

    /// Tells this value from an equal one of another type, but only in a round trip.
    #[inline]
    fn with_type(self, type_digest: u64) -> Self {
        Self { round_trip: mix(self.round_trip, type_digest), ..self }
    }
}

/// What a walk has found.
pub(super) struct Summary {
    pub(super) digests: Digests,
    /// Whether a `None` or `()` is directly inside of `Some`.
    pub(super) has_nested_options: bool,
}

/// Fails if the value's `Serialize` does, or it has more levels than `depth_max`.
pub(super) fn summarize<T: Serialize>(value: &T, depth_max: u16) -> Result<Summary, PathError> {
    let mut walk = Walk { depth_max, ..Walk::new(Job::OnlyDigests) };
    match value.serialize(&mut walk) {
        Ok(digests) => Ok(Summary { digests, has_nested_options: walk.has_nested_options }),
        // Only a search knows the names of keys.
        Err(error) => {
            let mut search = Walk { depth_max, ..Walk::new(Job::Collect(BTreeSet::new())) };
            Err(value.serialize(&mut search).err().unwrap_or(error))
        }
    }
}

/// Like the digest for a comparison, but the order in lists does not count either.
pub(super) fn unordered<T: Serialize>(value: &T) -> Result<u64, PathError> {
    let mut walk = Walk::new(Job::UnorderedDigest);
    Ok(value.serialize(&mut walk)?.comparison)
}

/// The tree that `rmp_serde` would write, but with nested options.
///
/// It must come from a single walk: a type that builds a `HashMap` to be serialized shows another order each time.
pub(super) fn to_tree<T: Serialize>(value: &T) -> Result<Value, PathError> {
    let mut walk = Walk::new(Job::BuildTree(Vec::new()));
    value.serialize(&mut walk)?;
    Ok(walk.stack().and_then(Vec::pop).unwrap_or(Value::Nil))
}

/// The [place](PathError::place) of the first part of `original` that `decoded` lacks.
pub(super) fn place_of_change<T: Serialize>(original: &T, decoded: &T) -> String {
    let mut walk = Walk::new(Job::Collect(BTreeSet::new()));
    let mut outcome = decoded.serialize(&mut walk);
    if let (Ok(_), Job::Collect(parts)) = (&outcome, walk.job) {
        outcome = original.serialize(&mut Walk::new(Job::FailUnlessIn(parts)));
    }
    match outcome {
        Ok(_) => String::new(),
        Err(error) => error.place(),
    }
}

/// What a walk does beside computing the digests.
enum Job {
    OnlyDigests,
    /// The same, but it takes lists for sets.
    UnorderedDigest,
    /// Collects the round-trip digest of each part.
    Collect(BTreeSet<u64>),
    /// Fails at the first part that has none of these.
    FailUnlessIn(BTreeSet<u64>),
    /// Keeps a stack of the finished values whose parent is not finished yet.
    BuildTree(Vec<Value>),
}

/// Keeps values of different kinds apart. The numbers are part of format 4.
#[derive(Clone, Copy)]
enum Kind {
    Bool = 1,
    Integer = 2,
    Float = 3,
    Text = 4,
    Bytes = 5,
    None = 6,
    Some = 7,
    Unit = 8,
    Sequence = 9,
    Map = 10,
}

#[inline]
fn mix(digest: u64, word: u64) -> u64 {
    SplitMix64::derived(digest, word).next_u64()
}

fn of_bytes(bytes: &[u8]) -> u64 {
    ((bytes.len() as u64) << 32) | u64::from(crc32c::crc32c(bytes))
}

/// FNV-1a. Names are constants, so the compiler computes it.
#[inline]
fn of_name(name: &str) -> u64 {
    let mut digest = 0xcbf2_9ce4_8422_2325_u64;
    for byte in name.bytes() {
        digest = (digest ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
    }
    digest
}

/// Whether this type is a list of the standard library, or a reference to one.
///
/// serde does not say whether the order in a sequence means something: in a `HashSet` it does not. A false difference would stop a
/// healthy member, so the order counts only in these lists. The compiler that names `collection` also names them, so neither its
/// spelling nor the names of a user's types matter.
fn is_list(collection: &str) -> bool {
    static BEGINNINGS: LazyLock<[&str; 4]> = LazyLock::new(|| {
        let before_element = |list: &'static str| list.split(type_name::<()>()).next().unwrap_or(list);
        [
            before_element(type_name::<Vec<()>>()),
            before_element(type_name::<[()]>()),
            before_element(type_name::<VecDeque<()>>()),
            before_element(type_name::<LinkedList<()>>()),
        ]
    });
    let collection = collection.trim_start_matches('&');
    let Some(element) = BEGINNINGS.iter().find_map(|beginning| collection.strip_prefix(beginning)) else {
        return false;
    };
    // In the tuple and struct variants of a flattened enum, serde copies each sequence into a list of its own, also a set.
    let is_buffer_of_serde =
        element.starts_with("serde::") && !crate::mutant!("machine-buffered-set-is-list");
    !is_buffer_of_serde
}

/// In which digests the order of a value's parts counts.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Order {
    All,
    OnlyComparison,
    None,
}

struct Walk {
    job: Job,
    depth: u16,
    depth_max: u16,
    /// How many `Some` are directly around the current value.
    somes: u8,
    has_nested_options: bool,
}

impl Walk {
    const fn new(job: Job) -> Self {
        Self { job, depth: 0, depth_max: DEPTH_MAX, somes: 0, has_nested_options: false }
    }

    /// Walks through a part of the current value.
    fn descend<T: Serialize + ?Sized>(&mut self, part: &T) -> Result<Digests, PathError> {
        if self.depth == self.depth_max {
            return Err(PathError::too_deep(self.depth_max));
        }
        self.depth += 1;
        let digests = part.serialize(&mut *self);
        self.depth -= 1;
        digests
    }

    /// That of the tree, if one is being built.
    const fn stack(&mut self) -> Option<&mut Vec<Value>> {
        match &mut self.job {
            Job::BuildTree(stack) => Some(stack),
            _ => None,
        }
    }

    /// A value without parts. `word` stands for it in the digests, and `encoded` in the tree.
    #[inline]
    fn leaf(&mut self, kind: Kind, word: u64, encoded: &ValueRef<'_>) -> Digests {
        self.somes = 0;
        if let Some(stack) = self.stack() {
            stack.push(encoded.to_owned());
        }
        Digests { is_empty: word == 0, ..Digests::all(mix(kind as u64, word)) }
    }

    /// `bits` is the two's complement. `width` is the number of bits in its type, without the sign.
    #[inline]
    fn integer(&mut self, bits: u128, width: u32, encoded: &ValueRef<'_>) -> Digests {
        let low = self.leaf(Kind::Integer, bits as u64, encoded);
        let digests = Digests::all(mix(low.comparison, (bits >> 64) as u64));
        Digests { is_empty: bits == 0, ..digests }.with_type(width.into())
    }

    /// The bits of a NaN differ between processors.
    fn float(&mut self, value: f64, encoded: &ValueRef<'_>) -> Digests {
        self.leaf(Kind::Float, if value.is_nan() { u64::MAX } else { value.to_bits() }, encoded)
    }

    fn nil(&mut self, kind: Kind) -> Digests {
        if self.somes == 0 {
            return self.leaf(kind, 0, &ValueRef::Nil);
        }
        self.has_nested_options = true;
        self.leaf(kind, 0, &ValueRef::Ext(SOME, &[self.somes]))
    }

    /// Begins a map, a struct, a tuple or a sequence.
    #[inline]
    fn parts(&mut self, kind: Kind, name: &str, variant: Option<&'static str>) -> Parts<'_> {
        self.somes = 0;
        let digest = mix(kind as u64, of_name(variant.unwrap_or_default()));
        Parts {
            digests: Digests { is_empty: variant.is_none(), ..Digests::all(digest) }.with_type(of_name(name)),
            kind,
            order: if matches!(kind, Kind::Sequence) { Order::All } else { Order::None },
            variant,
            first_on_stack: self.stack().map_or(0, |stack| stack.len()),
            position: 0,
            key: Digests::default(),
            key_name: String::new(),
            walk: self,
        }
    }

    /// Begins a sequence of any length.
    fn sequence(&mut self, order: Order) -> Parts<'_> {
        Parts { order, ..self.parts(Kind::Sequence, "", None) }
    }
}

macro_rules! integers {
    ($($method:ident: $type:ty),*) => {$(
        fn $method(self, value: $type) -> Result<Digests, PathError> {
            Ok(self.integer(value as u128, <$type>::MAX.count_ones(), &ValueRef::from(value)))
        }
    )*};
}

impl<'a> Serializer for &'a mut Walk {
    type Ok = Digests;
    type Error = PathError;
    type SerializeSeq = Parts<'a>;
    type SerializeTuple = Parts<'a>;
    type SerializeTupleStruct = Parts<'a>;
    type SerializeTupleVariant = Parts<'a>;
    type SerializeMap = Parts<'a>;
    type SerializeStruct = Parts<'a>;
    type SerializeStructVariant = Parts<'a>;

    /// As the encoder, so that a type shows the same parts to both.
    fn is_human_readable(&self) -> bool {
        false
    }

    integers!(serialize_i8: i8, serialize_i16: i16, serialize_i32: i32, serialize_i64: i64);
    integers!(serialize_u8: u8, serialize_u16: u16, serialize_u32: u32, serialize_u64: u64);

    fn serialize_i128(self, value: i128) -> Result<Digests, PathError> {
        Ok(self.integer(value as u128, 127, &ValueRef::Binary(&value.to_be_bytes())))
    }

    fn serialize_u128(self, value: u128) -> Result<Digests, PathError> {
        Ok(self.integer(value, 128, &ValueRef::Binary(&value.to_be_bytes())))
    }

    fn serialize_bool(self, value: bool) -> Result<Digests, PathError> {
        Ok(self.leaf(Kind::Bool, value.into(), &ValueRef::Boolean(value)))
    }

    fn serialize_f32(self, value: f32) -> Result<Digests, PathError> {
        Ok(self.float(value.into(), &ValueRef::F32(value)).with_type(of_name("f32")))
    }

    fn serialize_f64(self, value: f64) -> Result<Digests, PathError> {
        Ok(self.float(value, &ValueRef::F64(value)))
    }

    fn serialize_char(self, value: char) -> Result<Digests, PathError> {
        Ok(self.serialize_str(value.encode_utf8(&mut [0; 4]))?.with_type(of_name("char")))
    }

    fn serialize_str(self, value: &str) -> Result<Digests, PathError> {
        Ok(self.leaf(Kind::Text, of_bytes(value.as_bytes()), &ValueRef::from(value)))
    }

    fn serialize_bytes(self, value: &[u8]) -> Result<Digests, PathError> {
        Ok(self.leaf(Kind::Bytes, of_bytes(value), &ValueRef::Binary(value)))
    }

    fn serialize_none(self) -> Result<Digests, PathError> {
        Ok(self.nil(Kind::None))
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<Digests, PathError> {
        let Some(somes) = self.somes.checked_add(1) else {
            return Err(PathError::new("too many `Some` are nested"));
        };
        self.somes = somes;
        Ok(Digests::all(Kind::Some as u64).followed_by(value.serialize(self)?))
    }

    fn serialize_unit(self) -> Result<Digests, PathError> {
        Ok(self.nil(Kind::Unit))
    }

    fn serialize_unit_struct(self, name: &'static str) -> Result<Digests, PathError> {
        Ok(self.leaf(Kind::Unit, 0, &ValueRef::Array(Vec::new())).with_type(of_name(name)))
    }

    fn serialize_unit_variant(
        self,
        name: &'static str,
        _: u32,
        variant: &'static str,
    ) -> Result<Digests, PathError> {
        Ok(self.leaf(Kind::Unit, of_name(variant), &ValueRef::from(variant)).with_type(of_name(name)))
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(
        self,
        name: &'static str,
        value: &T,
    ) -> Result<Digests, PathError> {
        Ok(value.serialize(self)?.with_type(of_name(name)))
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        name: &'static str,
        _: u32,
        variant: &'static str,
        value: &T,
    ) -> Result<Digests, PathError> {
        let mut parts = self.parts(Kind::Map, name, None);
        parts.named(variant, value)?;
        Ok(parts.finish())
    }

    fn serialize_seq(self, _: Option<usize>) -> Result<Parts<'a>, PathError> {
        Ok(self.sequence(Order::None))
    }

    fn collect_seq<I: IntoIterator<Item: Serialize>>(self, items: I) -> Result<Digests, PathError> {
        let is_ordered = is_list(type_name::<I>()) && !matches!(self.job, Job::UnorderedDigest);
        let order = if is_ordered { Order::OnlyComparison } else { Order::None };
        let mut parts = self.sequence(order);
        for item in items {
            parts.element(&item)?;
        }
        // Only its type tells an empty collection from that of another variant of an untagged enum.
        Ok(parts.finish().with_type(of_name(type_name::<I>())))
    }

    fn collect_map<K: Serialize, V: Serialize, I: IntoIterator<Item = (K, V)>>(
        self,
        entries: I,
    ) -> Result<Digests, PathError> {
        let mut parts = self.parts(Kind::Map, type_name::<I>(), None);
        for (key, value) in entries {
            ser::SerializeMap::serialize_entry(&mut parts, &key, &value)?;
        }
        Ok(parts.finish())
    }

    fn serialize_tuple(self, _: usize) -> Result<Parts<'a>, PathError> {
        Ok(self.parts(Kind::Sequence, "tuple", None))
    }

    fn serialize_tuple_struct(self, name: &'static str, _: usize) -> Result<Parts<'a>, PathError> {
        Ok(self.parts(Kind::Sequence, name, None))
    }

    fn serialize_tuple_variant(
        self,
        name: &'static str,
        _: u32,
        variant: &'static str,
        _: usize,
    ) -> Result<Parts<'a>, PathError> {
        Ok(self.parts(Kind::Sequence, name, Some(variant)))
    }

    fn serialize_map(self, _: Option<usize>) -> Result<Parts<'a>, PathError> {
        Ok(self.parts(Kind::Map, "", None))
    }

    fn serialize_struct(self, name: &'static str, _: usize) -> Result<Parts<'a>, PathError> {
        Ok(self.parts(Kind::Map, name, None))
    }

    fn serialize_struct_variant(
        self,
        name: &'static str,
        _: u32,
        variant: &'static str,
        _: usize,
    ) -> Result<Parts<'a>, PathError> {
        Ok(self.parts(Kind::Map, name, Some(variant)))
    }
}

/// A value that consists of elements, fields or entries.
struct Parts<'a> {
    walk: &'a mut Walk,
    /// Of the parts so far.
    digests: Digests,
    kind: Kind,
    order: Order,
    variant: Option<&'static str>,
    /// Where its parts begin on the stack of the tree. Keys and values alternate there.
    first_on_stack: usize,
    /// Of the next element.
    position: usize,
    /// The digests of the last key, and in a search its name.
    key: Digests,
    key_name: String,
}

impl Parts<'_> {
    fn element<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), PathError> {
        let digests = self.walk.descend(value);
        let position = self.position;
        self.position += 1;
        self.add(Digests::default(), digests, &position)?;
        Ok(())
    }

    /// Adds a field of a struct.
    fn field<T: Serialize + ?Sized>(&mut self, name: &str, value: &T) -> Result<(), PathError> {
        let before = self.digests;
        if self.named(name, value)?.is_empty {
            self.digests.lenient = before.lenient;
            self.digests.is_empty = before.is_empty;
        }
        Ok(())
    }

    /// Adds a value under a name, and returns the digests of that value.
    fn named<T: Serialize + ?Sized>(&mut self, name: &str, value: &T) -> Result<Digests, PathError> {
        if let Some(stack) = self.walk.stack() {
            stack.push(name.into());
        }
        let digests = self.walk.descend(value);
        self.add(Digests::all(of_name(name)), digests, &name)
    }

    /// Adds a value under its key, and returns the digests of that value. `step` names it in errors.
    fn add(
        &mut self,
        key: Digests,
        value: Result<Digests, PathError>,
        step: &dyn std::fmt::Display,
    ) -> Result<Digests, PathError> {
        let variant = self.variant;
        let located = |error: PathError| match variant {
            Some(variant) => error.inside(step).inside(variant),
            None => error.inside(step),
        };
        let value = value.map_err(located)?;
        let part = key.followed_by(value);
        match &mut self.walk.job {
            Job::Collect(parts) => _ = parts.insert(part.round_trip),
            Job::FailUnlessIn(parts) if !parts.contains(&part.round_trip) => {
                return Err(located(PathError::new("lost")));
            }
            _ => {}
        }
        let order = if crate::mutant!("machine-map-order-counts") { Order::All } else { self.order };
        self.digests = Digests {
            round_trip: combine(self.digests.round_trip, part.round_trip, order == Order::All),
            comparison: combine(self.digests.comparison, part.comparison, order != Order::None),
            lenient: combine(self.digests.lenient, part.lenient, order == Order::All),
            is_empty: false,
        };
        Ok(value)
    }

    /// Ends the value. On the stack of the tree, it replaces its parts.
    #[inline]
    fn finish(self) -> Digests {
        let Some(stack) = self.walk.stack() else { return self.digests };
        let parts = stack.split_off(self.first_on_stack);
        let mut value = match self.kind {
            Kind::Map => Value::Map(pairs(parts)),
            _ => Value::Array(parts),
        };
        if let Some(variant) = self.variant {
            value = Value::Map(vec![(variant.into(), value)]);
        }
        stack.push(value);
        self.digests
    }
}

/// Adds a part to a digest. A sum does not depend on the order.
#[inline]
fn combine(digest: u64, part: u64, is_ordered: bool) -> u64 {
    if is_ordered { mix(digest, part) } else { digest.wrapping_add(part) }
}

fn pairs(keys_and_values: Vec<Value>) -> Vec<(Value, Value)> {
    let mut pairs = Vec::new();
    let mut parts = keys_and_values.into_iter();
    while let (Some(key), Some(value)) = (parts.next(), parts.next()) {
        pairs.push((key, value));
    }
    pairs
}

/// Implements serde's traits for values with elements or fields, which differ only in their names.
macro_rules! compounds {
    ($($trait:ident::$method:ident($($name:ident)?) => $add:ident),*) => {$(
        impl ser::$trait for Parts<'_> {
            type Ok = Digests;
            type Error = PathError;

            fn $method<T: Serialize + ?Sized>(&mut self, $($name: &'static str,)? value: &T) -> Result<(), PathError> {
                self.$add($($name,)? value)
            }

            fn end(self) -> Result<Digests, PathError> {
                Ok(self.finish())
            }
        }
    )*};
}

compounds!(
    SerializeSeq::serialize_element() => element,
    SerializeTuple::serialize_element() => element,
    SerializeTupleStruct::serialize_field() => element,
    SerializeTupleVariant::serialize_field() => element,
    SerializeStruct::serialize_field(name) => field,
    SerializeStructVariant::serialize_field(name) => field
);

impl ser::SerializeMap for Parts<'_> {
    type Ok = Digests;
    type Error = PathError;

    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Result<(), PathError> {
        self.key = self.walk.descend(key)?;
        if matches!(self.walk.job, Job::Collect(_) | Job::FailUnlessIn(_)) {
            let encoded = rmp_serde::to_vec_named(key).unwrap_or_default();
            self.key_name = super::parse(&encoded).map(|(key, _)| key_name(&key)).unwrap_or_default();
        }
        Ok(())
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), PathError> {
        let digests = self.walk.descend(value);
        let name = std::mem::take(&mut self.key_name);
        self.add(self.key, digests, &name)?;
        Ok(())
    }

    fn end(self) -> Result<Digests, PathError> {
        Ok(self.finish())
    }
}
