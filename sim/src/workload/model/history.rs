//! Checks each answer against the model, when it arrives.
//!
//! A call takes effect between the last entry that was committed when it began and the last one when it ended. So its
//! answer must be the model's at one of these points, which also puts all calls into an order that respects real time. If
//! it changes something there, the next entry must make the same change, and for no other call.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::Arc;

use etcd::proto::etcdserverpb as pb;
use etcd::proto::mvccpb;
use kv::auth::TokenTtl;
use kv::command::KeyRange;
use kv::watch::WatchRequest;

use super::answers::EVENTS;
use super::commands::native_event;
use super::keys::Keys;
use super::message::{Answer, Error, Needs, PREFIX, Request, Response, show};
use super::replay::Replay;
use super::state::State;
use super::tokens::{self, Credentials, Token};
use super::users::{Caller, Users};
use super::validate::validate;
use crate::explain::Site;
use crate::report::{Failure, Witness};

const WRONG_ANSWER: &str = "answers equal the model's";
const NO_RIGHT: &str = "nobody reads or writes without the right";
const REFUSED: &str = "who has the right is not refused";

/// A request, and how it is sent.
#[derive(Clone, Debug)]
pub(super) struct Call {
    pub(super) number: u32,
    pub(super) node: u8,
    /// Whether it uses raftkv's own protocol, whose clients go on to other nodes.
    pub(super) is_native: bool,
    pub(super) credentials: Credentials,
    pub(super) request: Request,
}

/// A call that has begun, with log indexes.
#[derive(Clone)]
pub(super) struct Begun {
    pub(super) call: Arc<Call>,
    /// The last committed entry.
    pub(super) committed: usize,
    /// The last entry that the member had applied, but none with older rights than it must know. It may judge credentials and
    /// answer serializable reads from there on.
    pub(super) applied: usize,
    /// The cluster time at which the member has certainly renewed the call's token.
    pub(super) renewed_ms: u64,
}

impl Begun {
    /// The node that may have renewed its token, or 0 for any.
    fn node(&self) -> u8 {
        if self.call.is_native { 0 } else { self.call.node }
    }
}

pub(super) struct History {
    pub(super) replay: Replay,
    pub(super) tokens: Vec<Token>,
    token_ttl: TokenTtl,
    /// The calls that are under way, or whose outcome is unknown.
    open: BTreeMap<u32, Begun>,
    /// The entries that belong to answered calls, with the numbers of those.
    claimed: BTreeMap<usize, u32>,
    /// The calls whose outcome is known, each with its error. Only a report reads them.
    answered: Vec<(Begun, Option<Error>)>,
}

impl History {
    pub(super) const fn new(replay: Replay, token_ttl: TokenTtl) -> Self {
        Self {
            replay,
            tokens: Vec::new(),
            token_ttl,
            open: BTreeMap::new(),
            claimed: BTreeMap::new(),
            answered: Vec::new(),
        }
    }

    pub(super) fn begin(&mut self, begun: Begun) {
        self.open.insert(begun.call.number, begun);
    }

    /// Checks the answer to a call that ends now.
    pub(super) fn end(&mut self, begun: &Begun, answer: &Answer) -> Result<(), Failure> {
        let call = &*begun.call;
        if *answer == Err(Error::UNKNOWN) {
            self.begin(begun.clone());
            return Ok(());
        }
        self.open.remove(&call.number);
        self.answered.push((begun.clone(), answer.as_ref().err().cloned()));
        let claim = match answer {
            Err(error) if *error == Error::NOT_DONE => None,
            answer => Check::new(self, begun, self.replay.end()).explain(answer)?,
        };
        self.claimed.extend(claim.map(|index| (index, begun.call.number)));
        if let Credentials::Token(token) = call.credentials
            && *answer != Err(Error::INVALID_TOKEN)
        {
            self.tokens[token]
                .used_ms
                .insert(begun.node(), self.replay.points[self.replay.end()].cluster_time_ms);
        }
        if let (Request::Login { name, password }, Ok((Response::Token(text), _))) = (&call.request, answer) {
            self.tokens.push(Token::new(name, password, text, &self.replay.points[begun.committed..]));
        }
        Ok(())
    }

    /// Checks that each other change of the clients' keys belongs to another call whose outcome is unknown.
    pub(super) fn check_unclaimed(&self) -> Result<(), Failure> {
        let mut owners = BTreeMap::new();
        for &index in self.replay.indexes.iter().skip(2).filter(|index| !self.claimed.contains_key(index)) {
            let point = &self.replay.points[index];
            let Some((caller, request, _)) = point.executed.as_deref() else { continue };
            let Some(key) = point.state.changed.iter().find(|key| key.starts_with(PREFIX.as_bytes())) else {
                continue;
            };
            if !matches!(request, Request::Revoke { .. })
                && !self.assign(index, &mut owners, &mut BTreeSet::new())
            {
                let text =
                    format!("entry {index} of {caller:?} {}: {}", self.origin_of(index), show(request));
                let site = Site::everywhere().revision(point.state.revision as u64).key(key);
                return Err(Failure::new("each change has its own request", text).at(site));
            }
        }
        Ok(())
    }

    /// Says which call may have made an entry that should not exist.
    fn origin_of(&self, index: usize) -> String {
        let makes =
            |begun: &Begun| begun.committed < index && Check::new(self, begun, index).makes_last_entry();
        let name = |begun: &Begun| format!("call #{} at n{}", begun.call.number, begun.call.node);
        match self.answered.iter().rfind(|(begun, _)| makes(begun)) {
            Some((begun, Some(error))) => format!("carries out {}, whose answer was {error:?}", name(begun)),
            Some((begun, None)) => match self.claimed.iter().find(|(_, call)| **call == begun.call.number) {
                Some((other, _)) => {
                    format!("carries out {}, and so does entry {other}", name(begun))
                }
                None => format!("carries out {} a second time", name(begun)),
            },
            None => match self.open.values().find(|begun| makes(begun)) {
                Some(begun) => format!("carries out the unanswered {} a second time", name(begun)),
                None => "belongs to no call that had the right".to_owned(),
            },
        }
    }

    /// Finds an open call for an entry, and if necessary others for earlier entries (Kuhn's algorithm for matchings).
    fn assign(&self, index: usize, owners: &mut BTreeMap<u32, usize>, tried: &mut BTreeSet<u32>) -> bool {
        for (&number, begun) in self.open.iter().filter(|(_, begun)| begun.committed < index) {
            if !tried.contains(&number) && Check::new(self, begun, index).makes_last_entry() {
                tried.insert(number);
                if owners.get(&number).copied().is_none_or(|other| self.assign(other, owners, tried)) {
                    owners.insert(number, index);
                    return true;
                }
            }
        }
        false
    }
}

/// The check of one call.
struct Check<'a> {
    history: &'a History,
    call: &'a Call,
    /// The points at which the call was under way.
    during: RangeInclusive<usize>,
    /// The points that its member may have been at.
    known: RangeInclusive<usize>,
    /// Who the member may have taken the client for.
    callers: BTreeSet<Caller>,
    /// What the member may have answered before it looked at the request.
    admissions: Vec<Result<(), Error>>,
}

impl<'a> Check<'a> {
    fn new(history: &'a History, begun: &'a Begun, end: usize) -> Self {
        let (call, known) = (&*begun.call, begun.applied.min(begun.committed)..=end);
        let token =
            if let Credentials::Token(token) = call.credentials { history.tokens.get(token) } else { None };
        let life_ms = token.map(|token| {
            let is_there = |node: u8| node == 0 || call.is_native || node == call.node;
            // Logins at one cluster time get the same text, so the use of one renews the others.
            let is_same = |other: &Token| other.text == token.text;
            let is_in_use = history.open.values().any(|other| {
                matches!(other.call.credentials, Credentials::Token(n) if is_same(&history.tokens[n]))
                    && is_there(other.node())
            });
            let uses = history.tokens.iter().filter(|other| is_same(other)).flat_map(|other| &other.used_ms);
            let uses = uses.filter(|(node, _)| is_there(**node)).map(|(_, used_ms)| *used_ms);
            let used_ms =
                if is_in_use { history.replay.points[end].cluster_time_ms } else { uses.max().unwrap_or(0) };
            token.life_ms(history.token_ttl, begun.renewed_ms, used_ms)
        });
        let (mut callers, mut admissions) = (BTreeSet::new(), Vec::new());
        for point in &history.replay.points[known.clone()] {
            match token.zip(life_ms) {
                Some((token, life_ms)) => token.identify(point, life_ms, &mut callers),
                None => _ = callers.insert(tokens::identify(call.credentials, point)),
            }
            for admission in callers.iter().map(|caller| admit(call, &point.state.users, caller)) {
                if !admissions.contains(&admission) {
                    admissions.push(admission);
                }
            }
        }
        Self { history, call, during: begun.committed..=end, known, callers, admissions }
    }

    fn state(&self, index: usize) -> &'a State {
        &self.history.replay.points[index].state
    }

    /// The model's answer at a point, and the state afterwards.
    fn predict(&self, index: usize, caller: &Caller) -> Result<(Response, State), Error> {
        let (state, request) = (self.state(index), &self.call.request);
        validate(request)?;
        state.users.authorize(caller, request, &state.keys)?;
        state.execute(request, &self.history.replay.past)
    }

    fn makes_last_entry(&self) -> bool {
        let index = *self.during.end();
        let makes =
            |caller| self.predict(index - 1, caller).is_ok_and(|(_, next)| next == *self.state(index));
        self.admissions.contains(&Ok(())) && self.callers.iter().any(makes)
    }

    /// Finds a point at which the model gives this answer. Returns the entry that the call has made, if it changes anything.
    fn explain(&self, answer: &Answer) -> Result<Option<usize>, Failure> {
        if let Err(error) = answer
            && (self.admissions.contains(&Err(error.clone()))
                || validate(&self.call.request).as_ref() == Err(error))
        {
            return Ok(None);
        }
        let explained = match (&self.call.request, answer) {
            _ if !self.admissions.contains(&Ok(())) => None,
            (Request::Watch(watch), Ok((Response::Events(events, end), Some(revision)))) => {
                return self.check_watch(watch, *revision, events, end.as_ref()).map(|()| None);
            }
            (request, _) if self.has_two_steps() => self.explain_steps(request, answer).then_some(None),
            (request, _) if request.is_serializable() => self.find(self.known.clone(), answer),
            _ => self.find(self.during.clone(), answer),
        };
        explained.ok_or_else(|| self.failure(answer))
    }

    fn find(&self, mut points: RangeInclusive<usize>, answer: &Answer) -> Option<Option<usize>> {
        points.find_map(|index| {
            self.callers.iter().find_map(|caller| {
                let predicted = self.predict(index, caller);
                if !self.agrees(&predicted, answer) {
                    return None;
                }
                let Some((_, next)) = predicted.ok().filter(|(_, next)| next != self.state(index)) else {
                    return Some(None);
                };
                let is_free = index < *self.during.end() && !self.history.claimed.contains_key(&(index + 1));
                (is_free && next == *self.state(index + 1)).then_some(Some(index + 1))
            })
        })
    }

    fn agrees(&self, predicted: &Result<(Response, State), Error>, answer: &Answer) -> bool {
        let (Ok((expected, next)), Ok((response, header))) = (predicted, answer) else {
            return predicted.as_ref().err() == answer.as_ref().err();
        };
        let (oldest, newest) =
            (self.state(*self.known.start()).revision, self.state(*self.known.end()).revision);
        let revisions = match &self.call.request {
            request if request.has_exact_header() => next.revision..=next.revision,
            Request::Range(_) => next.revision..=newest,
            _ => oldest..=newest,
        };
        let is_equal = expected == response || matches!(response, Response::Token(_));
        is_equal && header.is_none_or(|revision| revisions.contains(&revision))
    }

    /// Whether the member checks the rights at one point and gets the answer at another. Such requests change nothing.
    const fn has_two_steps(&self) -> bool {
        match self.call.request {
            Request::KeepAlive { .. } | Request::TimeToLive { .. } | Request::Leases => true,
            Request::Login { .. } | Request::Watch(_) => true,
            Request::Admin { needs, .. } => !matches!(needs, Needs::Root),
            Request::Range(_) => self.call.is_native,
            _ => false,
        }
    }

    fn explain_steps(&self, request: &Request, answer: &Answer) -> bool {
        let during = || self.during.clone().map(|index| self.state(index));
        if let (Request::Login { name, .. }, Err(error)) = (request, answer)
            && *error == Error::INVALID_TOKEN
        {
            // The password has changed while it was checked.
            let since = |state: &State| state.users.users.get(name).map(|user| user.since);
            return during().any(|state| since(state) != since(self.state(*self.during.start())));
        }
        // For requests about leases, a member that knows that authentication is enabled waits for the newest users.
        let may_be_stale =
            self.call.is_native || matches!(request, Request::Admin { .. } | Request::Watch(_));
        let users = self.known.clone().map(|index| (index, &self.state(index).users));
        let users = users.filter(|(index, users)| {
            may_be_stale || self.during.contains(index) || users.enabled_at.is_none()
        });
        let mut users: Vec<&Arc<Users>> = users.map(|(_, users)| users).collect();
        users.dedup_by_key(|users| users.revision);
        let expected = match answer {
            Err(error) if error.is_denial() => Err(error.clone()),
            _ => Ok(()),
        };
        let is_judged = during().any(|state| {
            let mut keys = Keys::clone(&state.keys);
            if let Ok((Response::Leases(listed), _)) = answer {
                keys.retain(|_, pair| listed.contains(&pair.lease));
            }
            users.iter().any(|users| {
                self.callers.iter().any(|caller| users.authorize(caller, request, &keys) == expected)
            })
        });
        let points = if request.is_serializable() { &self.known } else { &self.during };
        let is_answered =
            || points.clone().any(|index| self.agrees(&self.predict(index, &Caller::Cluster), answer));
        is_judged && (expected.is_err() || is_answered())
    }

    /// A watch reports the model's changes, and only while its caller may read them.
    fn check_watch(
        &self,
        watch: &pb::WatchCreateRequest,
        created: i64,
        events: &[mvccpb::Event],
        end: Option<&Error>,
    ) -> Result<(), Failure> {
        let replay = &self.history.replay;
        let last = events.last().and_then(|event| event.kv.as_ref()).map_or(0, |pair| pair.mod_revision);
        let first = if watch.start_revision > 0 { watch.start_revision } else { created + 1 };
        let range = match watch.range_end.clone() {
            end if end.is_empty() => KeyRange::Key(watch.key.clone()),
            end => KeyRange::HalfOpen { start: watch.key.clone(), end },
        };
        let found: Result<Vec<_>, _> = events.iter().cloned().map(native_event).collect();
        let revisions = first as u64..=last as u64;
        let checked = found
            .map_err(Into::into)
            .and_then(|found| replay.check_events(&WatchRequest::new(range), revisions, &found, 0));
        checked.map_err(|difference| {
            let Call { number, node, .. } = *self.call;
            difference
                .of(format_args!("#{number}"))
                .failure(EVENTS, Site::on(node))
                .seen_in([Witness::Operation { number }])
        })?;
        let is_judged = |from: usize, verdict: Result<(), Error>| {
            let mut states = (from..=*self.known.end()).map(|index| self.state(index));
            states.any(|it| {
                self.callers
                    .iter()
                    .any(|caller| it.users.authorize(caller, &self.call.request, &it.keys) == verdict)
            })
        };
        let written = replay.indexes.get(last as usize).copied().unwrap_or(0);
        if !is_judged(written.max(*self.known.start()), Ok(())) {
            let mut text = format!(
                "runs up to revision {last}, of entry {written}, but from then on the caller may not read its keys"
            );
            for caller in &self.callers {
                text += &format!("\n  after that entry, {}", self.state(written).users.show_rights(caller));
            }
            return Err(self.broken(NO_RIGHT, &text, last));
        }
        match end {
            Some(error) if !is_judged(*self.known.start(), Err(error.clone())) => {
                Err(self.broken(REFUSED, &format!("is cancelled: {}", error.text), last))
            }
            _ => Ok(()),
        }
    }

    fn failure(&self, answer: &Answer) -> Failure {
        let mut predictions = Vec::new();
        for index in self.during.clone() {
            for caller in &self.callers {
                let predicted = admit(self.call, &self.state(index).users, caller)
                    .and_then(|()| self.predict(index, caller));
                let predicted = predicted.map(|(response, next)| (response, Some(next.revision)));
                if !predictions.iter().any(|(_, other)| *other == predicted) {
                    predictions.push((index, predicted));
                }
            }
        }
        let is_denial = |answer: &Answer| answer.as_ref().is_err_and(Error::is_denial);
        let is_stale = !self.has_two_steps() && self.find(0..=*self.during.start(), answer) == Some(None);
        let (rule, why) = match is_denial(answer) {
            true => (REFUSED, ""),
            false if predictions.iter().all(|(_, predicted)| is_denial(predicted)) => (NO_RIGHT, ""),
            false if predictions.iter().any(|(_, predicted)| predicted == answer) => {
                (WRONG_ANSWER, ", but no entry of the log makes the model's change")
            }
            false if is_stale => (WRONG_ANSWER, ", as the model does before the call"),
            false => (WRONG_ANSWER, ""),
        };
        let lines = predictions
            .iter()
            .take(3)
            // Long values are cut. One that then looks like the answer would hide that it differs.
            .filter(|(_, it)| it == answer || show(it) != show(answer))
            .map(|(index, it)| format!("\n  the model after entry {index}: {}", show(it)));
        let mut text = format!("is answered with {}{why}{}", show(answer), lines.collect::<String>());
        // An error is short, and has no fields to compare.
        if let (Ok(_), Some((index, predicted @ Ok(_)))) = (answer, predictions.last())
            && predicted != answer
        {
            text += &format!(
                "\n  it differs from the model's after entry {index} in {}",
                crate::explain::difference(answer, predicted)
            );
        }
        let revision = answer.as_ref().ok().and_then(|(_, revision)| *revision);
        self.broken(rule, &text, revision.unwrap_or(self.state(*self.during.start()).revision))
    }

    fn broken(&self, rule: &str, text: &str, revision: i64) -> Failure {
        let Call { number, node, credentials, request, .. } = self.call;
        let mut text = format!(
            "#{number} {} to n{node}\n  {text}\n  during entries {:?}, when n{node} had to judge by entry {} or later",
            show(request),
            self.during,
            self.known.start()
        );
        let users = &self.state(*self.during.start()).users;
        if *credentials != Credentials::None || users.enabled_at.is_some() {
            text += &format!("\n  {credentials:?} stands for {:?}", self.callers);
            for caller in &self.callers {
                text += &format!("\n  after entry {}, {}", self.during.start(), users.show_rights(caller));
            }
        }
        let site = Site::on(*node).revision(revision as u64);
        let site = request.first_key().map_or(site.clone(), |key| site.key(&key[..key.len().min(100)]));
        Failure::new(rule, text).seen_in([Witness::Operation { number: *number }]).at(site)
    }
}

/// The check that a member makes by its own state, before it looks at the content of a request.
fn admit(call: &Call, users: &Users, caller: &Caller) -> Result<(), Error> {
    match call.request {
        _ if call.request.needs_no_user() => Ok(()),
        _ if call.is_native => users.require_root(caller),
        _ => users.limits(caller).map(drop),
    }
}
