//! Runs the user's async code in the process of each member, and carries its requests to the [outside service](super::Outside).
//!
//! That code is written against the real tokio, not the simulator's. So each process gets a real runtime without threads and sockets,
//! which a simulated task lets run at short intervals. The runtime's timers read the system's clock, which shows simulated time.

use std::mem::ManuallyDrop;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use parking_lot::Mutex;
use raft::machine::raw::RawNode;
use real_tokio::task::{LocalSet, yield_now};

use super::outside::{Link, NoAnswer, Request};
use super::{StartTasks, panics};
use crate::app::WorkloadSetup;
use crate::random::Random;
use crate::report::{Failure, Witness};
use crate::simulation::{MILLISECOND, SECOND};

/// How often the tasks of a member get their turn.
const TURN_NS: u64 = 5 * MILLISECOND;
/// The longest usual way to the outside service, or back.
const LATENCY_NS_MAX: u64 = 50 * MILLISECOND;
/// How long a caller waits for an answer that does not come.
const TIMEOUT_NS: u64 = SECOND / 2;

/// Parts of the panics for a socket, which tokio refuses, and for a thread, which the simulator refuses to the standard library.
const NOT_SIMULATED: [&str; 2] = ["IO is disabled", "/sys/thread/"];
const USE_A_FAKE: &str =
    "\n    Simulated tasks have no sockets, files or threads. Put a fake in their place with `outside = …`.";

/// Runs the tasks of one process, until that ends or one of them panics.
pub(super) async fn run(start: Arc<StartTasks>, member: RawNode, node: u8, setup: WorkloadSetup, link: Link) {
    let runtime = real_tokio::runtime::Builder::new_current_thread().enable_time().build();
    // A process that is killed runs no destructors.
    let runtime = ManuallyDrop::new(runtime.expect("a runtime without I/O needs nothing from the system"));
    let tasks = ManuallyDrop::new(LocalSet::new());
    tasks.spawn_local(async move { start(member, link).await });
    loop {
        // tokio catches the panics of its tasks.
        let panic = panics::during(|| {
            tasks.block_on(&runtime, async {
                // The first pause fires the timers, and the second runs the tasks that they have woken.
                yield_now().await;
                yield_now().await;
            });
        });
        if let Some(panic) = panic {
            let advice = if NOT_SIMULATED.iter().any(|text| panic.contains(text)) { USE_A_FAKE } else { "" };
            let failure = Failure::new("a task must not panic", format!("a task on n{node} {panic}{advice}"));
            return setup.context.invariants.fail(failure.seen_in([Witness::Node { node }]));
        }
        setup.context.time.sleep(TURN_NS).await;
    }
}

/// What happens to a request to the outside service.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Fate {
    Answered,
    Lost,
    AnswerLost,
    /// It arrives after its caller has given up.
    Late,
}

impl Fate {
    fn draw(random: &mut Random) -> Self {
        match random.below(20) {
            0 | 1 => Self::Lost,
            2 | 3 => Self::AnswerLost,
            4 => Self::Late,
            _ => Self::Answered,
        }
    }

    const fn text(self) -> &'static str {
        match self {
            Self::Answered => "which will answer",
            Self::Lost => "and the request is lost",
            Self::AnswerLost => "and the answer will be lost",
            Self::Late => "and the request will arrive late",
        }
    }
}

/// The way from one process to the outside service.
pub(super) fn link(setup: WorkloadSetup, node: u8, seed: u64) -> Link {
    let random = Mutex::new(Random::stream(seed, "outside service"));
    Arc::new(move |request| {
        let mut random = random.lock();
        let fate = if setup.over.load(Ordering::Relaxed) { Fate::Answered } else { Fate::draw(&mut random) };
        setup.context.note(&format!("n{node} calls the outside service, {}", fate.text()));
        let there_ns = match fate {
            Fate::Late => random.between(TIMEOUT_NS, 6 * TIMEOUT_NS),
            _ => random.between(MILLISECOND, LATENCY_NS_MAX),
        };
        let back_ns = random.between(MILLISECOND, LATENCY_NS_MAX);
        if fate != Fate::Lost {
            deliver(&setup, node, there_ns, request);
        }
        let time = setup.context.time.clone();
        Box::pin(async move {
            if fate == Fate::Answered {
                time.sleep(there_ns + back_ns).await;
                return Ok(());
            }
            time.sleep(TIMEOUT_NS).await;
            Err(NoAnswer)
        })
    })
}

/// Runs a request after a delay. It runs on the machine of the clients, so that it outlives the member that has sent it.
fn deliver(setup: &WorkloadSetup, node: u8, after_ns: u64, request: Request) {
    let context = setup.context.clone();
    setup.clients.spawn(async move {
        context.time.sleep(after_ns).await;
        if let Err(panic) = panics::catch(request) {
            let failure =
                Failure::new("the outside service's own check", format!("a request of n{node} {panic}"));
            context.invariants.fail(failure.seen_in([Witness::Node { node }]));
        }
    });
}
