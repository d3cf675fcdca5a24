//! The versions of a user's type, behind one interface without type parameters.
//!
//! A program contains its type and the [earlier ones](Previous). The state is of one of them, and that type's code applies the
//! commands. Callers always see the newest type: their commands are translated down, and responses and states up.

use std::any::{Any, type_name};
use std::io::Write;
use std::marker::PhantomData;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::encoding::{
    Digests, Misfit, StateDigest, UnknownFields, ValueError, decode, decode_whole, difference,
    digest_encoded, encode_compatibly, encode_extended, encode_intact, encode_plain, parse, with_stack_for,
};
use super::keys::KeyLimits;
use super::wire::FORMAT_4;
use super::{Context, Machine};

/// The version before the type `M`, and how to convert it: see [`Machine::previous`].
pub struct Previous<M> {
    versions: Versions,
    conversion: Conversion,
    next: PhantomData<fn() -> M>,
}

impl<M: Machine> Previous<M> {
    /// `Old` is the type of the previous version, unchanged.
    ///
    /// - `state` converts its state when the cluster switches. Like `apply`, it must do the same on every member. Until the
    ///   switch, reads see the state through it.
    /// - `response` converts its responses, for the callers of this version before the switch.
    ///
    /// Commands need no function. One that both types can read without loss is valid in both versions.
    #[must_use]
    pub fn new<Old: Machine>(state: fn(Old) -> M, response: fn(Old::Response) -> M::Response) -> Self {
        const { assert!(Old::VERSION < M::VERSION, "`VERSION` must be higher than that of the previous type") };
        let conversion = Conversion {
            state: Box::new(move |old| Instance(Box::new(state(old.into_machine())))),
            response: Box::new(move |old| Ok(encode_intact(&response(decode(old)?))?)),
        };
        Self { versions: Versions::of::<Old>(), conversion, next: PhantomData }
    }
}

type ConvertResponse = dyn Fn(&[u8]) -> Result<Vec<u8>, String> + Send + Sync;

/// Converts the values of one version to the next.
struct Conversion {
    state: Box<dyn Fn(Instance) -> Instance + Send + Sync>,
    response: Box<ConvertResponse>,
}

/// One version of the user's type.
pub struct Version {
    number: u32,
    initial: fn() -> Instance,
    load: fn(&[u8], UnknownFields) -> Result<Instance, Misfit>,
    reencode_command: fn(&[u8], UnknownFields) -> Result<Vec<u8>, Misfit>,
    digest_command: fn(&[u8]) -> Result<Digests, ValueError>,
    /// From the version before; `None` for the oldest.
    conversion: Option<Conversion>,
}

impl Version {
    /// Its [`Machine::VERSION`].
    #[must_use]
    pub fn number(&self) -> u32 {
        self.number
    }

    /// The state of a cluster that begins at this version.
    #[must_use]
    pub fn initial(&self) -> Instance {
        (self.initial)()
    }

    /// Decodes a state.
    ///
    /// # Errors
    /// It is of another type.
    pub fn load(&self, state: &[u8], unknown: UnknownFields) -> Result<Instance, Misfit> {
        (self.load)(state, unknown)
    }

    /// The command as this version would encode it.
    ///
    /// # Errors
    /// This version does not understand all of it.
    pub fn read_command(&self, command: &[u8]) -> Result<Vec<u8>, Misfit> {
        with_stack_for(command, || (self.reencode_command)(command, UnknownFields::Refuse))
    }

    /// A number that stands for a command of this version. Its high half ignores the order in lists.
    pub(super) fn fingerprint(&self, command: &[u8]) -> Result<u64, ValueError> {
        let digests = with_stack_for(command, || (self.digest_command)(command))?;
        Ok((digests.lenient & HIGH_HALF) | (digests.comparison & !HIGH_HALF))
    }

    /// Whether `command` is the one with the fingerprint `first`.
    ///
    /// A type may serialize a `HashMap` as a list, whose order then means nothing. Such a command shows other orders if it is decoded
    /// again and again.
    pub(super) fn is_repetition(&self, command: &[u8], first: u64) -> bool {
        let Ok(own) = self.fingerprint(command) else { return false };
        if own & HIGH_HALF != first & HIGH_HALF {
            return false;
        }
        own == first || (0..DECODINGS_MAX).any(|_| self.fingerprint(command).is_ok_and(|again| again != own))
    }
}

const HIGH_HALF: u64 = u64::MAX << 32;

/// A hash map with two entries shows the same order so many times in a row once in a billion tries.
const DECODINGS_MAX: u32 = 30;

/// All versions that a program can run.
pub struct Versions {
    /// Oldest first.
    earlier: Vec<Version>,
    newest: Version,
    /// [`Machine::SKIPS_PANICS`] of the newest.
    pub(super) skips_panics: bool,
    /// Those of the newest.
    pub(super) key_limits: KeyLimits,
}

impl Versions {
    /// `M` and the types before it.
    #[must_use]
    pub fn of<M: Machine>() -> Self {
        const { assert!(M::VERSION > 0, "versions begin at 1") };
        let (earlier, conversion) = match M::previous() {
            Some(Previous { versions: Self { mut earlier, newest, .. }, conversion, .. }) => {
                earlier.push(newest);
                (earlier, Some(conversion))
            }
            None => (Vec::new(), None),
        };
        let newest = Version {
            number: M::VERSION,
            initial: || Instance(Box::new(M::default())),
            load: |state, unknown| Ok(Instance(Box::new(decode_whole::<M>(state, unknown)?))),
            reencode_command: |command, unknown| {
                let command: M::Command = match unknown {
                    UnknownFields::Refuse => decode_whole(command, unknown)?,
                    UnknownFields::Warn => decode(command).map_err(Misfit::Unreadable)?,
                };
                match encode_compatibly(&command) {
                    Ok(encoded) => Ok(encoded.bytes),
                    Err(error) => Err(Misfit::Unreadable(error.into())),
                }
            },
            digest_command: digest_encoded::<M::Command>,
            conversion,
        };
        let lifetime_ms = u64::try_from(M::KEY_LIFETIME.as_millis()).unwrap_or(u64::MAX);
        let key_limits = KeyLimits { lifetime_ms, bytes_max: M::KEYS_BYTES_MAX };
        Self { earlier, newest, skips_panics: M::SKIPS_PANICS, key_limits }
    }

    /// The program's own type.
    #[must_use]
    pub fn newest(&self) -> &Version {
        &self.newest
    }

    pub(super) fn oldest(&self) -> &Version {
        self.earlier.first().unwrap_or(&self.newest)
    }

    fn all(&self) -> impl Iterator<Item = &Version> {
        self.earlier.iter().chain([&self.newest])
    }

    /// The version with this number.
    ///
    /// # Errors
    /// The program does not have it. The message says what to do.
    pub fn get(&self, number: u32) -> Result<&Version, String> {
        self.all().find(|version| version.number == number).ok_or_else(|| {
            let advice = if number > self.newest.number {
                "start the newer program; a member cannot go back after the switch"
            } else {
                "keep the type of that version, and name it in `Machine::previous`"
            };
            let own: Vec<String> = self.all().map(|version| version.number.to_string()).collect();
            format!(
                "this program has version {} of the type, but needs version {number}: {advice}",
                own.join(" and ")
            )
        })
    }

    fn conversions(&self, from: u32, to: u32) -> impl Iterator<Item = &Conversion> {
        let between = self.all().filter(move |version| from < version.number && version.number <= to);
        between.filter_map(|version| version.conversion.as_ref())
    }

    /// Converts a state to the version `to`.
    ///
    /// # Errors
    /// The program lacks one of the two versions, or the user's function panicked.
    pub fn upgrade(&self, state: Instance, to: u32) -> Result<Instance, String> {
        let from = state.version();
        self.get(from).and(self.get(to))?;
        catch(|| self.conversions(from, to).fold(state, |state, conversion| (conversion.state)(state)))
            .map_err(|panic| format!("the conversion from version {from} to {to} panicked: {panic}"))
    }

    /// Converts a response of version `from` to the newest.
    ///
    /// # Errors
    /// It cannot be decoded or encoded.
    pub fn upgrade_response(&self, from: u32, response: &[u8]) -> Result<Vec<u8>, String> {
        let mut response = response.to_vec();
        for conversion in self.conversions(from, self.newest.number) {
            response = with_stack_for(&response, || (conversion.response)(&response))?;
        }
        Ok(response)
    }

    /// Translates a command of the newest version for version `to`. Nothing is lost if the result reads as the same command
    /// again, so a new field may be left out only while it has its default value. Bytes after the command are kept.
    ///
    /// # Errors
    /// That version would not understand all of it.
    pub(super) fn downgrade_command(&self, command: &[u8], to: u32) -> Result<Vec<u8>, String> {
        with_stack_for(command, || self.translate_command(command, to))
    }

    fn translate_command(&self, command: &[u8], to: u32) -> Result<Vec<u8>, String> {
        let read = |version: &Version, command: &[u8]| {
            (version.reencode_command)(command, UnknownFields::Warn).map_err(|error| error.to_string())
        };
        let mut old = read(self.get(to)?, command)?;
        let again = read(&self.newest, &old)?;
        let digest = self.newest.digest_command;
        let is_same = digest(command)?.comparison == digest(&again)?.comparison;
        if !is_same && !crate::mutant!("machine-field-dropped") {
            let field = difference(command, &again).unwrap_or_default();
            return Err(format!("it would lose {}", if field.is_empty() { "its value" } else { &field }));
        }
        old.extend(parse(command).map_or(&[][..], |(_, rest)| rest));
        Ok(old)
    }
}

/// The message for the caller of a command whose response would not arrive intact.
pub(super) fn unreturnable(error: &ValueError) -> String {
    format!(
        "the command was applied, but its response cannot be returned: {error}. Members compare their responses, so change those \
         in a new `Machine::VERSION`"
    )
}

/// Why a command has no response.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ApplyError {
    /// The type does not understand it. The state is unchanged.
    Misfit(Misfit),
    /// `apply` panicked with this message. The state may be changed in part.
    Panicked(String),
    /// It was applied, but its response cannot be encoded intact.
    BadResponse(String),
}

/// The cases of [`ApplyError`] in which `apply` has returned no response.
pub(super) enum NotApplied {
    Misfit(Misfit),
    Panicked(String),
}

/// An encoded response.
pub(super) struct Response {
    /// The error says why it would not arrive intact.
    pub(super) bytes: Result<Vec<u8>, ValueError>,
    /// What members compare from format 4 on. Before that, they compare the bytes.
    pub(super) digest: Option<u64>,
}

impl Response {
    fn of<T: Serialize + DeserializeOwned>(response: &T, format: u8) -> Result<Self, ValueError> {
        if format < FORMAT_4 {
            return Ok(Self { bytes: encode_plain(response), digest: None });
        }
        let encoded = encode_compatibly(response)?;
        let digest = Some(encoded.digests.lenient);
        // Every member checks this, because each may have to answer a repetition of the call.
        Ok(Self { bytes: encoded.intact(response), digest })
    }
}

/// A state of any version.
pub struct Instance(Box<dyn AnyMachine>);

trait AnyMachine: Any + Send + Sync {
    fn number(&self) -> u32;
    fn duplicate(&self) -> Instance;
    fn deadline(&self) -> Option<Duration>;
    fn fire(&mut self, context: &Context);
    fn encode(&self) -> Result<Vec<u8>, ValueError>;
    fn encode_intact(&self) -> Result<Vec<u8>, ValueError>;
    fn digest(&self) -> Result<StateDigest, ValueError>;
    fn run(
        &mut self,
        command: &[u8],
        unknown: UnknownFields,
        context: &Context,
        format: u8,
    ) -> Result<Response, NotApplied>;
}

impl<M: Machine> AnyMachine for M {
    fn number(&self) -> u32 {
        M::VERSION
    }

    fn duplicate(&self) -> Instance {
        Instance(Box::new(self.clone()))
    }

    fn deadline(&self) -> Option<Duration> {
        self.next_deadline()
    }

    fn fire(&mut self, context: &Context) {
        self.on_deadline(context);
    }

    fn encode(&self) -> Result<Vec<u8>, ValueError> {
        Ok(encode_extended(self)?.bytes)
    }

    fn encode_intact(&self) -> Result<Vec<u8>, ValueError> {
        encode_intact(self)
    }

    fn digest(&self) -> Result<StateDigest, ValueError> {
        StateDigest::of(self)
    }

    fn run(
        &mut self,
        command: &[u8],
        unknown: UnknownFields,
        context: &Context,
        format: u8,
    ) -> Result<Response, NotApplied> {
        let command = decode_whole(command, unknown).map_err(NotApplied::Misfit)?;
        let response = catch(|| self.apply(command, context)).map_err(NotApplied::Panicked)?;
        match catch_serde(|| Response::of(&response, format)) {
            Ok(response) => Ok(response),
            Err(error) => Ok(Response { bytes: Err(error), digest: None }),
        }
    }
}

impl Clone for Instance {
    fn clone(&self) -> Self {
        self.0.duplicate()
    }
}

impl Instance {
    /// The version of its type.
    #[must_use]
    pub fn version(&self) -> u32 {
        self.0.number()
    }

    /// The state, if it is an `M`.
    #[must_use]
    pub fn downcast<M: Machine>(&self) -> Option<&M> {
        (&*self.0 as &dyn Any).downcast_ref()
    }

    /// The state, which must be an `M`.
    pub(super) fn as_machine<M: Machine>(&self) -> &M {
        self.downcast().unwrap_or_else(|| panic!("the state is no {}", type_name::<M>()))
    }

    /// The state, which must be an `M`.
    pub(super) fn into_machine<M: Machine>(self) -> M {
        *(self.0 as Box<dyn Any>)
            .downcast()
            .unwrap_or_else(|_| panic!("the state is no {}", type_name::<M>()))
    }

    /// Encodes the state.
    ///
    /// # Errors
    /// The type refuses, or `out` fails.
    pub fn write_to(&self, out: &mut dyn Write) -> Result<(), rmp_serde::encode::Error> {
        let bytes = self.0.encode().map_err(|error| rmp_serde::encode::Error::Syntax(error.into()))?;
        out.write_all(&bytes).map_err(|error| rmp_serde::encode::Error::Syntax(error.to_string()))
    }

    pub(super) fn encode(&self) -> Result<Vec<u8>, ValueError> {
        self.0.encode()
    }

    /// Encodes the state, and makes sure that its type reads the same one again.
    pub(super) fn encode_intact(&self) -> Result<Vec<u8>, ValueError> {
        catch_serde(|| self.0.encode_intact())
    }

    pub(super) fn digest(&self) -> Result<StateDigest, ValueError> {
        catch_serde(|| self.0.digest())
    }

    /// Applies an encoded command, and returns the encoded response.
    ///
    /// # Errors
    /// See [`ApplyError`].
    pub fn apply(
        &mut self,
        command: &[u8],
        unknown: UnknownFields,
        context: &Context,
    ) -> Result<Vec<u8>, ApplyError> {
        match self.0.run(command, unknown, context, FORMAT_4) {
            Ok(response) => response.bytes.map_err(|error| ApplyError::BadResponse(error.into())),
            Err(NotApplied::Misfit(misfit)) => Err(ApplyError::Misfit(misfit)),
            Err(NotApplied::Panicked(panic)) => Err(ApplyError::Panicked(panic)),
        }
    }

    /// The same for a state of any format.
    pub(super) fn apply_in_format(
        &mut self,
        command: &[u8],
        unknown: UnknownFields,
        context: &Context,
        format: u8,
    ) -> Result<Response, NotApplied> {
        self.0.run(command, unknown, context, format)
    }

    /// Its [next deadline](Machine::next_deadline), rounded up to milliseconds.
    ///
    /// # Errors
    /// The type has panicked with this message.
    pub fn deadline_ms(&self) -> Result<Option<u64>, String> {
        let ms =
            |deadline: Duration| u64::try_from(deadline.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX);
        Ok(catch(|| self.0.deadline())?.map(ms))
    }

    /// Calls [`Machine::on_deadline`].
    ///
    /// # Errors
    /// The type has panicked with this message.
    pub fn on_deadline(&mut self, context: &Context) -> Result<(), String> {
        catch(|| self.0.fire(context))
    }
}

/// Runs the user's `Serialize` or `Deserialize`.
fn catch_serde<T>(run: impl FnOnce() -> Result<T, ValueError>) -> Result<T, ValueError> {
    catch(run).map_err(ValueError::Panicked)?
}

/// Runs the user's code. The error is the message of its panic.
fn catch<T>(run: impl FnOnce() -> T) -> Result<T, String> {
    catch_unwind(AssertUnwindSafe(run)).map_err(|panic| {
        let text = panic.downcast_ref::<String>().map(String::as_str);
        text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("no message").to_owned()
    })
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;

    use super::*;

    #[derive(Serialize, Deserialize)]
    struct Note {
        tags: Vec<u8>,
    }

    fn digest<T: Serialize + DeserializeOwned>(response: &T) -> u64 {
        Response::of(response, FORMAT_4).unwrap().digest.unwrap()
    }

    #[test]
    fn the_order_in_a_list_is_no_difference_between_responses() {
        assert_eq!(digest(&Note { tags: vec![1, 2] }), digest(&Note { tags: vec![2, 1] }));
        assert_ne!(digest(&Note { tags: vec![1, 2] }), digest(&Note { tags: vec![1, 3] }));
        assert_ne!(digest(&Note { tags: vec![0] }), digest(&Note { tags: Vec::new() }));
    }

    #[test]
    #[expect(clippy::disallowed_types, reason = "a user's type may have hash sets")]
    fn the_order_in_a_command_counts_unless_its_type_has_none() {
        #[derive(Clone, Serialize, Deserialize)]
        #[serde(into = "Vec<u8>")]
        struct Listed(std::collections::HashSet<u8>);

        impl From<Listed> for Vec<u8> {
            fn from(set: Listed) -> Self {
                Self::from_iter(set.0)
            }
        }

        fn repeats<T: Serialize + DeserializeOwned>(first: &[u8], second: &[u8]) -> bool {
            let version = Version {
                number: 1,
                initial: || unreachable!(),
                load: |_, _| unreachable!(),
                reencode_command: |_, _| unreachable!(),
                digest_command: digest_encoded::<T>,
                conversion: None,
            };
            let [first, second] = [first, second].map(|list| encode_plain(&list.to_vec()).unwrap());
            version.is_repetition(&second, version.fingerprint(&first).unwrap())
        }
        assert!(repeats::<Vec<u8>>(&[1, 2], &[1, 2]));
        assert!(!repeats::<Vec<u8>>(&[1, 2], &[2, 1]));
        assert!((0..20).all(|_| repeats::<Listed>(&[1, 2], &[1, 2])));
        assert!(!repeats::<Listed>(&[1, 2], &[1, 3]));
    }

    #[test]
    fn a_response_keeps_its_digest_when_an_empty_field_is_no_longer_skipped() {
        #[derive(Serialize, Deserialize)]
        struct Unreadable {
            #[serde(skip_serializing_if = "Vec::is_empty")]
            tags: Vec<u8>,
        }
        assert_eq!(digest(&Unreadable { tags: Vec::new() }), digest(&Note { tags: Vec::new() }));
    }
}
