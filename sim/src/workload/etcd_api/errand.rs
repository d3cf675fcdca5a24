//! What all errands have in common: their calls, their claims, and what they know about the member that they ask.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

use etcd::proto::etcdserverpb::ResponseHeader;
use kv::command::Revision;
use parking_lot::Mutex;
use raft::node::Leadership;
use tokio::sync::watch;
use tonic::{Code, Response, Status};

use crate::app::{View, WorkloadSetup};
use crate::context::RunContext;
use crate::explain::Site;
use crate::explain::trace::{Event, Source};
use crate::random::Random;
use crate::workload::grpc::{self, Channel};
use crate::workload::model::{Difference, Model, Replay};
use crate::workload::view::KvView;

pub(super) const VALID: &str = "valid requests are not refused";

pub(super) const COMPACTED: &str = "required revision has been compacted";
pub(super) const MILLISECOND: u64 = 1_000_000;
pub(super) const SECOND: u64 = 1_000 * MILLISECOND;

/// What the errands of a run share.
pub(super) struct Shared {
    pub(super) setup: WorkloadSetup,
    pub(super) model: Model,
    errands: AtomicUsize,
    pub(super) state: Mutex<State>,
}

#[derive(Default)]
pub(super) struct State {
    /// At the end: the healed members, the current step, and the revision that all watch streams must reach.
    pub(super) members: Vec<u8>,
    pub(super) step: &'static str,
    pub(super) last_revision: Option<Revision>,
    /// What each watch stream still waits for then, by the number of its errand.
    pub(super) waiting: BTreeMap<u32, String>,
    pub(super) lasting_streams: u32,
    /// How many watch streams each client has open to each node.
    pub(super) open_streams: BTreeMap<(u16, u8), usize>,
    pub(super) backups: u32,
    /// Whether a lease may have been granted that would not expire soon.
    pub(super) has_long_leases: bool,
    /// The answers to HashKV and their nodes, by the compacted and the hashed revision.
    pub(super) hashes: [BTreeMap<(i64, i64), (u32, u8)>; 2],
}

impl Shared {
    pub(super) fn new(setup: &WorkloadSetup, model: &Model) -> Self {
        Self {
            setup: setup.clone(),
            model: model.clone(),
            errands: AtomicUsize::new(0),
            state: Mutex::default(),
        }
    }

    /// How many errands exist.
    pub(super) fn errands(&self) -> usize {
        self.errands.load(Ordering::Relaxed)
    }
}

/// A few related calls of one client.
pub(super) struct Errand {
    pub(super) shared: Arc<Shared>,
    /// The number of the planned operation that started it.
    pub(super) number: u32,
    pub(super) client: u16,
    /// The node that it asks now.
    pub(super) node: u8,
    pub(super) random: Random,
    /// When it gives up a call.
    pub(super) timeout_ns: u64,
    /// Whether it shows no certificate, even in a run with users.
    pub(super) is_anonymous: bool,
}

impl Drop for Errand {
    fn drop(&mut self) {
        self.shared.errands.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Errand {
    pub(super) fn new(shared: &Arc<Shared>, number: u32, client: u16) -> Self {
        shared.errands.fetch_add(1, Ordering::Relaxed);
        let context = &shared.setup.context;
        let random = Random::stream(context.seed, &format!("errand {number}"));
        let timeout_ns = context.scenario.workload.timeout_ns.max(SECOND);
        let mut errand = Self {
            shared: Arc::clone(shared),
            number,
            client,
            node: 1,
            random,
            timeout_ns,
            is_anonymous: false,
        };
        errand.choose_node();
        errand
    }

    pub(super) fn context(&self) -> &RunContext {
        &self.shared.setup.context
    }

    pub(super) fn now_ns(&self) -> u64 {
        self.context().time.now_ns()
    }

    pub(super) async fn sleep(&self, ns: u64) {
        self.context().time.sleep(ns).await;
    }

    /// Waits for a random time with this mean.
    pub(super) async fn pause(&mut self, mean_ns: u64) {
        let ns = self.random.exponential(mean_ns).min(4 * mean_ns);
        self.sleep(ns).await;
    }

    pub(super) fn is_over(&self) -> bool {
        self.shared.setup.over.load(Ordering::Relaxed)
    }

    /// Chooses any machine, but mostly one that runs. At the end, chooses a healed member.
    pub(super) fn choose_node(&mut self) {
        let members = self.shared.state.lock().members.clone();
        if !members.is_empty() {
            self.node = *self.random.pick(&members);
            return;
        }
        let machines = u64::from(self.context().scenario.machines());
        let drawn = [(); 4].map(|()| self.random.between(1, machines) as u8);
        self.node =
            drawn.into_iter().find(|node| (self.shared.setup.views)(*node).is_some()).unwrap_or(drawn[0]);
    }

    /// Turns to another node after a failure.
    pub(super) async fn move_on(&mut self) {
        self.sleep(50 * MILLISECOND).await;
        self.choose_node();
    }

    pub(super) fn channel(&self) -> Channel {
        let connect = if self.is_anonymous { Channel::anonymous } else { Channel::new };
        connect(self.context(), self.client, self.node)
    }

    pub(super) fn note(&self, text: &str) {
        let text = format!("#{} on n{}: {text}", self.number, self.node);
        self.context().record(Source::Client(self.client), &Event::Note { text: &text });
    }

    /// Makes a valid request. It may fail because of faults, or with an error whose text ends with one of `allowed`.
    pub(super) async fn try_call<T>(
        &self,
        method: &str,
        allowed: &[&str],
        call: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Result<T, Status> {
        self.step(method).await;
        let begun_ns = self.now_ns();
        let answer = grpc::within(self.context(), self.timeout_ns, call).await;
        match &answer {
            Ok(_) => self.note(&format!("{method} is answered")),
            Err(status) if method == "Range" && grpc::has_outlasted_pin(self.context(), begun_ns) => {
                self.failed(method, &[COMPACTED], status)
            }
            Err(status) => self.failed(method, allowed, status),
        }
        answer
    }

    /// The same for a request that only faults can stop.
    pub(super) async fn call<T>(
        &self,
        method: &str,
        call: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Option<T> {
        self.try_call(method, &[], call).await.ok()
    }

    /// Checks the error of a valid request or stream.
    pub(super) fn failed(&self, method: &str, allowed: &[&str], status: &Status) {
        let text = format!("{method} fails with {:?}: {}", status.code(), status.message());
        self.note(&text);
        if !is_transient(status) && !allowed.iter().any(|allowed| status.message().ends_with(allowed)) {
            self.fail(VALID, &text);
        }
    }

    /// A request for `revision` has failed. If the error says that it is compacted, that must be so.
    pub(super) fn check_compacted(&self, status: &Status, revision: Revision) {
        let compacted = self.shared.model.now().compacted();
        self.require(VALID, revision <= compacted || !status.message().ends_with(COMPACTED), || {
            format!("revision {revision} is called compacted, but only {compacted} is")
        });
    }

    fn report(&self, rule: &str, difference: Difference, site: Site) {
        let (number, site) = (self.number, site.time(self.now_ns()));
        self.context().invariants.fail(difference.of(format_args!("errand #{number}")).failure(rule, site));
    }

    pub(super) fn fail(&self, rule: &'static str, text: &str) {
        self.report(rule, text.to_owned().into(), Site::on(self.node));
    }

    /// Fails the run unless `holds`.
    pub(super) fn require(&self, rule: &'static str, holds: bool, text: impl FnOnce() -> String) {
        if !holds {
            self.fail(rule, &text());
        }
    }

    /// The newest revision that is committed.
    pub(super) fn committed(&self) -> Revision {
        self.shared.model.now().revision()
    }

    /// Has the model verify what an answer says about the history up to `revision`.
    pub(super) fn claim<E: Into<Difference>>(
        &self,
        rule: &'static str,
        revision: Revision,
        verify: impl FnOnce(&Replay) -> Result<(), E>,
    ) {
        let model = self.shared.model.now();
        if let Err(difference) =
            model.has_revision(revision).and_then(|()| verify(&model).map_err(Into::into))
        {
            self.report(rule, difference, Site::on(self.node).revision(revision));
        }
    }

    /// Lets a fault strike before the next step of a stream or a sequence of calls.
    pub(super) async fn step(&self, name: &str) {
        if let Some(for_ns) = self.context().ambushes.reached(self.node, name) {
            self.sleep(for_ns).await;
        }
    }

    /// The process that runs on the node now.
    pub(super) fn process(&self) -> Process {
        let view = (self.shared.setup.views)(self.node);
        let mut leadership = view.as_deref().map(|view| KvView::of(view).raft.leadership());
        leadership.iter_mut().for_each(watch::Receiver::mark_unchanged);
        Process { view: view.as_ref().map(Arc::downgrade), leadership }
    }

    /// Looks into a process, if it still runs on the node. Then all answers since it was found came from it.
    pub(super) fn inspect<T>(&self, process: &Process, look: impl FnOnce(&KvView) -> T) -> Option<T> {
        let view = (self.shared.setup.views)(self.node)?;
        process.view.as_ref()?.ptr_eq(&Arc::downgrade(&view)).then(|| look(KvView::of(&*view)))
    }

    /// The leadership that a process has known without a change since it was found, if it has a leader.
    pub(super) fn steady(&self, process: &Process) -> Option<Leadership> {
        let leadership =
            process.leadership.as_ref().filter(|it| it.has_changed().is_ok_and(|changed| !changed))?;
        self.inspect(process, |_| *leadership.borrow()).filter(|leadership| leadership.leader.is_some())
    }
}

/// One process of a node, which may have ended.
pub(super) struct Process {
    view: Option<Weak<dyn View>>,
    leadership: Option<watch::Receiver<Leadership>>,
}

/// Whether faults, limits or a change of the users explain an error.
pub(super) fn is_transient(status: &Status) -> bool {
    use Code::{Cancelled, DeadlineExceeded, ResourceExhausted, Unauthenticated, Unavailable};
    matches!(status.code(), Cancelled | DeadlineExceeded | ResourceExhausted | Unauthenticated | Unavailable)
        || status.message().ends_with("user name is empty")
}

/// The revision in a header; 0 without one.
pub(super) fn revision(header: Option<ResponseHeader>) -> Revision {
    header.map_or(0, |header| header.revision.cast_unsigned())
}
