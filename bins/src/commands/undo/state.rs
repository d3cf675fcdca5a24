//! The pairs of a prefix at one revision, of which some values may be damaged.

use std::collections::BTreeSet;

use bytes::Bytes;
use kv::client::{Client, ClientError, Consistency};
use kv::command::{KeyRange, KeyValue, Range, Revision};

pub(super) struct State {
    pub(super) pairs: Vec<KeyValue>,
    pub(super) revision: Revision,
    /// The keys whose values cannot be read. Their pairs have a [`stand_in`], which must never be written.
    pub(super) damaged: BTreeSet<Bytes>,
}

/// Equals only the same damaged version.
pub(super) fn stand_in(pair: KeyValue) -> KeyValue {
    KeyValue { value: format!("\0the damaged value of revision {}", pair.mod_revision).into(), ..pair }
}

/// Reads a prefix at a revision, or at the newest.
pub(super) async fn read(
    client: &Client,
    prefix: &Bytes,
    revision: Option<Revision>,
) -> Result<State, ClientError> {
    let all = Range { revision, ..Range::of(KeyRange::Prefix(prefix.clone())) };
    let is_damage = |error: &ClientError| error.reason().damaged_value().is_some();
    let keys = match client.range(all.clone(), Consistency::Linearizable).await {
        Ok(found) => {
            return Ok(State {
                pairs: found.kvs,
                revision: revision.unwrap_or(found.revision),
                damaged: [].into(),
            });
        }
        Err(error) if is_damage(&error) => {
            client.range(Range { keys_only: true, ..all }, Consistency::Linearizable).await?
        }
        Err(error) => return Err(error),
    };
    let mut state =
        State { pairs: Vec::new(), revision: revision.unwrap_or(keys.revision), damaged: [].into() };
    // Halves each part that has a damaged value.
    let mut parts = vec![&keys.kvs[..]];
    while let Some(part) = parts.pop() {
        let (Some(first), Some(last)) = (part.first(), part.last()) else { continue };
        let keys =
            KeyRange::HalfOpen { start: first.key.clone(), end: [&last.key[..], &[0]].concat().into() };
        let range = Range { revision: Some(state.revision), ..Range::of(keys) };
        match client.range(range, Consistency::Linearizable).await {
            Ok(found) => state.pairs.extend(found.kvs),
            Err(error) if !is_damage(&error) => return Err(error),
            Err(_) if part.len() == 1 => {
                state.damaged.insert(first.key.clone());
                state.pairs.push(stand_in(first.clone()));
            }
            Err(_) => parts.extend(<[_; 2]>::from(part.split_at(part.len() / 2))),
        }
    }
    Ok(state)
}
