//! Requests that a member takes to the leader, over a network whose connections can go silent.

use std::io;
use std::pin::Pin;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Waker};

use futures_util::FutureExt;
use futures_util::future::{join_all, try_join_all};
use raft::clock::RealClock;
use raft::core::Change;
use raft::net::{FilteredStream, Listener, ReadFilter, Remote};
use tokio::io::{AsyncRead, ReadBuf};

use super::*;
use crate::command::OperationResult;
use crate::dry_run::Danger;
use crate::limits::LimitError;
use crate::server::forward::{Forwarder, LocalAttempt, wrong_answer};
use crate::state_machine::compressed::Compressed;
use crate::version::ClusterVersion;

/// Stops the bytes that arrive on a connection.
#[derive(Default)]
struct Valve {
    is_shut: AtomicBool,
    reader: Mutex<Option<Waker>>,
}

impl Valve {
    fn set(&self, is_shut: bool) {
        self.is_shut.store(is_shut, Ordering::SeqCst);
        self.reader.lock().unwrap().take().into_iter().for_each(Waker::wake);
    }
}

/// Has the valves of the member and of the connection.
struct Filter([Arc<Valve>; 2]);

impl ReadFilter for Filter {
    fn poll_read(
        &mut self,
        stream: &mut BoxStream,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        *self.0[1].reader.lock().unwrap() = Some(cx.waker().clone());
        if self.0.iter().any(|valve| valve.is_shut.load(Ordering::SeqCst)) {
            return Poll::Pending;
        }
        Pin::new(stream).poll_read(cx, buffer)
    }
}

/// One member's view of the network.
#[derive(Clone)]
struct MemberNet {
    net: Arc<TestNet>,
    all: Arc<Valve>,
    connections: Arc<Mutex<Vec<Arc<Valve>>>>,
}

impl MemberNet {
    fn filter(&self, stream: BoxStream) -> BoxStream {
        let valve = Arc::<Valve>::default();
        self.connections.lock().unwrap().push(Arc::clone(&valve));
        Box::new(FilteredStream::new(stream, Filter([Arc::clone(&self.all), valve])))
    }

    /// The member hears nothing, and its connections stay open.
    fn set_deaf(&self, is_deaf: bool) {
        self.all.set(is_deaf);
        self.connections.lock().unwrap().iter().for_each(|valve| valve.set(false));
    }
}

impl Net for MemberNet {
    fn connect(&self, address: &str) -> BoxFuture<'static, io::Result<BoxStream>> {
        let (net, stream) = (self.clone(), self.net.connect(address));
        Box::pin(async move { Ok(net.filter(stream.await?)) })
    }

    fn listen(&self, address: &str) -> BoxFuture<'static, io::Result<Box<dyn Listener>>> {
        let (net, listener) = (self.clone(), self.net.listen(address));
        Box::pin(async move { Ok(Box::new(MemberListener(net, listener.await?)) as Box<dyn Listener>) })
    }
}

struct MemberListener(MemberNet, Box<dyn Listener>);

impl Listener for MemberListener {
    fn accept(&mut self) -> BoxFuture<'_, io::Result<(BoxStream, Remote)>> {
        Box::pin(async { self.1.accept().await.map(|(stream, from)| (self.0.filter(stream), from)) })
    }

    fn local_address(&self) -> String {
        self.1.local_address()
    }
}

struct Member {
    node: Node,
    api: Api,
    net: MemberNet,
}

/// Starts three members. The leader is the first.
async fn three(dir: &Path, election_timeout_ticks: u32) -> [Member; 3] {
    let shared = net();
    let nets = [(); 3].map(|()| MemberNet {
        net: Arc::clone(&shared),
        all: Arc::default(),
        connections: Arc::default(),
    });
    let started = (1..).zip(&nets).map(|(id, net)| {
        let mut setup = setup(dir, id, 3);
        setup.raft.core.election_timeout_ticks = election_timeout_ticks;
        setup.server.front_end = Some(Arc::new(|_: Api| Arc::new(Page) as Arc<dyn FrontEnd>));
        Node::start(setup, Environment { net: Arc::new(net.clone()), ..environment(&shared) })
    });
    let nodes = try_join_all(started).await.unwrap();
    formed(&nodes).await;
    let member = |(node, net): (Node, _)| Member { api: Api::new(&node.server.service), node, net };
    let mut members: Vec<Member> = nodes.into_iter().zip(nets).map(member).collect();
    members.sort_by_key(|member| !leads(&member.node));
    members.try_into().ok().unwrap()
}

fn write(key: &str, value: Vec<u8>) -> Operation {
    Operation::Put(Put { prev_kv: true, ..Put::new(key.to_owned(), value) })
}

#[test]
fn impatient_writers_reach_the_successor_of_a_silent_leader() {
    run(async {
        let dir = tempfile::tempdir().unwrap();
        let [old, others @ ..] = three(dir.path(), 100).await;
        for member in &others {
            member.api.data().operate(write("k", vec![])).await.unwrap();
        }
        old.net.set_deaf(true);
        for member in &others {
            let attempt = || {
                clock::timeout(
                    &RealClock,
                    Duration::from_millis(300),
                    member.api.data().operate(write("k", vec![])),
                )
            };
            let written = async { while !matches!(attempt().await, Ok(Ok(_))) {} };
            clock::timeout(&RealClock, PATIENCE, written).await.unwrap();
        }
    });
}

#[test]
fn an_attempt_at_a_former_leader_gives_its_permit_back() {
    run(async {
        let dir = tempfile::tempdir().unwrap();
        let [old, new, _other] = three(dir.path(), 100).await;
        // The attempt holds the receiver, as a real one holds its permit.
        let (is_decided, permit) = tokio::sync::watch::channel(false);
        let permit = Mutex::new(Some(permit));
        let attempt: LocalAttempt = Box::new(move |_, _, _| {
            let mut permit = permit.lock().unwrap().take().unwrap();
            Box::pin(async move {
                permit.changed().await.unwrap();
                Err(wrong_answer())
            })
        });
        let forwarder = Forwarder::new(Arc::clone(&old.node.server.service.local), attempt);
        let mut call = Box::pin(forwarder.call(RequestBody::Membership));
        assert!(call.as_mut().now_or_never().is_none());

        let next = Some(new.node.raft().id());
        old.node.raft().transfer_leadership(next).await.unwrap();
        old.node.raft().leadership().wait_for(|now| now.leader == next).await.unwrap();
        assert!(call.as_mut().now_or_never().is_none());
        is_decided.send(true).unwrap();
        assert!(call.as_mut().now_or_never().is_none());
        assert!(is_decided.is_closed());
    });
}

/// Another stream ends the one for forwarding, whose replacement is then the follower's newest connection.
async fn renew_forwarding(leader: &Member, follower: &Member) {
    follower.api.data().operate(write("other", vec![])).await.unwrap();
    let mut stream = follower.node.raft().connect(leader.node.raft().id()).await.unwrap();
    while clock::timeout(&RealClock, Duration::from_millis(50), stream.read_u8()).await.is_err() {
        follower.api.data().operate(write("other", vec![])).await.unwrap();
    }
}

#[test]
fn a_slow_leader_loses_no_answer_that_is_too_large_for_the_session() {
    run(async {
        let dir = tempfile::tempdir().unwrap();
        let [leader, follower, _other] = three(dir.path(), 100).await;
        renew_forwarding(&leader, &follower).await;
        let keys = || (0..16).map(|n| format!("k{n}"));
        for key in keys() {
            follower.api.data().operate(write(&key, vec![7; 100_000])).await.unwrap();
        }
        // The newest connection is the one for forwarding. It is silent for two of the six checks that it may miss.
        let connection = Arc::clone(follower.net.connections.lock().unwrap().last().unwrap());
        connection.set(true);
        let (results, ()) = tokio::join!(
            join_all(keys().map(|key| follower.api.data().operate(write(&key, vec![])))),
            async {
                clock::sleep(&RealClock, Duration::from_millis(1_300)).await;
                connection.set(false);
            }
        );
        for result in results {
            let result = result.unwrap().result;
            assert!(
                matches!(result, OperationResult::Put { prev_kv: Some(pair) } if pair.value.len() == 100_000)
            );
        }
    });
}

#[test]
fn a_connection_that_dies_silently_is_replaced_and_its_command_is_applied_once() {
    run(async {
        let dir = tempfile::tempdir().unwrap();
        let [leader, follower, _other] = three(dir.path(), 100).await;
        renew_forwarding(&leader, &follower).await;
        let first = follower.api.data().operate(write("k", vec![])).await.unwrap();
        follower.net.connections.lock().unwrap().last().unwrap().set(true);
        let opened = follower.net.connections.lock().unwrap().len();
        let second = follower.api.data().operate_until_known(write("k", vec![])).await.unwrap();
        assert!(follower.net.connections.lock().unwrap().len() > opened);
        assert_eq!(second.revision, first.revision + 1);
        assert_eq!(follower.api.client().get("k").await.unwrap().unwrap().version, 2);
    });
}

#[test]
fn no_front_end_removes_a_member_that_the_majority_needs() {
    run(async {
        let dir = tempfile::tempdir().unwrap();
        let [leader, follower, crashed] = three(dir.path(), 100).await;
        let (needed, gone) = (follower.node.raft().id(), crashed.node.raft().id());
        let native = client(&leader.net.net, &["client1", "client2", "client3"]);
        native.membership().await.unwrap();
        // The leader has heard from it a moment ago.
        crashed.net.set_deaf(true);
        let refused = follower.api.cluster().change_members(vec![Change::Remove(needed)]).await;
        assert_eq!(
            refused,
            Err(MemberChangeError::Unhealthy(Danger::NoQuorumAfter { silent: [gone].into() }))
        );
        let refused = native.change_members(vec![Change::Demote(needed)], None).await.unwrap_err();
        assert!(
            matches!(refused, ClientError::NotDone(_)) && refused.to_string().contains("would stop"),
            "{refused}"
        );
        let left = follower.api.cluster().change_members(vec![Change::Remove(gone)]).await.unwrap();
        assert_eq!(left.configuration.voters, [leader.node.raft().id(), needed].into());
    });
}

#[test]
fn the_client_of_a_front_end_reaches_the_leader() {
    run(async {
        let dir = tempfile::tempdir().unwrap();
        let [leader, follower, _other] = three(dir.path(), 100).await;
        let client = follower.api.client();
        assert_eq!(client.leader_status().await.unwrap().id, leader.node.raft().id().0);
        let lease = client.grant_lease(None, PATIENCE).await.unwrap();
        assert_eq!(client.leases().await.unwrap(), [lease]);
        client.session(PATIENCE).await.unwrap().put("k", "v").await.unwrap();
        assert_eq!(client.get("k").await.unwrap().unwrap().value, "v");
    });
}

async fn finished(members: &[Member; 3]) {
    let is_newest = |member: &Member| member.node.reader().cluster_version() == ClusterVersion::NEWEST;
    let risen = async {
        while !members.iter().all(is_newest) {
            clock::sleep(&RealClock, Duration::from_millis(5)).await;
        }
    };
    clock::timeout(&RealClock, PATIENCE, risen).await.unwrap();
}

#[test]
fn a_large_value_is_compressed_in_the_log_whichever_way_it_comes() {
    run(async {
        let dir = tempfile::tempdir().unwrap();
        let members = three(dir.path(), 100).await;
        finished(&members).await;
        let ([leader, follower, _], value) = (&members, vec![7; 100_000]);
        let before = leader.node.reader().applied().index;
        leader.api.data().operate(write("a", value.clone())).await.unwrap();
        follower.api.data().operate(write("b", value.clone())).await.unwrap();
        follower.api.client().put("c", value.clone()).await.unwrap();
        let client = client(&leader.net.net, &[leader.node.client_address()]);
        client.put("d", value.clone()).await.unwrap();

        let entries = leader.node.raft().read_log(before, leader.node.reader().applied().index, 1 << 20);
        let log_bytes: u64 = entries.unwrap().unwrap().iter().map(raft::core::Entry::size_bytes).sum();
        assert!((1..2_000).contains(&log_bytes), "{log_bytes}");
        for member in &members {
            let found = member.api.client().range(all(), Consistency::Linearizable).await.unwrap();
            assert_eq!(found.kvs.iter().filter(|pair| pair.value == value).count(), 4);
        }
    });
}

#[test]
fn the_leader_applies_its_limit_to_the_original_size_of_forwarded_values() {
    run(async {
        let dir = tempfile::tempdir().unwrap();
        let (node, _) = one(&net(), dir.path(), |server| server.requests.request_bytes_max = 10_000).await;
        let refusal = |bytes| {
            let mut operation = write("k", vec![7; bytes]);
            let compressed = Compressed::take(&mut operation, 512);
            Api::new(&node.server.service).admit_write(Some(&operation), Some(&compressed)).err()
        };
        assert_eq!(refusal(9_999), None);
        assert_eq!(refusal(10_000), Some(LimitError::RequestTooLarge { bytes: 10_001, max: 10_000 }.into()));
    });
}
