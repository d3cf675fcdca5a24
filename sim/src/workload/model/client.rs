//! The clients: when they send what, to which member, and as whom.

mod sequences;

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

use base64::Engine;
use bytes::Bytes;
use etcd::proto::etcdserverpb::request_op::Request as Step;
use etcd::proto::etcdserverpb::{self as pb};
use parking_lot::{Mutex, MutexGuard};

use super::draw::{self, Draw};
use super::draw_users::USERS;
use super::history::{Begun, Call, History};
use super::known_rights::KnownRights;
use super::message::{Answer, Error, Needs, Request, show, steps};
use super::replay::Replay;
use super::send;
use super::tokens::Credentials;
use super::users::ROOT;
use crate::app::{View, WorkloadSetup};
use crate::explain::trace::{Event, Source};
use crate::plan::Operation;
use crate::random::Random;
use crate::workload::client::connect_with_token;
use crate::workload::grpc::{self, Channel};
use crate::workload::profile::Profile;

const MILLISECOND: u64 = 1_000_000;
/// The number of the first call. It is higher than those of the plan's operations.
const FIRST_NUMBER: u32 = 2_000_000;
/// How many calls of one client may be under way.
const CALLS_MAX: usize = 4;
/// A node keeps up if it lacks no more entries than this.
const BEHIND_ENTRIES_MAX: u64 = 10;
/// The longest time that a watch runs.
const WATCH_NS_MAX: u64 = 1_000 * MILLISECOND;
/// How many of 1,000 requests are followed by a sequence, in runs with users.
const SEQUENCES_PER_MILLE: u32 = 40;
/// How often the operator looks for something to repair.
const REPAIR_NS: u64 = 150 * MILLISECOND;
/// How often a client without the right looks for a new process, and how many of those pauses it makes between two requests at most.
const LOOK_NS: u64 = 5 * MILLISECOND;
const LOOKS_MAX: u32 = 256;

/// What all clients of the model share.
pub(super) struct Clients {
    pub(super) setup: WorkloadSetup,
    pub(super) profile: Profile,
    shared: Mutex<Shared>,
}

pub(super) struct Shared {
    pub(super) history: History,
    pub(super) known: KnownRights,
    calls: u32,
    /// The token that each user has.
    tokens: BTreeMap<&'static str, usize>,
    /// The process that has last accepted a token on a node, and its cluster time before that.
    renewed: BTreeMap<(usize, u8), (Weak<dyn View>, u64)>,
}

/// One client's request with those that follow from it. It has a random stream of its own, so it stays the same when other
/// operations are removed from the plan.
struct Task {
    clients: Arc<Clients>,
    client: u16,
    random: Random,
}

impl Clients {
    pub(super) fn new(setup: &WorkloadSetup) -> Self {
        let profile = Profile::of(&setup.context);
        let history = History::new(Replay::new(&setup.context.scenario.workload), profile.token_ttl);
        let shared = Shared {
            history,
            known: KnownRights::default(),
            calls: 0,
            tokens: BTreeMap::new(),
            renewed: BTreeMap::new(),
        };
        Self { setup: setup.clone(), profile, shared: Mutex::new(shared) }
    }

    /// The shared state, with all entries replayed that are committed now.
    pub(super) fn now(&self) -> MutexGuard<'_, Shared> {
        let mut shared = self.shared.lock();
        let Shared { history: History { replay, .. }, known, .. } = &mut *shared;
        let rules = self.setup.context.invariants.rules();
        for entry in &rules.committed_log.entries()[replay.end()..] {
            replay.apply(entry);
            known.committed(entry);
        }
        shared
    }

    fn is_over(&self) -> bool {
        self.setup.over.load(Ordering::Relaxed)
    }

    /// Starts a task at the time of some of these operations, and waits for the end of all.
    pub(super) async fn run(self: Arc<Self>, client: u16, operations: Vec<Operation>) {
        let context = &self.setup.context;
        let (begun_ns, mut at_ns, mut tasks) = (context.time.now_ns(), 0, Vec::new());
        for operation in operations {
            at_ns = operation.at_ns.unwrap_or(at_ns + operation.pause_ns);
            let mut random = Random::stream(context.seed, &format!("model {}", operation.number));
            if !random.chance(self.profile.requests_per_mille) {
                continue;
            }
            context.time.sleep_until(begun_ns + at_ns).await;
            if self.is_over() {
                break;
            }
            tasks.retain(|task: &madsim::task::JoinHandle<()>| !task.is_finished());
            if tasks.len() < CALLS_MAX {
                tasks.push(
                    self.setup.clients.spawn(Task { clients: Arc::clone(&self), client, random }.run()),
                );
            }
        }
        for task in tasks {
            let _ = task.await;
        }
    }

    /// Sets up users and roles, restores what random changes remove, and clears alarms. An alarm may be applied long after
    /// its client gave up, so this never ends.
    pub(super) async fn repair(self: Arc<Self>) {
        let random = Random::stream(self.setup.context.seed, "model's operator");
        let mut task = Task { clients: Arc::clone(&self), client: 1, random };
        loop {
            let request = task.draw(|draw| match draw.state.alarms.contains(&0) {
                true => Some(Request::Alarm { member: 0, is_on: false }),
                false if self.profile.has_users && !self.is_over() => draw.repair().map(Request::Change),
                false => None,
            });
            let is_done = match request {
                Some(request) => task.call(task.root(), request, false).await.is_ok(),
                None => false,
            };
            if !is_done {
                self.setup.context.time.sleep(REPAIR_NS).await;
            }
        }
    }

    /// Sends one node requests that it answers from its own state, mostly without a user. They come at once when a process
    /// starts, and then at doubling intervals.
    pub(super) async fn ask_without_right(self: Arc<Self>, node: u8) {
        let context = &self.setup.context;
        let mut seeds = Random::stream(context.seed, &format!("model without the right at n{node}"));
        let (mut process, mut looks) = (None::<Weak<dyn View>>, 0_u32);
        while !self.is_over() {
            context.time.sleep(LOOK_NS).await;
            let Some(view) = (self.setup.views)(node).map(|view| Arc::downgrade(&view)) else { continue };
            looks =
                if process.replace(view.clone()).is_some_and(|it| it.ptr_eq(&view)) { looks + 1 } else { 1 };
            if looks.is_power_of_two() || looks.is_multiple_of(LOOKS_MAX) {
                let random = Random::stream(seeds.next_u64(), "request");
                self.setup
                    .clients
                    .spawn(Task { clients: Arc::clone(&self), client: 1, random }.ask_member(node));
            }
        }
    }

    /// The nodes that may answer a call.
    fn nodes(&self, call: &Call) -> impl Iterator<Item = u8> {
        (1..=self.setup.context.scenario.machines()).filter(|it| call.is_native || *it == call.node)
    }

    /// The running processes that may answer a call, and the last entry that each has applied.
    fn processes(&self, call: &Call) -> Vec<(Weak<dyn View>, usize)> {
        let views = self.nodes(call).filter_map(|node| (self.setup.views)(node));
        views.map(|view| (Arc::downgrade(&view), view.applied().index.0 as usize)).collect()
    }
}

impl Task {
    fn draw<T>(&mut self, draw: impl FnOnce(&mut Draw<'_>) -> T) -> T {
        let state = self.clients.now().history.replay.newest().clone();
        draw(&mut Draw { random: &mut self.random, state: &state, profile: &self.clients.profile })
    }

    fn root(&self) -> Credentials {
        if self.clients.profile.has_users { Credentials::Certificate(ROOT) } else { Credentials::None }
    }

    async fn run(mut self) {
        let choice = if self.clients.profile.has_users { self.random.below(100) } else { 100 };
        if choice < 10 {
            let change = Request::Change(self.draw(|draw| draw.change()));
            drop(self.call(self.root(), change, false).await);
        }
        let credentials = self.credentials().await;
        let is_native = (10..16).contains(&choice) && !matches!(credentials, Credentials::Certificate(_));
        let request = self.draw(|draw| match choice {
            _ if is_native && draw.random.chance(500) => Request::Put(draw::put(draw.key(), draw.value())),
            _ if is_native => Request::Range(draw::get(draw.key())),
            16..40 => draw.about_users(),
            _ => draw.request(),
        });
        let mut written = Vec::new();
        if let Request::Txn(txn) = &request {
            keys_of(txn, &mut written);
        }
        let answer = self.call(credentials, request, is_native).await;
        if (answer.is_ok() || answer == Err(Error::UNKNOWN)) && self.random.chance(250) {
            // Reads of one key take another path than ranges, through a cache.
            for key in written.into_iter().take(3) {
                drop(self.call(self.root(), Request::Range(draw::get(key)), false).await);
            }
        }
        if self.clients.profile.has_users && self.random.chance(SEQUENCES_PER_MILLE) {
            Box::pin(self.sequence()).await;
        }
    }

    async fn ask_member(mut self, node: u8) {
        let (choice, tokens) = (self.random.below(10), self.clients.now().history.tokens.len());
        let is_native = choice < 2;
        let credentials = match tokens > 0 && !is_native && self.random.chance(300) {
            true => Credentials::Token(self.random.range(0..tokens)),
            false => Credentials::None,
        };
        let request = self.draw(|draw| match choice {
            0..7 => Request::Range(pb::RangeRequest { serializable: true, ..draw::get(draw.key()) }),
            7 => Request::Watch(draw.watch()),
            8 => Request::Admin { method: "/raftkvpb.Journal/Records", needs: Needs::RootOfMember },
            _ => Request::Admin { method: "/etcdserverpb.Maintenance/HashKV", needs: Needs::RootOfMember },
        });
        drop(self.call_at(node, credentials, request, is_native).await);
    }

    /// Chooses who sends the next request, and logs in if that needs a token.
    async fn credentials(&mut self) -> Credentials {
        if !self.clients.profile.has_users {
            return Credentials::None;
        }
        let name = if self.random.chance(200) { ROOT } else { *self.random.pick(&USERS) };
        let choice = self.random.below(40);
        match choice {
            0 => return Credentials::None,
            1 => return Credentials::Certificate("eve"),
            2..14 => return Credentials::Certificate(name),
            _ => {}
        }
        if !self.clients.now().tokens.contains_key(name) {
            let login = self.draw(|draw| draw.login(name));
            if self.call(Credentials::None, login, false).await.is_ok() {
                let mut shared = self.clients.now();
                let token = shared.history.tokens.len() - 1;
                shared.tokens.insert(name, token);
            }
        }
        let shared = self.clients.now();
        match (choice, shared.tokens.get(name)) {
            (_, None) => Credentials::Certificate(name),
            (14, Some(token)) => Credentials::Forged(*token),
            // Any earlier token, which may have ended.
            (15..19, _) => Credentials::Token(self.random.range(0..shared.history.tokens.len())),
            (_, Some(token)) => Credentials::Token(*token),
        }
    }

    /// A random node that runs. Mostly it is one that keeps up, because the others seldom answer.
    fn node(&mut self) -> u8 {
        let setup = &self.clients.setup;
        let applied = |node: u8| Some((node, (setup.views)(node)?.applied().index.0));
        let mut running: Vec<(u8, u64)> =
            (1..=setup.context.scenario.machines()).filter_map(applied).collect();
        if self.random.chance(600) {
            let newest = running.iter().map(|(_, index)| *index).max().unwrap_or(0);
            running.retain(|(_, index)| index + BEHIND_ENTRIES_MAX >= newest);
        }
        if running.is_empty() { 1 } else { self.random.pick(&running).0 }
    }

    /// Sends a request to a random member, and checks its answer.
    async fn call(&mut self, credentials: Credentials, request: Request, is_native: bool) -> Answer {
        let node = self.node();
        self.call_at(node, credentials, request, is_native).await
    }

    async fn call_at(
        &mut self,
        node: u8,
        credentials: Credentials,
        request: Request,
        is_native: bool,
    ) -> Answer {
        let clients = Arc::clone(&self.clients);
        let (context, source) = (&clients.setup.context, Source::Client(self.client));
        let (mut begun, before, floor) = {
            let mut shared = clients.now();
            shared.calls += 1;
            let call = Call { number: FIRST_NUMBER + shared.calls, node, is_native, credentials, request };
            let before = clients.processes(&call);
            let renewed =
                if let Credentials::Token(it) = credentials { shared.renewed.get(&(it, node)) } else { None };
            let renewed =
                renewed.filter(|(process, _)| !is_native && before.iter().any(|it| it.0.ptr_eq(process)));
            let renewed_ms = renewed.map_or(0, |(_, renewed_ms)| *renewed_ms);
            shared.known.observe(&clients.setup);
            let floors = clients.nodes(&call).map(|node| shared.known.floor(node, &shared.history.replay));
            let floor = floors.min().unwrap_or(0);
            let applied = before.iter().map(|(_, applied)| *applied).min().unwrap_or(0).max(floor);
            let begun =
                Begun { call: Arc::new(call), committed: shared.history.replay.end(), applied, renewed_ms };
            shared.history.begin(begun.clone());
            (begun, before, floor)
        };
        let (number, protocol) = (begun.call.number, if is_native { " natively" } else { "" });
        let operation = format!("to n{node}{protocol} with {credentials:?}: {}", show(&begun.call.request));
        context.record(source, &Event::Invoke { number, operation: &operation });
        context.ambushes.reached(node, "a request of the model");
        let begun_ns = context.time.now_ns();
        let mut answer = self.send(&begun.call).await;
        let is_range = matches!(begun.call.request, Request::Range(_));
        if is_range && answer == Err(Error::COMPACTED) && grpc::has_outlasted_pin(context, begun_ns) {
            answer = Err(Error::NOT_DONE);
        }
        let outcome = match &answer {
            Ok(_) => "ok",
            Err(error) if *error == Error::UNKNOWN => "info",
            Err(_) => "fail",
        };
        context.record(source, &Event::Return { number, outcome, detail: &show(&answer) });
        let after = clients.processes(&begun.call);
        if before.len() != after.len() || before.iter().zip(&after).any(|(a, b)| !a.0.ptr_eq(&b.0)) {
            // A new process may have begun anywhere, but must not judge by older rights.
            (begun.applied, begun.renewed_ms) = (floor, 0);
        }
        let checked =
            clients.now().end(&begun, &answer, before.into_iter().next().map(|(process, _)| process));
        context.invariants.check(|_| checked);
        answer
    }

    /// Some calls are given up after a few milliseconds. Others wait for the member's own timeout, or the end of the faults.
    async fn send(&mut self, call: &Call) -> Answer {
        let context = &self.clients.setup.context;
        let token = match call.credentials {
            Credentials::Token(token) => Some(self.clients.now().history.tokens[token].text.clone()),
            Credentials::Forged(token) => {
                let mut text = self.clients.now().history.tokens[token].text.clone().into_bytes();
                // The last character has unused bits.
                let at = self.random.range(0..text.len() - 1);
                text[at] = if text[at] == b'A' { b'B' } else { b'A' };
                String::from_utf8(text).ok()
            }
            Credentials::None | Credentials::Certificate(_) => None,
        };
        let watch_ns =
            if matches!(call.request, Request::Watch(_)) { self.random.below(WATCH_NS_MAX) } else { 0 };
        let timeout_ns = match self.random.chance(100) {
            true => self.random.exponential(10 * context.scenario.network.latency.typical_ns()),
            false => context.scenario.workload.timeout_ns + watch_ns,
        };
        let is_patient = self.random.chance(150) && matches!(call.request, Request::Put(_) | Request::Txn(_));
        let clients = &self.clients;
        let given_up = async {
            context.time.sleep(timeout_ns).await;
            while is_patient && !clients.is_over() {
                context.time.sleep(context.scenario.workload.timeout_ns).await;
            }
        };
        let request = call.request.clone();
        let answer = async {
            if call.is_native {
                let token = base64::prelude::BASE64_URL_SAFE_NO_PAD.decode(token.unwrap_or_default());
                let client =
                    connect_with_token(context, self.client, call.node, token.unwrap_or_default().into());
                return send::native(client, request).await;
            }
            let channel = Channel::anonymous(context, self.client, call.node);
            let channel = match (token, call.credentials) {
                (Some(token), _) => channel.with("token", &token),
                (None, Credentials::Certificate(name)) => channel.with_certificate(name),
                (None, _) => channel,
            };
            send::etcd(channel, request, context.time.sleep(watch_ns)).await
        };
        tokio::select! {
            biased;
            answer = Box::pin(answer) => answer,
            () = given_up => Err(Error::UNKNOWN),
        }
    }
}

impl Shared {
    /// Checks an answer, and notes what it says about the call's token.
    fn end(
        &mut self,
        begun: &Begun,
        answer: &Answer,
        process: Option<Weak<dyn View>>,
    ) -> Result<(), crate::report::Failure> {
        self.history.end(begun, answer)?;
        let Call { credentials: Credentials::Token(token), node, is_native, request, .. } = &*begun.call
        else {
            return Ok(());
        };
        let points = self.history.replay.points.get(begun.applied..).unwrap_or_default();
        if *answer == Err(Error::INVALID_TOKEN) {
            self.tokens.retain(|_, current| current != token);
        } else if let (Ok(_), false, Some(process), Some(first)) =
            (answer, is_native, process, points.first())
            && !request.needs_no_user()
            && points.iter().all(|point| point.state.users.enabled_at.is_some())
        {
            self.renewed.insert((*token, *node), (process, first.cluster_time_ms));
        }
        Ok(())
    }
}

/// Collects the keys that a transaction may put or delete.
fn keys_of(txn: &pb::TxnRequest, keys: &mut Vec<Bytes>) {
    for step in steps(txn) {
        match step {
            Step::RequestPut(pb::PutRequest { key, .. })
            | Step::RequestDeleteRange(pb::DeleteRangeRequest { key, .. }) => keys.push(key.clone()),
            Step::RequestTxn(txn) => keys_of(txn, keys),
            Step::RequestRange(_) => {}
        }
    }
}
