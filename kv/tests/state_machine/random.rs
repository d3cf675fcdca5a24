//! Random histories with checkpoints, crashes, snapshots and installs. The results must agree with the reference model
//! in `reference`.

use std::ops::ControlFlow;

use bytes::Bytes;
use kv::command::{
    Caller, Command, CommandBody, Compare, CompareTarget, DeleteRange, Direction, Filter, KeyRange, LeaseId,
    Operation, Order, OrderBy, Put, Range, Relation, SessionId, SessionStamp, Txn, TxnOperation, Update,
};
use kv::state_machine::ReadError;
use proptest::prelude::*;
use raft::core::Payload;
use raft::state_machine::StateMachine;

use super::harness::{Kind, TestNode, configuration};
use super::reference::Reference;

#[derive(Clone, Debug)]
enum Step {
    /// A group of entries. `None` is a no-op.
    Apply(Vec<Option<Command>>),
    Configure,
    Checkpoint,
    /// Runs up to this many steps of the cleanup.
    CleanUp(usize),
    /// Begins a checkpoint and a snapshot, applies entries, and then runs the steps of both jobs in turn.
    Overlapped(Vec<Option<Command>>),
    /// A crash, after which the index is read from its file or built from all rows.
    Stop {
        keeps_index: bool,
    },
    /// Installs a snapshot on a new node and compares the two.
    Restore,
    /// Installs a snapshot on a node that lags behind, and continues with that node.
    HandOver,
    /// Raises the cluster version, so that large values go to files.
    Raise,
    Read(Range),
}

const KEYS: [&[u8]; 10] =
    [b"a", b"a\0", b"a\0\0b", b"a\xFF", b"ab", b"b", b"\0", b"\xFF", b"\xFF\xFF", b"bb"];

fn key() -> impl Strategy<Value = Bytes> {
    prop_oneof![
        20 => (0..KEYS.len()).prop_map(|i| Bytes::from_static(KEYS[i])),
        1 => Just(Bytes::from(vec![b'k'; 16 << 10])),
        1 => Just(Bytes::from(vec![0; 5_000])),
    ]
}

fn value() -> impl Strategy<Value = Bytes> {
    prop_oneof![
        1 => Just(Bytes::new()),
        12 => (0..6_u8).prop_map(|i| Bytes::from(vec![b'0' + i; 3])),
        1 => (6_000..7_000_usize).prop_map(|n| Bytes::from(vec![b'x'; n])),
        1 => (12_000..14_000_usize).prop_map(|n| Bytes::from(vec![b'y'; n])),
    ]
}

fn key_range() -> impl Strategy<Value = KeyRange> {
    prop_oneof![
        4 => key().prop_map(KeyRange::Key),
        1 => Just(KeyRange::Prefix(Bytes::new())),
        2 => key().prop_map(KeyRange::Prefix),
        2 => (key(), key()).prop_map(|(start, end)| KeyRange::HalfOpen { start, end }),
        1 => key().prop_map(KeyRange::From),
    ]
}

fn order() -> impl Strategy<Value = Order> {
    use OrderBy::{CreateRevision, Key, ModRevision, Value, Version};
    let direction = prop::option::of(prop_oneof![Just(Direction::Ascending), Just(Direction::Descending)]);
    let order = (prop::sample::select(&[Key, Version, CreateRevision, ModRevision, Value][..]), direction);
    prop_oneof![2 => Just(Order::default()), 1 => order.prop_map(|(by, direction)| Order { by, direction })]
}

fn filter() -> impl Strategy<Value = Filter> {
    let bound = || prop_oneof![2 => Just(0_u64), 1 => 0..60_u64];
    let filter = (bound(), bound(), bound(), bound()).prop_map(|(a, b, c, d)| Filter {
        create_revision_min: a,
        create_revision_max: b,
        mod_revision_min: c,
        mod_revision_max: d,
    });
    prop_oneof![3 => Just(Filter::default()), 1 => filter]
}

// Strategies for large values are boxed, because what they draw would not fit on the stack of a test.

/// Revisions are small numbers, so that most of them exist and many have been compacted.
fn range() -> BoxedStrategy<Range> {
    let revision = prop_oneof![2 => Just(None), 1 => (0..60_u64).prop_map(Some)];
    (key_range(), revision, 0..4_u64, any::<bool>(), any::<bool>(), filter(), order())
        .prop_map(|(range, revision, limit, keys_only, count_only, filter, order)| Range {
            range,
            revision,
            limit,
            keys_only,
            count_only: count_only && keys_only,
            filter,
            order,
        })
        .boxed()
}

fn lease() -> impl Strategy<Value = LeaseId> {
    // Ids count as signed numbers.
    prop::sample::select(vec![1, 2, -1_i64]).prop_map(|id| LeaseId::new(id as u64).unwrap())
}

fn put() -> BoxedStrategy<Put> {
    let lease = prop_oneof![2 => Just(None), 1 => lease().prop_map(Some)];
    (key(), value(), any::<bool>(), lease)
        .prop_map(|(key, value, prev_kv, lease)| Put { key, value, prev_kv, lease })
        .boxed()
}

fn delete() -> impl Strategy<Value = DeleteRange> {
    (key_range(), any::<bool>()).prop_map(|(range, prev_kv)| DeleteRange { range, prev_kv })
}

fn compare() -> BoxedStrategy<Compare> {
    let relation = prop_oneof![
        Just(Relation::Equal),
        Just(Relation::NotEqual),
        Just(Relation::Greater),
        Just(Relation::Less)
    ];
    let target = prop_oneof![
        value().prop_map(CompareTarget::Value),
        (0..4_u64).prop_map(CompareTarget::Version),
        (0..40_u64).prop_map(CompareTarget::CreateRevision),
        (0..40_u64).prop_map(CompareTarget::ModRevision),
        prop::option::of(lease()).prop_map(CompareTarget::Lease),
    ];
    (key_range(), relation, target)
        .prop_map(|(range, relation, target)| Compare { range, relation, target })
        .boxed()
}

fn update() -> BoxedStrategy<Update> {
    (put(), any::<bool>(), any::<bool>())
        .prop_map(|(put, keep_value, keep_lease)| Update { put, keep_value, keep_lease })
        .boxed()
}

fn txn_steps(depth: u32) -> BoxedStrategy<Vec<TxnOperation>> {
    let step = prop_oneof![
        6 => put().prop_map(TxnOperation::Put),
        1 => update().prop_map(TxnOperation::Update),
        4 => delete().prop_map(TxnOperation::DeleteRange),
        4 => range().prop_map(TxnOperation::Range),
    ];
    if depth == 0 {
        return prop::collection::vec(step, 0..4).boxed();
    }
    let nested = txn(depth - 1).prop_map(|txn| TxnOperation::Txn(Box::new(txn)));
    prop::collection::vec(prop_oneof![4 => step, 1 => nested], 0..4).boxed()
}

fn txn(depth: u32) -> BoxedStrategy<Txn> {
    (prop::collection::vec(compare(), 0..2), txn_steps(depth), txn_steps(depth))
        .prop_map(|(compares, success, failure)| Txn { compares, success, failure })
        .boxed()
}

fn operation() -> BoxedStrategy<Operation> {
    prop_oneof![
        8 => put().prop_map(Operation::Put),
        1 => update().prop_map(Operation::Update),
        3 => delete().prop_map(Operation::DeleteRange),
        4 => txn(2).prop_map(Operation::Txn),
        1 => (0..60_u64).prop_map(|revision| Operation::Compact { revision }),
        3 => lease().prop_map(|lease| Operation::GrantLease { lease: Some(lease), ttl_ms: 1_000 }),
        1 => lease().prop_map(|lease| Operation::RevokeLease { lease }),
    ]
    .boxed()
}

fn command() -> BoxedStrategy<Command> {
    // 0 is the last opened session, 1 the one before it, and so on. `Run::concrete` inserts the actual id.
    let session = prop_oneof![4 => Just(0_u64), 2 => Just(1), 1 => 2..5_u64].prop_map(SessionId);
    let acked = prop_oneof![3 => Just(0_u64), 1 => 1..5_u64];
    let stamp = (session.clone(), 1..6_u64, acked).prop_map(|(session, request, acked_below)| SessionStamp {
        session,
        request,
        acked_below,
    });
    let body = prop_oneof![
        1 => (1..2_000_u64).prop_map(|ttl_ms| CommandBody::OpenSession { ttl_ms }),
        1 => session.clone().prop_map(|session| CommandBody::KeepAlive { session }),
        1 => session.prop_map(|session| CommandBody::CloseSession { session }),
        14 => (prop::option::of(stamp), operation())
            .prop_map(|(stamp, operation)| CommandBody::Operate { stamp, caller: Caller::Anonymous, operation }),
    ];
    // The time since the previous command. `Run::concrete` computes the cluster time.
    (prop_oneof![8 => 0..50_u64, 1 => 0..3_000_u64], body)
        .prop_map(|(cluster_time_ms, body)| Command { cluster_time_ms, body })
        .boxed()
}

fn group() -> BoxedStrategy<Vec<Option<Command>>> {
    prop::collection::vec(prop_oneof![9 => command().prop_map(Some), 1 => Just(None)], 1..6).boxed()
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        12 => group().prop_map(Step::Apply),
        1 => Just(Step::Configure),
        3 => Just(Step::Checkpoint),
        4 => (1..8_usize).prop_map(Step::CleanUp),
        2 => group().prop_map(Step::Overlapped),
        2 => any::<bool>().prop_map(|keeps_index| Step::Stop { keeps_index }),
        1 => Just(Step::Restore),
        1 => Just(Step::HandOver),
        2 => Just(Step::Raise),
        8 => range().prop_map(Step::Read),
    ]
}

struct Run {
    kind: Kind,
    node: TestNode,
    reference: Reference,
    now_ms: u64,
    opened: Vec<SessionId>,
}

impl Run {
    /// Inserts the actual cluster time and session id into a command.
    fn concrete(&mut self, command: &Command, index: u64) -> Command {
        let mut command = command.clone();
        // The stamped time sometimes goes back, as it can after a change of leader.
        let back = if index.is_multiple_of(7) { 40 } else { 0 };
        self.now_ms += command.cluster_time_ms;
        command.cluster_time_ms = self.now_ms.saturating_sub(back);
        let opened = &self.opened;
        let resolve = |id: &mut SessionId| {
            *id = opened.iter().rev().nth(id.0 as usize).copied().unwrap_or(SessionId(99));
        };
        match &mut command.body {
            CommandBody::OpenSession { .. } => self.opened.push(SessionId(index)),
            CommandBody::KeepAlive { session } | CommandBody::CloseSession { session } => resolve(session),
            CommandBody::Operate { stamp: Some(stamp), .. } => resolve(&mut stamp.session),
            CommandBody::Operate { stamp: None, .. } => {}
        }
        command
    }

    fn apply(&mut self, group: &[Option<Command>]) {
        let first = self.node.log.len() as u64 + 1;
        let group: Vec<_> = (first..)
            .zip(group)
            .map(|(index, command)| command.as_ref().map(|command| self.concrete(command, index)))
            .collect();
        let payloads = group
            .iter()
            .map(|c| c.as_ref().map_or(Payload::Noop, |c| Payload::Command(c.encode())))
            .collect();
        let responses = self.node.apply(payloads);
        for ((index, command), response) in (first..).zip(&group).zip(responses) {
            if let Some(command) = command {
                assert_eq!(response, self.reference.apply(index, command), "{index}: {command:?}");
            }
        }
    }

    fn read(&self, range: &Range) {
        let found = self.node.range(range).map_err(|error| match error {
            ReadError::Refused(refusal) => refusal,
            ReadError::Store(error) => panic!("{error}"),
        });
        assert_eq!(found, self.reference.range(range), "{range:?}");
    }

    fn read_everything(&self) {
        for revision in self.reference.compacted..=self.reference.revision {
            let revision = Some(revision);
            let range = KeyRange::Prefix(Bytes::new());
            self.read(&Range { revision, ..Range::of(range) });
        }
    }

    /// Creates another node that has applied `applied` entries, and installs a snapshot of this one there.
    fn restored(&mut self, applied: usize) -> TestNode {
        let (meta, bytes) = self.node.linked_snapshot();
        let mut other = TestNode::new(self.kind);
        let behind = self.node.log[..applied].to_vec();
        other.machine().apply(&behind).unwrap();
        other.install(&meta, &bytes).unwrap();
        other.log.clone_from(&self.node.log);
        other.responses.clone_from(&self.node.responses);
        assert_eq!(other.fingerprint(), self.node.fingerprint());
        other
    }

    fn step(&mut self, step: &Step) {
        match step {
            Step::Apply(group) => self.apply(group),
            Step::Configure => _ = self.node.apply(vec![Payload::Configuration(configuration())]),
            Step::Raise => _ = self.node.apply(vec![super::versions::raise(3)]),
            Step::Checkpoint => self.node.save(),
            Step::CleanUp(steps) => _ = self.node.clean_up(*steps).unwrap(),
            Step::Overlapped(group) => {
                let cut = self.node.fingerprint();
                let applied = self.node.machine().applied();
                let mut checkpoint = self.node.machine().begin_checkpoint();
                let mut snapshot = self.node.machine().begin_snapshot();
                self.apply(group);
                let mut bytes = Vec::new();
                let mut is_written = false;
                let durable = loop {
                    self.read_everything();
                    is_written = is_written || snapshot.step(&mut bytes).unwrap().is_break();
                    if let ControlFlow::Break(last) = checkpoint.step().unwrap() {
                        break last;
                    }
                };
                assert_eq!(durable, applied.last);
                self.node.save();
                if !is_written {
                    snapshot.run(&mut bytes).unwrap();
                }
                if applied.last.index.0 > 0 {
                    let mut other = TestNode::new(self.kind);
                    let configuration = applied.configuration.unwrap_or_else(configuration);
                    let meta = raft::core::SnapshotMeta { last: applied.last, configuration };
                    other.install(&meta, &bytes).unwrap();
                    assert_eq!(other.fingerprint(), cut);
                }
            }
            Step::Stop { keeps_index } => {
                let before = self.node.fingerprint();
                if !keeps_index {
                    self.node.lose_saved_index();
                }
                self.node.crash();
                assert_eq!(self.node.machine().lost(), None);
                self.node.replay();
                assert_eq!(self.node.fingerprint(), before);
            }
            Step::Restore | Step::HandOver if self.node.log.is_empty() => {}
            Step::Restore => _ = self.restored(0),
            Step::HandOver => {
                let applied = self.node.log.len() / 2;
                self.node = self.restored(applied);
                self.node.crash();
            }
            Step::Read(range) => self.read(range),
        }
    }
}

fn run(kind: Kind, steps: &[Step]) {
    let mut run = Run {
        kind,
        node: TestNode::new(kind),
        reference: Reference::default(),
        now_ms: 0,
        opened: Vec::new(),
    };
    let open = Command { cluster_time_ms: 0, body: CommandBody::OpenSession { ttl_ms: 1_000 } };
    run.apply(&[Some(open)]);
    for step in steps {
        run.step(step);
    }
    run.read_everything();
    for keeps_index in [true, false] {
        run.step(&Step::Stop { keeps_index });
        run.read_everything();
    }
}

fn config(default: u32) -> ProptestConfig {
    let mut config = ProptestConfig { failure_persistence: None, ..ProptestConfig::default() };
    if std::env::var_os("PROPTEST_CASES").is_none() {
        config.cases = default;
    }
    config
}

proptest! {
    #![proptest_config(config(testkit::cases(30, 200, 1_000)))]
    #[test]
    fn memory_store_matches_the_reference(steps in prop::collection::vec(step(), 1..40)) {
        run(Kind::Memory, &steps);
    }
}

proptest! {
    #![proptest_config(config(testkit::cases(8, 24, 100)))]
    #[test]
    fn sled_matches_the_reference(steps in prop::collection::vec(step(), 1..40)) {
        run(Kind::Sled, &steps);
    }
}
