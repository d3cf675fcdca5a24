//! One key of a store: how requests change its value.

use std::collections::BTreeSet;

use crate::check::history::{Answer, End, EventNumber, Operation, Request, Text};

/// The value of the key, or `None` if the key is absent.
pub(super) type Value = Option<Text>;

/// A call on a key.
#[derive(Clone, Debug)]
pub(super) struct Call {
    pub(super) request: Request<Text>,
    /// When the call was made.
    pub(super) called: EventNumber,
    /// When the call returned, and its answer. `None` if the outcome is unknown.
    pub(super) returned: Option<(EventNumber, Answer<Text>)>,
}

impl Call {
    pub(super) fn of(operation: &Operation) -> Self {
        let returned = match &operation.end {
            End::Ok { at, answer } => Some((*at, answer.clone())),
            End::Fail { .. } | End::Info { .. } => None,
        };
        Self { request: operation.request.clone(), called: operation.call, returned }
    }

    pub(super) fn end(&self) -> EventNumber {
        self.returned.as_ref().map_or(EventNumber::MAX, |(at, _)| *at)
    }
}

/// Returns the value after a request, and the answer.
pub(super) fn step(before: &Value, request: &Request<Text>) -> (Value, Answer<Text>) {
    match request {
        Request::Get { .. } => (before.clone(), Answer::Value(before.clone())),
        Request::Put { value, .. } => (value.clone(), Answer::Done),
        Request::Append { value, .. } => {
            let text = before.as_deref().unwrap_or_default();
            (Some(format!("{text}{value}").into()), Answer::Done)
        }
        Request::Delete { .. } => (None, Answer::Done),
        Request::Cas { expect, value, .. } if expect == before => (value.clone(), Answer::Succeeded(true)),
        Request::Cas { .. } => (before.clone(), Answer::Succeeded(false)),
    }
}

/// Whether a request with this answer changed nothing.
pub(super) fn is_read(request: &Request<Text>, answer: &Answer<Text>) -> bool {
    matches!(request, Request::Get { .. }) || *answer == Answer::Succeeded(false)
}

/// Decides whether a write with an unknown outcome, which turned one value into another, can matter to the other calls:
/// some call saw its value, or a compare-and-swap failed that would have succeeded without the write.
pub(super) fn can_matter(calls: &[Call]) -> impl Fn(&Value, &Value) -> bool {
    let appended = calls.iter().filter_map(|call| match &call.request {
        Request::Append { value, .. } => Some(value.clone()),
        _ => None,
    });
    let appended: BTreeSet<Text> = appended.collect();
    let (mut seen, mut missed) = (Values::new(&appended), Values::new(&appended));
    let mut unknown = Vec::new();
    for call in calls {
        match (&call.request, &call.returned) {
            (Request::Get { .. }, Some((_, Answer::Value(value)))) => seen.insert(value),
            (Request::Cas { expect, .. }, Some((_, Answer::Succeeded(false)))) => missed.insert(expect),
            (Request::Cas { expect, .. }, Some(_)) => seen.insert(expect),
            (Request::Cas { expect, value, .. }, None) => unknown.push((expect, value)),
            _ => {}
        }
    }
    // If the effect of an unknown cas matters, so does the value that it expects.
    while let Some(at) = unknown.iter().position(|(_, value)| seen.is_reachable_from(value)) {
        seen.insert(unknown.swap_remove(at).0);
    }
    move |before, after| seen.is_reachable_from(after) || missed.is_reachable_from(before)
}

/// The values of the key that other calls depend on.
struct Values {
    values: BTreeSet<Value>,
    /// All appended strings.
    appended: BTreeSet<Text>,
    /// Whether appends alone can produce one of the values or a prefix of one.
    is_appended: bool,
}

impl Values {
    fn new(appended: &BTreeSet<Text>) -> Self {
        Self { values: BTreeSet::new(), appended: appended.clone(), is_appended: false }
    }

    fn insert(&mut self, value: &Value) {
        let begins_with = |text: &Text| value.as_ref().is_some_and(|value| value.starts_with(&**text));
        self.is_appended |= self.appended.iter().any(begins_with);
        self.values.insert(value.clone());
    }

    /// Whether `value` is one of the values, or appends can turn it into one.
    fn is_reachable_from(&self, value: &Value) -> bool {
        match value {
            None if self.is_appended => true,
            Some(text) if !self.appended.is_empty() => {
                let next = self.values.range(value..).next();
                next.is_some_and(|value| value.as_ref().is_some_and(|value| value.starts_with(&**text)))
            }
            value => self.values.contains(value),
        }
    }
}
