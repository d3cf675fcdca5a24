//! The replicated state: what an entry does to it, and its encoding in snapshots.
//!
//! A snapshot is a MessagePack map. Format 1 has the keys `time_ms`, `hash`, `sessions` and `machine`. Format 2 begins with
//! `format` and `version`, which 0.1.0 ignores. From version 2 of the type on, the last key is `state`, so that 0.1.0 stops.
//! Format 3 adds `spent` and `index_offset`, and format 4 `calendar_ms` and `keys`.

use std::io::{self, BufWriter, Write};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use rmp_serde::encode::write_named;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::Context;
use super::encoding::{UnknownFields, ValueError, needs_format_4};
use super::keys::{KeyedCall, KeyedReply, Keys};
use super::sessions::Sessions;
use super::versions::{Instance, NotApplied, Versions, unreturnable};
use super::wire::{Body, Content, FORMAT_3, FORMAT_4, Reply, Unpacked, pack, unpack_entry};
use crate::core::{Entry, Index, LogId, NodeId, Payload, SplitMix64};
use crate::state_machine::Applied;

const NEWER_RELEASE: &str = "it is damaged, or other members run a newer program: update this one";
const NEEDS_VERSION: &str =
    "the type was changed without a new `Machine::VERSION`; start the program that has written it";

/// By how much a recovery raises the indexes that the type sees, if the clock is behind. The lost members may have used those that follow the kept log.
const INDEX_JUMP: u64 = 1_000_000_000;

/// The pause before a timer call that has panicked is repeated. Each one costs a snapshot.
const RETRY_MS: u64 = 60_000;

#[derive(Clone)]
pub(super) struct State {
    /// Not encoded: a snapshot's header has it.
    pub(super) applied: Applied,
    pub(super) time_ms: u64,
    /// The latest calendar time among the applied entries, since 1970.
    pub(super) calendar_ms: u64,
    /// Depends on all responses so far, so that members can compare them. 0 before the first command.
    pub(super) hash: u64,
    /// The newest format among the applied entries.
    pub(super) format: u8,
    sessions: Sessions,
    keys: Keys,
    /// A deadline for which the type was called, and that it still names. If the call was undone, also when to repeat it.
    spent: Option<(u64, Option<u64>)>,
    /// Added to positions in the log before a user sees them.
    index_offset: u64,
    pub(super) machine: Instance,
}

/// A command that was applied, in the encoding of the state's version, or a call at a deadline.
#[derive(Clone)]
#[non_exhaustive]
pub struct AppliedCommand {
    /// Its position in the log.
    pub index: u64,
    /// Its time.
    pub time: Duration,
    calendar_time: SystemTime,
    /// The version that has applied it.
    pub version: u32,
    /// The command.
    pub command: Bytes,
    /// The response; empty if it cannot be encoded.
    pub response: Bytes,
    /// Whether it is a call at a deadline, which has neither a command nor a response.
    pub is_timer: bool,
}

impl AppliedCommand {
    /// The context that it was applied with.
    #[must_use]
    pub fn context(&self) -> Context {
        Context::new(self.index, self.time).with_calendar_time(self.calendar_time)
    }
}

/// What an entry has done to the user's state.
pub(super) enum Effect {
    None,
    Command(AppliedCommand),
    Switch,
    /// Nothing, but the state is to be [compared](super::calls::compare).
    Sample,
    /// Nothing, but a quorum had this digest at an earlier sample.
    Verdict {
        sample: Index,
        digest: u32,
    },
}

/// Why an entry cannot be applied.
pub(super) enum Fault {
    /// This program does not understand it. The user's state is unchanged.
    Unsupported(String),
    /// `apply` panicked with this message. The state is changed in part.
    Panicked(String),
}

/// Why a snapshot would not give the state back.
#[derive(Debug, thiserror::Error)]
pub(super) enum Unreadable {
    #[error("the type cannot read the state that it writes ({0}); correct its `Serialize` or `Deserialize`")]
    ByType(ValueError),
    #[error("the state has {0}, which raftkv 0.3.0 would lose; update all members")]
    ByOldRelease(String),
}

/// What to do with the command in an entry.
#[derive(Clone, Copy)]
pub(super) enum Mode<'a> {
    Apply,
    /// Leave it out, because `apply` has panicked with this message.
    Skip(&'a str),
}

impl State {
    pub(super) fn new(versions: &Versions) -> Self {
        Self {
            applied: Applied::default(),
            time_ms: 0,
            calendar_ms: 0,
            hash: 0,
            format: 1,
            sessions: Sessions::default(),
            keys: Keys::default(),
            spent: None,
            index_offset: 0,
            machine: versions.oldest().initial(),
        }
    }

    /// The version of the type; `None` in a new cluster, which can still begin at any version.
    pub(super) fn version(&self) -> Option<u32> {
        (self.hash != 0).then(|| self.machine.version())
    }

    /// An entry's [index](Context::index), as users see it.
    pub(super) const fn visible(&self, index: Index) -> u64 {
        index.0.saturating_add(self.index_offset)
    }

    pub(super) const fn visible_id(&self, id: LogId) -> LogId {
        LogId { term: id.term, index: Index(self.visible(id.index)) }
    }

    /// Makes this the first state of a recovered cluster. Another one may have begun with the same state, or a later one. No cluster has
    /// a million entries per second, so the microseconds since 1970 are beyond their indexes too.
    pub(super) fn mark_recovered(&mut self, unix_ms: u64) {
        self.format = FORMAT_4;
        if !crate::mutant!("machine-index-reused") {
            // The clock must be a second ahead, for the entries that are lost.
            let ahead = unix_ms.saturating_mul(1_000).saturating_sub(self.visible(self.applied.last.index));
            let jump = if ahead >= 1_000_000 { ahead } else { INDEX_JUMP };
            self.index_offset = self.index_offset.saturating_add(jump);
        }
    }

    /// When the type is to be called next. The error is the message of its panic.
    pub(super) fn deadline_ms(&self) -> Result<Option<u64>, String> {
        Ok(match (self.machine.deadline_ms()?, self.spent) {
            (Some(deadline), Some((spent, retry_ms))) if deadline == spent => retry_ms,
            (deadline, _) => deadline,
        })
    }

    pub(super) fn apply(
        &mut self,
        versions: &Versions,
        entry: &Entry,
        mode: Mode<'_>,
    ) -> Result<(Reply, Effect), Fault> {
        let outcome = match &entry.payload {
            Payload::Noop => (Reply::Nothing, Effect::None),
            Payload::Command(bytes) => self.execute(versions, entry.index, bytes, mode)?,
            Payload::Configuration(configuration) => {
                self.sessions.retain(configuration);
                self.applied.configuration = Some(configuration.clone());
                (Reply::Nothing, Effect::None)
            }
        };
        self.applied.last = entry.log_id();
        Ok(outcome)
    }

    fn execute(
        &mut self,
        versions: &Versions,
        index: Index,
        entry: &Bytes,
        mode: Mode<'_>,
    ) -> Result<(Reply, Effect), Fault> {
        let Unpacked { time_ms, calendar_ms, content, format } =
            unpack_entry(entry).ok_or_else(|| Fault::Unsupported(NEWER_RELEASE.to_owned()))?;
        self.time_ms = self.time_ms.max(time_ms);
        if calendar_ms > self.calendar_ms || crate::mutant!("machine-calendar-goes-back") {
            self.calendar_ms = calendar_ms;
        }
        self.format = self.format.max(format);
        self.keys.expire(self.time_ms);
        let body = match content {
            Content::Body(body) => body,
            Content::Timer { version } => {
                return Ok((Reply::Nothing, self.fire(versions, index, version, mode)?));
            }
            Content::Keyed(call) => return self.call_with_key(versions, index, entry, &call, mode),
            Content::Noop => return Ok((Reply::Nothing, Effect::None)),
            Content::Sample => return Ok((Reply::Nothing, Effect::Sample)),
            Content::Verdict { sample, digest } => {
                return Ok((Reply::Nothing, Effect::Verdict { sample, digest }));
            }
        };
        let (version, stamp, command) = match body {
            Body::Open { member, process } => {
                return Ok((Reply::Opened(self.sessions.open(member, process, index)), Effect::None));
            }
            Body::Switch { from, to, asked } => {
                let effect = self.switch(versions, index, (from, to), &asked).map_err(Fault::Unsupported)?;
                return Ok((Reply::Nothing, effect));
            }
            Body::Call { stamp, command } => (1, stamp, command),
            Body::VersionedCall { version, stamp, command } => (version, stamp, command),
        };
        if let Some(reply) = self.sessions.reply(&stamp) {
            return Ok((reply, Effect::None));
        }
        if !self.takes_commands_of(versions, version)? {
            return Ok((Reply::Nothing, Effect::None));
        }
        let (reply, effect) = self.call(index, entry.slice_ref(command), unknown_fields(format), mode)?;
        let response = match &effect {
            Effect::Command(applied) => Some(&applied.response),
            _ => None,
        };
        self.sessions.keep(&stamp, response);
        Ok((reply, effect))
    }

    /// Whether the state has this version. If it has not, the caller translates its command again, because it must know which version answers.
    fn takes_commands_of(&self, versions: &Versions, version: u32) -> Result<bool, Fault> {
        if version != self.version().unwrap_or(1) && !crate::mutant!("machine-stale-call") {
            return Ok(false);
        }
        if self.version().is_none() {
            versions.get(version).map_err(Fault::Unsupported)?;
        }
        Ok(true)
    }

    fn call_with_key(
        &mut self,
        versions: &Versions,
        index: Index,
        entry: &Bytes,
        call: &KeyedCall<'_>,
        mode: Mode<'_>,
    ) -> Result<(Reply, Effect), Fault> {
        if let Some(reply) = self.keys.reply(call) {
            return Ok((keyed_reply(&reply), Effect::None));
        }
        if !self.takes_commands_of(versions, call.version)? {
            return Ok((Reply::Nothing, Effect::None));
        }
        let (reply, effect) = self.call(index, entry.slice_ref(call.command), UnknownFields::Refuse, mode)?;
        let Reply::Done(response) = reply else {
            self.keys.keep(call, self.time_ms, None);
            return Ok((reply, effect));
        };
        let first = self.keys.keep(call, self.time_ms, Some(&response));
        Ok((keyed_reply(&KeyedReply::First(first)), effect))
    }

    /// The state decides whether the deadline has come. So a second entry for the same deadline does nothing.
    fn fire(
        &mut self,
        versions: &Versions,
        index: Index,
        version: u32,
        mode: Mode<'_>,
    ) -> Result<Effect, Fault> {
        if version != self.version().unwrap_or(1) {
            return Ok(Effect::None);
        }
        versions.get(version).map_err(Fault::Unsupported)?;
        let is_due = |deadline: &u64| *deadline <= self.time_ms || crate::mutant!("machine-timer-unchecked");
        let (Some(_), Ok(Some(deadline))) =
            (self.deadline_ms().ok().flatten().filter(is_due), self.machine.deadline_ms())
        else {
            return Ok(Effect::None);
        };
        let effect = match mode {
            Mode::Skip(_) => Effect::None,
            Mode::Apply => {
                let applied = AppliedCommand { is_timer: true, ..self.about_to_apply(index) };
                self.machine.on_deadline(&applied.context()).map_err(Fault::Panicked)?;
                Effect::Command(applied)
            }
        };
        self.add_to_hash(index, if let Mode::Apply = mode { b"\xc1timer" } else { SKIPPED });
        let retry_ms = matches!(mode, Mode::Skip(_)).then(|| self.time_ms.saturating_add(RETRY_MS));
        self.spent = Some((deadline, retry_ms));
        self.forget_spent();
        if let Some((_, None)) = self.spent {
            tracing::error!(%index, "`on_deadline` has not moved the deadline, so it is not called again until a command does");
        }
        Ok(effect)
    }

    /// Once the type names another deadline, the same one may come again.
    fn forget_spent(&mut self) {
        self.spent.take_if(|(spent, _)| self.machine.deadline_ms() != Ok(Some(*spent)));
    }

    fn call(
        &mut self,
        index: Index,
        command: Bytes,
        unknown: UnknownFields,
        mode: Mode<'_>,
    ) -> Result<(Reply, Effect), Fault> {
        if let Mode::Skip(panic) = mode {
            self.add_to_hash(index, SKIPPED);
            let why = format!("the command was skipped, because `apply` panicked: {panic}");
            return Ok((Reply::BadResponse(why), Effect::None));
        }
        let applied = self.about_to_apply(index);
        let response = match self.machine.apply_in_format(&command, unknown, &applied.context(), self.format)
        {
            Ok(response) => response,
            Err(NotApplied::Misfit(misfit)) => {
                return Err(Fault::Unsupported(format!("{misfit}; {NEEDS_VERSION}")));
            }
            Err(NotApplied::Panicked(panic)) => return Err(Fault::Panicked(panic)),
        };
        match response.digest {
            Some(digest) => self.add_to_hash(index, &digest.to_le_bytes()),
            None => self.add_to_hash(index, response.bytes.as_deref().unwrap_or_default()),
        }
        let (response, reply) = match response.bytes.map(Bytes::from) {
            Ok(bytes) => (bytes.clone(), Reply::Done(bytes)),
            Err(error) => (Bytes::new(), Reply::BadResponse(unreturnable(&error))),
        };
        self.forget_spent();
        Ok((reply, Effect::Command(AppliedCommand { command, response, ..applied })))
    }

    /// Describes the entry at `index`, without its command and response.
    fn about_to_apply(&self, index: Index) -> AppliedCommand {
        AppliedCommand {
            index: self.visible(index),
            time: Duration::from_millis(self.time_ms),
            calendar_time: SystemTime::UNIX_EPOCH + Duration::from_millis(self.calendar_ms),
            version: self.machine.version(),
            command: Bytes::new(),
            response: Bytes::new(),
            is_timer: false,
        }
    }

    fn add_to_hash(&mut self, index: Index, bytes: &[u8]) {
        self.hash = bytes.chunks(8).fold(SplitMix64::derived(self.hash, index.0).next_u64(), mix);
    }

    fn switch(
        &mut self,
        versions: &Versions,
        index: Index,
        (from, to): (Option<u32>, u32),
        asked: &[NodeId],
    ) -> Result<Effect, String> {
        let members = self.applied.configuration.iter().flat_map(|configuration| configuration.members());
        if from != self.version() || from >= Some(to) || !{ members }.all(|member| asked.contains(&member)) {
            return Ok(Effect::None);
        }
        self.machine = match from {
            Some(_) => versions.upgrade(self.machine.clone(), to)?,
            None => versions.get(to)?.initial(),
        };
        self.add_to_hash(index, &to.to_le_bytes());
        self.spent = None;
        Ok(Effect::Switch)
    }

    /// Encodes a snapshot. Fails with [`Unreadable`] if no start could decode it.
    pub(super) fn write_to(&self, out: &mut dyn Write) -> io::Result<()> {
        let out = &mut BufWriter::new(out);
        let version = if crate::mutant!("machine-snap-version") { 1 } else { self.version().unwrap_or(1) };
        out.write_all(&[MAP | (2 + 2 * self.format)])?;
        if self.format >= 2 {
            write_pair(out, "format", &self.format)?;
            write_pair(out, "version", &version)?;
        }
        if self.format >= FORMAT_3 {
            write_pair(out, "spent", &self.spent)?;
            write_pair(out, "index_offset", &self.index_offset)?;
        }
        if self.format >= FORMAT_4 {
            write_pair(out, "calendar_ms", &self.calendar_ms)?;
            write_pair(out, "keys", &self.keys)?;
        }
        write_pair(out, "time_ms", &self.time_ms)?;
        write_pair(out, "hash", &self.hash)?;
        write_pair(out, "sessions", &self.sessions)?;
        write_named(out, if version == 1 { "machine" } else { "state" }).map_err(disk_error)?;
        out.write_all(&self.encode_machine().map_err(io::Error::other)?)?;
        out.flush()
    }

    fn encode_machine(&self) -> Result<Vec<u8>, Unreadable> {
        // The state of a new cluster is never decoded: a start takes the type's default.
        if self.version().is_none() || crate::mutant!("machine-snapshot-unread") {
            return self.machine.encode().map_err(Unreadable::ByType);
        }
        let encoded = self.machine.encode_intact().map_err(Unreadable::ByType)?;
        if self.format < FORMAT_4
            && let Some(part) = needs_format_4(&encoded)
        {
            return Err(Unreadable::ByOldRelease(part));
        }
        Ok(encoded)
    }

    /// What a snapshot that begins with these bytes adds to its indexes; `None` before format 3.
    pub(super) fn index_offset_in(head: &[u8]) -> Option<u64> {
        let mut rest = head.get(1..)?;
        while take::<String>(&mut rest).ok()? != "index_offset" {
            rmpv::decode::read_value(&mut rest).ok()?;
        }
        take(&mut rest).ok()
    }

    /// Decodes a snapshot.
    pub(super) fn read(versions: &Versions, applied: Applied, bytes: &[u8]) -> Result<Self, String> {
        let mut state = Self { applied, ..Self::new(versions) };
        let (mut rest, mut version) = (bytes.get(1..).unwrap_or_default(), 1);
        loop {
            match take::<String>(&mut rest)?.as_str() {
                "format" => state.format = take(&mut rest)?,
                _ if state.format > FORMAT_4 => return Err(NEWER_RELEASE.to_owned()),
                "version" => version = take(&mut rest)?,
                "spent" => state.spent = take(&mut rest)?,
                "index_offset" => state.index_offset = take(&mut rest)?,
                "time_ms" => state.time_ms = take(&mut rest)?,
                "calendar_ms" => state.calendar_ms = take(&mut rest)?,
                "keys" => state.keys = take(&mut rest)?,
                "hash" => state.hash = take(&mut rest)?,
                "sessions" => state.sessions = take(&mut rest)?,
                "machine" | "state" => break,
                _ => return Err(NEWER_RELEASE.to_owned()),
            }
        }
        if state.version().is_some() {
            let loaded = versions.get(version)?.load(rest, unknown_fields(state.format));
            state.machine = loaded.map_err(|misfit| format!("{misfit}; {NEEDS_VERSION}"))?;
        }
        Ok(state)
    }
}

/// Stands in the hash for the response of a command that was skipped.
const SKIPPED: &[u8] = b"\xc1skipped";

/// The first byte of a MessagePack map, without its length.
const MAP: u8 = 0x80;

fn keyed_reply(reply: &KeyedReply) -> Reply {
    match pack(reply) {
        Ok(bytes) => Reply::Done(bytes.into()),
        Err(reason) => Reply::BadResponse(reason.to_string()),
    }
}

fn unknown_fields(format: u8) -> UnknownFields {
    if format == 1 { UnknownFields::Warn } else { UnknownFields::Refuse }
}

/// Adds up to 8 bytes to a hash.
fn mix(hash: u64, bytes: &[u8]) -> u64 {
    let word = bytes.iter().fold(bytes.len() as u64, |word, byte| (word << 8) | u64::from(*byte));
    SplitMix64::new(hash ^ word).next_u64()
}

fn take<T: DeserializeOwned>(rest: &mut &[u8]) -> Result<T, String> {
    rmp_serde::from_read(rest).map_err(|error| format!("{error}; {NEWER_RELEASE}"))
}

fn write_pair(out: &mut impl Write, key: &str, value: &impl Serialize) -> io::Result<()> {
    write_named(out, key).and_then(|()| write_named(out, value)).map_err(disk_error)
}

/// The error of the disk, or of the encoding if the disk is not the cause.
fn disk_error(error: rmp_serde::encode::Error) -> io::Error {
    let cause =
        std::error::Error::source(&error).and_then(|cause| cause.source()?.downcast_ref::<io::Error>());
    match cause {
        Some(cause) => io::Error::new(cause.kind(), cause.to_string()),
        None => io::Error::other(error),
    }
}
