//! The caller's part of a call with an [idempotency key](crate::machine::keys).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use super::RawNode;
use crate::core::{Reason, RequestError};
use crate::machine::calls::{Calls, other_version};
use crate::machine::keys::{FirstCall, KeyError, KeyLimits, KeyedCall, KeyedReply};
use crate::machine::versions::Versions;
use crate::machine::wire::{Reply, Request};

/// Sends a command of the program's newest version until the state has answered. Returns the response in that version, or why the state
/// gives none. Afterwards, `sent` says whether the command may have been applied, or may still be.
pub(super) async fn call(
    calls: &Arc<Calls>,
    key: &str,
    command: &[u8],
    sent: &AtomicBool,
) -> Result<Result<Vec<u8>, KeyError>, RequestError> {
    let versions = &calls.shared.versions;
    // The key also guards the attempts of this call, so it must outlive them.
    let attempts_ms = u64::try_from(calls.timeout.saturating_mul(2).as_millis()).unwrap_or(u64::MAX);
    let limits =
        KeyLimits { lifetime_ms: versions.key_limits.lifetime_ms.max(attempts_ms), ..versions.key_limits };
    loop {
        let (version, translated) = RawNode::in_current_version(calls, command).await?;
        let fingerprint = versions
            .get(version)
            .map_err(Reason::Encoding)?
            .fingerprint(&translated)
            .map_err(Reason::from)?;
        let call = KeyedCall { key, limits, version, fingerprint, command: &translated };
        let reply = match calls.deliver(|| Request::AppendKeyed(call), sent).await? {
            Reply::Done(reply) => postcard::from_bytes(&reply),
            Reply::BadResponse(why) => return Ok(Err(KeyError::NoResponse(why))),
            // The state has another version. No earlier attempt was applied, or the state would have answered with its key. None can be
            // applied later, because the version never goes back.
            Reply::Nothing => {
                sent.store(false, Ordering::Relaxed);
                calls.catch_up().await?;
                continue;
            }
            Reply::Opened(_) | Reply::SessionEnded | Reply::AnswerLost => {
                return Err(RequestError::Unknown(Reason::ResponseLost));
            }
        };
        return match reply.map_err(|error| RequestError::Unknown(other_version("answer", &error)))? {
            KeyedReply::Full => Ok(Err(KeyError::Full)),
            // This program stops when it reaches the switch. Another member can answer.
            KeyedReply::First(first) if first.version > versions.newest().number() => {
                Err(RequestError::Unknown(Reason::Stopped))
            }
            KeyedReply::First(first) => Ok(response(versions, command, &call, first)),
        };
    }
}

/// The response to the first call with the key, if that had the same command.
fn response(
    versions: &Versions,
    command: &[u8],
    call: &KeyedCall<'_>,
    first: FirstCall,
) -> Result<Vec<u8>, KeyError> {
    let version = versions.get(first.version).map_err(KeyError::NoResponse)?;
    let is_same = if first.version == call.version {
        call.fingerprint == first.fingerprint || version.is_repetition(call.command, first.fingerprint)
    } else {
        let old = versions.downgrade_command(command, first.version);
        old.is_ok_and(|old| version.is_repetition(&old, first.fingerprint))
    };
    if !is_same && !crate::mutant!("machine-key-reused") {
        // Two programs can build different commands from one request, and the state keeps too little to translate the first one.
        if first.version != call.version {
            return Err(KeyError::OtherVersion { version: first.version });
        }
        return Err(KeyError::Reused);
    }
    let Some(response) = first.response else {
        let why = "the first command with this key was skipped, or its response cannot be encoded";
        return Err(KeyError::NoResponse(why.to_owned()));
    };
    versions.upgrade_response(first.version, &response).map_err(KeyError::NoResponse)
}
