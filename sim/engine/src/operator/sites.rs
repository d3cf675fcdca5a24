//! Two sites and a third vote, with leader priorities. The members have the timeouts of a real node.
//!
//! Each site is cut off once, and then the preferred one flaps. The constants below name the rules.

use std::sync::Arc;
use std::time::Duration;

use madsim::runtime::{Handle, NodeHandle};
use parking_lot::Mutex;
use raft::core::{LogId, NodeId, RoleName, Term};
use raft::machine::raw::{Known, Parts, RawNode, Versions};
use raft::machine::{Context, Machine, Options, encode};
use serde::{Deserialize, Serialize};

use super::small_node;
use crate::context::RunContext;
use crate::env::disk::SimDisk;
use crate::env::network::Network;
use crate::explain::trace::{Print, Trace};
use crate::random::{Delay, Random};
use crate::report::Failure;
use crate::scenario::{JobDelays, NetworkScenario, Scenario};
use crate::simulation::{MILLISECOND, SECOND};

const SHORT_PAUSE: &str = "cutting off a site pauses writes for less than two election timeouts";
const RETURNS: &str = "the leader returns to its preferred site";
const LAST_RESORT: &str = "the third vote leads only if no other can";
const STEADY: &str = "a flapping site does not make the leadership flap";
const EXPLAINED: &str = "a handover for priority is explained";

const ELECTION_TIMEOUT_NS: u64 = 600 * MILLISECOND;
/// Ten election timeouts, and the time to connect again.
const RETURN_NS_MAX: u64 = 15 * SECOND;
const WATCH_NS: u64 = 20 * MILLISECOND;

/// How often the preferred site comes and goes, and how often each of its members may take over meanwhile.
const FLAPS: usize = 6;
const TAKEOVERS_MAX: usize = 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Site {
    Preferred,
    Other,
    Third,
}

#[derive(Default, Clone, Serialize, Deserialize)]
struct Count(u64);

impl Machine for Count {
    type Command = ();
    type Response = ();

    fn apply(&mut self, (): (), _: &Context) {
        self.0 += 1;
    }
}

struct Member {
    site: Site,
    process: NodeHandle,
    node: RawNode,
}

struct Sites<'a> {
    context: &'a RunContext,
    network: Network,
    members: Vec<Member>,
    random: Random,
    /// The site of each leader so far.
    leaders: Vec<(Term, Site)>,
}

/// Starts such a cluster, and disturbs it.
pub async fn run(context: &RunContext, seed: u64) -> Result<(), Failure> {
    context.note("the operator's step: cut_sites");
    context.count("steps_of_the_operator");
    let mut sites = Sites::start(context, Random::new(seed)).await?;
    let result = Box::pin(sites.disturb()).await;
    sites.members.iter().for_each(|member| Handle::current().kill(member.process.id()));
    result
}

/// The run, with disks and links that are fast enough for the rules.
fn with_fast_machines(context: &RunContext) -> RunContext {
    let fast = Delay::Uniform { low_ns: MILLISECOND / 10, high_ns: MILLISECOND };
    let job_delays = JobDelays { wal: fast, apply: fast, checkpoint: fast, snapshot: fast, reads: fast };
    let network = NetworkScenario {
        latency: fast,
        loss_per_mille: 0,
        bandwidth: 0,
        ..context.scenario.network.clone()
    };
    RunContext {
        scenario: Arc::new(Scenario { job_delays, network, ..(*context.scenario).clone() }),
        ..context.clone()
    }
}

impl<'a> Sites<'a> {
    async fn start(context: &'a RunContext, mut random: Random) -> Result<Self, Failure> {
        let mut places = [Site::Preferred, Site::Other].repeat(random.range(1..3));
        places.push(Site::Third);
        random.shuffle(&mut places);
        let lowest = random.range(0..2);
        context.note(&format!(
            "members s1 to s{} start at the sites {places:?}; the lowest priority is {lowest}",
            places.len()
        ));
        let (fast, trace) = (with_fast_machines(context), Trace::new(Print::Nothing));
        let hosts: Vec<String> = (1..=places.len()).map(|id| format!("s{id}")).collect();
        let network = Network::new(
            context.time.clone(),
            trace.clone(),
            random.next_u64(),
            fast.scenario.network.clone(),
            hosts.clone(),
        );
        // By the site that is at neither end.
        let distances = [(); 3].map(|()| random.between(1, 10) * MILLISECOND);
        let mut starts = Vec::new();
        for (host, &site) in places.iter().enumerate() {
            for (other, &its) in places.iter().enumerate().filter(|(_, its)| **its != site) {
                network.lengthen(host, other, distances[3 - site as usize - its as usize]);
            }
            let (id, seed) = (host as u64 + 1, random.next_u64());
            let mut options = Options::new(
                id,
                small_node::DATA_DIR,
                (1..).zip(hosts.iter().map(|host| format!("{host}:peer"))),
            );
            let small = small_node::options(NodeId(id), seed, String::new(), Default::default());
            (options.raft.core.seed, options.raft.wal, options.raft.space) = (seed, small.wal, small.space);
            let environment =
                small_node::environment(&fast, (&network, &trace), host, seed, &SimDisk::new(seed));
            let parts = Parts {
                versions: Arc::new(Versions::of::<Count>()),
                environment,
                observer: None,
                wall_clock: None,
            };
            network.boot(host);
            let process = Handle::current().create_node().name(&hosts[host]).build();
            let start = process.spawn(async move {
                let node = RawNode::start(Known::ById(options), parts).await;
                node.inspect(|node| node.raft().set_priority(lowest + 2 - site as u8))
            });
            starts.push((site, process, start));
        }
        let mut members = Vec::new();
        for (site, process, start) in starts {
            let started = start
                .await
                .map_err(|error| error.to_string())
                .and_then(|it| it.map_err(|error| error.to_string()));
            members.push(Member {
                site,
                process,
                node: started.map_err(|why| Failure::new("no node stops unexpectedly", why))?,
            });
        }
        Ok(Self { context, network, members, random, leaders: Vec::new() })
    }

    async fn disturb(&mut self) -> Result<(), Failure> {
        self.expect_return().await?;
        let mut order = [Site::Preferred, Site::Other];
        self.random.shuffle(&mut order);
        for site in order {
            self.lose(site).await?;
            self.expect_return().await?;
        }
        let report = self.at(Site::Third).process.spawn({
            let node = self.at(Site::Third).node.clone();
            async move { node.why(1 << 40).await }
        });
        let last = report.await.ok().and_then(|mut report| report.explanations.pop());
        if last.as_ref().is_none_or(|it| it.cause.name() != "priority") {
            return Err(Failure::new(EXPLAINED, format!("the last explanation is {last:?}")));
        }
        self.flap().await
    }

    fn at(&self, site: Site) -> &Member {
        self.members.iter().find(|member| member.site == site).expect("each site has a member")
    }

    fn cut(&self, site: Site, is_cut: bool) {
        self.context
            .note(&format!("the site {site:?} is {}", if is_cut { "cut off" } else { "connected again" }));
        let hosts = |is_inside| {
            (0..self.members.len()).filter(move |host| (self.members[*host].site == site) == is_inside)
        };
        for (from, to) in hosts(true).flat_map(|a| hosts(false).flat_map(move |b| [(a, b), (b, a)])) {
            if is_cut { self.network.cut(from, to) } else { self.network.heal(from, to) }
        }
    }

    /// Lets time pass, and notes new leaders.
    async fn pass(&mut self, duration_ns: u64) {
        let end_ns = self.context.time.now_ns() + duration_ns;
        while self.context.time.now_ns() < end_ns {
            self.context.time.sleep(WATCH_NS).await;
            for Member { site, node, .. } in &self.members {
                let now = *node.raft().leadership().borrow();
                if now.role == RoleName::Leader
                    && self.leaders.last().is_none_or(|(term, _)| *term < now.term)
                {
                    self.context.note(&format!(
                        "s{} leads in term {}, at the site {site:?}",
                        node.raft().id().0,
                        now.term
                    ));
                    self.context.count("elections");
                    self.leaders.push((now.term, *site));
                }
            }
        }
    }

    async fn expect_return(&mut self) -> Result<(), Failure> {
        let end_ns = self.context.time.now_ns() + RETURN_NS_MAX;
        while self.leaders.last().is_none_or(|(_, site)| *site != Site::Preferred) {
            if self.context.time.now_ns() >= end_ns {
                return Err(Failure::new(
                    RETURNS,
                    format!(
                        "the site Preferred has the highest leader priority, but no leader has handed over to it within {} s; the leaders were at {:?}",
                        RETURN_NS_MAX / SECOND,
                        self.leaders
                    ),
                ));
            }
            self.pass(WATCH_NS).await;
        }
        // The members that were away catch up.
        self.pass(4 * SECOND).await;
        Ok(())
    }

    /// The last entry of the longest log at a site.
    async fn last(&self, site: Site) -> LogId {
        let mut last = LogId::ZERO;
        for member in self.members.iter().filter(|member| member.site == site) {
            last = last.max(member.node.raft().status().await.map_or(last, |status| status.core.last));
        }
        last
    }

    /// Cuts a site off for some seconds, while a client writes at the other one. In some runs it begins only then.
    async fn lose(&mut self, site: Site) -> Result<(), Failure> {
        let left = if site == Site::Preferred { Site::Other } else { Site::Preferred };
        let (time, acknowledged) = (self.context.time.clone(), Arc::new(Mutex::new(Vec::new())));
        let (idle_ns, pause_ns) =
            (*self.random.pick(&[0, 0, SECOND]), self.random.between(1, 30) * MILLISECOND);
        let (node, times) = (self.at(left).node.clone(), Arc::clone(&acknowledged));
        let context = self.context.clone();
        let client = self.at(left).process.spawn(async move {
            time.sleep(idle_ns).await;
            loop {
                if node.call(&encode(&()).unwrap_or_default()).await.is_ok() {
                    context.count("acknowledged_writes");
                    times.lock().push(time.now_ns());
                }
                time.sleep(pause_ns).await;
            }
        });
        let before_ns = self.random.between(SECOND / 2, SECOND);
        self.context.time.sleep(before_ns).await;
        let (cut_ns, known) = (self.context.time.now_ns(), self.leaders.len());
        self.cut(site, true);
        self.pass(ELECTION_TIMEOUT_NS / 2).await;
        let is_third_needed = self.last(Site::Third).await > self.last(left).await;
        self.pass(4 * SECOND).await;
        client.abort();
        let end_ns = self.context.time.now_ns();
        let times: Vec<u64> = [cut_ns]
            .into_iter()
            .chain(acknowledged.lock().iter().copied().filter(|ns| *ns > cut_ns))
            .chain([end_ns])
            .collect();
        let pause = Duration::from_nanos(times.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap_or(0));
        self.context.note(&format!("the longest pause of writes was {pause:?}"));
        if pause >= Duration::from_nanos(2 * ELECTION_TIMEOUT_NS) {
            return Err(Failure::new(
                SHORT_PAUSE,
                format!("without the site {site:?}, they paused for {pause:?}"),
            ));
        }
        let leaders = &self.leaders[known..];
        let is_third = |(_, site): &(Term, Site)| *site == Site::Third;
        if leaders.last().is_some_and(is_third) || (!is_third_needed && leaders.iter().any(is_third)) {
            return Err(Failure::new(
                LAST_RESORT,
                format!("without the site {site:?}, the leaders were at {leaders:?}"),
            ));
        }
        self.cut(site, false);
        Ok(())
    }

    /// Each time, the preferred site is there for long enough to get the leadership of a member that has never failed.
    async fn flap(&mut self) -> Result<(), Failure> {
        let (known, up_ns) = (self.leaders.len(), self.random.between(9, 14) * SECOND);
        for _ in 0..FLAPS {
            for (is_cut, duration_ns) in [(true, 2 * SECOND), (false, up_ns)] {
                self.cut(Site::Preferred, is_cut);
                self.pass(duration_ns).await;
            }
        }
        let takeovers = self.leaders[known..].iter().filter(|(_, site)| *site == Site::Preferred).count();
        if takeovers > TAKEOVERS_MAX * (self.members.len() / 2) {
            return Err(Failure::new(STEADY, format!("it took over {takeovers} times in {FLAPS} flaps")));
        }
        Ok(())
    }
}
