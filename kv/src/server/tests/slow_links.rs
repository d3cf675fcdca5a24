//! Whole nodes with the default settings, on a network whose round trips take 2 s. Time advances only while all tasks wait.

use std::io;

use futures_util::future::try_join_all;
use raft::blocking::{Blocking, Job, Worker};
use raft::clock::Clock;
use raft::net::Listener;
use testkit::in_memory::{self, TestClock};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::mpsc;

use super::*;

const ROUND_TRIP: Duration = Duration::from_secs(2);

/// The timeout of `etcdctl`.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs jobs as tasks, so that no time passes meanwhile.
struct Tasks;

struct TaskWorker(mpsc::UnboundedSender<Job>);

impl Blocking for Tasks {
    fn worker(&self, _name: &'static str) -> Arc<dyn Worker> {
        let (jobs, mut queue) = mpsc::unbounded_channel::<Job>();
        tokio::spawn(async move {
            while let Some(job) = queue.recv().await {
                job();
            }
        });
        Arc::new(TaskWorker(jobs))
    }
}

impl Worker for TaskWorker {
    fn submit(&self, job: Job) {
        let _ = self.0.send(job);
    }
}

struct SlowNet(Arc<TestNet>);

impl Net for SlowNet {
    fn connect(&self, address: &str) -> BoxFuture<'static, io::Result<BoxStream>> {
        let (net, address) = (Arc::clone(&self.0), address.to_owned());
        Box::pin(async move {
            clock::sleep(&TestClock, ROUND_TRIP).await;
            let (far_reader, far_writer) = tokio::io::split(net.connect(&address).await?);
            let (ours, near) = tokio::io::duplex(64 << 10);
            let (near_reader, near_writer) = tokio::io::split(near);
            tokio::spawn(delay(near_reader, far_writer));
            tokio::spawn(delay(far_reader, near_writer));
            Ok(Box::new(ours) as BoxStream)
        })
    }

    fn listen(&self, address: &str) -> BoxFuture<'static, io::Result<Box<dyn Listener>>> {
        self.0.listen(address)
    }
}

/// Passes on each byte after half a round trip.
async fn delay(mut from: impl AsyncRead + Unpin, mut to: impl AsyncWrite + Unpin) {
    let (sent, mut under_way) = mpsc::unbounded_channel();
    let read = async move {
        let mut bytes = Vec::new();
        while matches!(from.read_buf(&mut bytes).await, Ok(1..))
            && sent.send((TestClock.now() + ROUND_TRIP / 2, std::mem::take(&mut bytes))).is_ok()
        {}
    };
    let write = async move {
        while let Some((arrival, bytes)) = under_way.recv().await {
            TestClock.sleep_until(arrival).await;
            if to.write_all(&bytes).await.is_err() {
                break;
            }
        }
        let _ = to.shutdown().await;
    };
    tokio::join!(read, write);
}

async fn within<T>(seconds: u64, what: &str, future: impl Future<Output = T>) -> T {
    let done = clock::timeout(&TestClock, Duration::from_secs(seconds), future).await;
    done.unwrap_or_else(|_| panic!("not within {seconds} s: {what}"))
}

async fn until(seconds: u64, what: &str, condition: impl Fn() -> bool) {
    let waiting = async {
        while !condition() {
            clock::sleep(&TestClock, Duration::from_millis(100)).await;
        }
    };
    within(seconds, what, waiting).await;
}

/// Waits until a leader has had the time to connect. Each member then answers its first write and read in time.
async fn expect_service(nodes: &[Node]) {
    until(60, "a leader", || nodes.iter().any(|node| node.raft().leadership().borrow().established)).await;
    clock::sleep(&TestClock, 4 * ROUND_TRIP).await;
    let (term, seconds) = (nodes[0].raft().leadership().borrow().term, CLIENT_TIMEOUT.as_secs());
    for api in nodes.iter().map(|node| Api::new(&node.server.service)) {
        let put = api.data().operate(Operation::Put(Put::new("k", "v")));
        let revision = within(seconds, "a write", put).await.unwrap().revision;
        let read =
            within(seconds, "a read", api.data().range(all(), Consistency::Linearizable)).await.unwrap();
        assert_eq!(read.kvs[0].mod_revision, revision);
    }
    assert!(
        nodes.iter().all(|node| node.raft().leadership().borrow().term == term),
        "the leader has changed"
    );
}

#[test]
#[ignore = "ci tier"]
fn a_cluster_forms_serves_hands_over_and_fails_over_with_round_trips_of_two_seconds() {
    in_memory::run(async {
        let (net, dir) = (net(), tempfile::tempdir().unwrap());
        let starting = (1..=3).map(|id| {
            let mut setup = setup(dir.path(), id, 3);
            setup.raft.core = core::Config::new(NodeId(id));
            setup.raft.peer = raft::transport::PeerOptions::default();
            setup.server.front_end = Some(Arc::new(|_: Api| Arc::new(Page) as Arc<dyn FrontEnd>));
            let (clock, net) = (Arc::new(TestClock), Arc::new(SlowNet(Arc::clone(&net))));
            Node::start(
                setup,
                Environment { clock, net, disk: Arc::new(RealDisk), blocking: Arc::new(Tasks) },
            )
        });
        let mut nodes = within(60, "the start", try_join_all(starting)).await.unwrap();
        let is_raised = |node: &Node| node.reader().cluster_version() == ClusterVersion::NEWEST;
        until(90, "the newest version", || nodes.iter().all(is_raised)).await;
        expect_service(&nodes).await;

        nodes.sort_by_key(|node| !leads(node));
        let to = nodes[2].raft().id();
        assert_eq!(nodes[0].raft().transfer_leadership(Some(to)).await, Ok(to));
        expect_service(&nodes).await;

        nodes.pop().unwrap().raft().shutdown().await;
        expect_service(&nodes).await;
    });
}
