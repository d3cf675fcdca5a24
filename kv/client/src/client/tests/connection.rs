//! Several requests on one connection.

use raft::clock::{self, BoxFuture};
use raft::net::{BoxStream, Listener};

use super::*;

/// A network with a single stream.
struct OneStream(Mutex<Option<BoxStream>>);

impl Net for OneStream {
    fn connect(&self, _: &str) -> BoxFuture<'static, std::io::Result<BoxStream>> {
        let stream = self.0.lock().unwrap().take();
        Box::pin(async { stream.ok_or_else(|| std::io::ErrorKind::ConnectionRefused.into()) })
    }

    fn listen(&self, _: &str) -> BoxFuture<'static, std::io::Result<Box<dyn Listener>>> {
        unreachable!("nobody listens")
    }
}

#[test]
fn a_request_after_a_large_one_does_not_wait_for_its_answer() {
    run(async {
        // The stream takes the large request at once.
        let (ours, theirs) = tokio::io::duplex(1 << 20);
        let net = Arc::new(OneStream(Mutex::new(Some(Box::new(ours)))));
        let client = Client::new(Arc::new(TestClock), net, ["a"], ClientOptions::default()).unwrap();
        for value in [vec![0; 600 << 10], vec![]] {
            let client = client.clone();
            spawn(async move { client.put("k", value).await });
        }
        let mut server = FrameStream::new(Box::new(theirs), FRAME_BYTES_MAX);
        let hello: ClientHello = server.receive().await.unwrap().unwrap();
        server.push(&ServerHello::answer(&hello, NodeId(1), 1 << 20)).unwrap();
        server.send().await.unwrap();
        // The server answers neither.
        for _ in 0..2 {
            let request =
                clock::timeout(&TestClock, Duration::from_secs(3), server.receive::<Request>()).await;
            assert!(matches!(request, Ok(Ok(Some(_)))), "a request was not sent: {request:?}");
        }
    });
}

/// The streams between two members: a new one replaces the one before.
#[derive(Default)]
struct MemberStreams {
    served: Mutex<Option<tokio::task::JoinHandle<()>>>,
    commands: Arc<Mutex<u64>>,
}

impl Net for MemberStreams {
    fn connect(&self, _: &str) -> BoxFuture<'static, std::io::Result<BoxStream>> {
        let (ours, theirs) = tokio::io::duplex(1 << 20);
        let served = spawn(answer_slowly(Box::new(theirs), Arc::clone(&self.commands)));
        if let Some(before) = self.served.lock().unwrap().replace(served) {
            before.abort();
        }
        Box::pin(async { Ok(Box::new(ours) as BoxStream) })
    }

    fn listen(&self, _: &str) -> BoxFuture<'static, std::io::Result<Box<dyn Listener>>> {
        unreachable!("nobody listens")
    }
}

/// Answers reads at once, and counts the commands, which take longer than a client waits.
async fn answer_slowly(stream: BoxStream, commands: Arc<Mutex<u64>>) {
    let mut frames = FrameStream::new(stream, FRAME_BYTES_MAX);
    let hello: ClientHello = frames.receive().await.unwrap().unwrap();
    frames.push(&ServerHello::answer(&hello, NodeId(1), 10_000)).unwrap();
    frames.send().await.unwrap();
    let (answer, mut answers) = tokio::sync::mpsc::unbounded_channel();
    loop {
        let request = tokio::select! {
            biased;
            Some(answer) = answers.recv() => {
                frames.push::<Answer>(&answer).unwrap();
                frames.send().await.unwrap();
                continue;
            }
            request = frames.receive::<Request>() => request,
        };
        let Ok(Some(Request { id, body, .. })) = request else { return };
        let (reply, takes_ms) = match body {
            RequestBody::Propose(CommandBody::OpenSession { .. }) => {
                (Reply::Command(Response::SessionOpened { session: SessionId(7) }), 0)
            }
            RequestBody::Propose(_) => {
                *commands.lock().unwrap() += 1;
                let result = OperationResult::Put { prev_kv: None };
                (Reply::Command(Response::Done { revision: 2, result }), 1500)
            }
            _ => (Reply::Members(Vec::new()), 0),
        };
        let answer = answer.clone();
        spawn(async move {
            clock::sleep(&TestClock, Duration::from_millis(takes_ms)).await;
            let _ = answer.send(Answer { id, outcome: Ok(reply), leader: None });
        });
    }
}

#[test]
fn a_slow_command_does_not_break_the_connection_of_the_others() {
    run(async {
        let net = Arc::new(MemberStreams::default());
        let commands = Arc::clone(&net.commands);
        let client = Client::new(Arc::new(TestClock), net, ["a"], ClientOptions::default()).unwrap();
        let session = Arc::new(client.session(Duration::from_secs(60)).await.unwrap());
        let mut puts = Vec::new();
        for _ in 0..20 {
            let session = Arc::clone(&session);
            puts.push(spawn(async move { session.put("k", "v").await }));
            clock::sleep(&TestClock, Duration::from_millis(300)).await;
            client.members().await.unwrap();
        }
        for put in puts {
            put.await.unwrap().unwrap();
        }
        let sent = *commands.lock().unwrap();
        assert!(sent <= 40, "20 commands were sent {sent} times");
    });
}

async fn watch_key(client: &Client) -> Watch {
    let range = crate::command::KeyRange::Key("k".into());
    let request = crate::watch::WatchRequest { from: Some(1), ..crate::watch::WatchRequest::new(range) };
    client.watch(request).await.unwrap()
}

#[test]
fn a_watch_waits_for_a_node_that_still_answers_and_leaves_a_silent_one() {
    run(async {
        let net = net();
        let log = Log::default();
        // It falls silent after the watch and four probes, which span 7.5 s.
        let busy = |n, body: &RequestBody| match body {
            RequestBody::Members if n <= 4 => Act::Answer(Ok(Reply::Members(Vec::new()))),
            _ => Act::Ignore,
        };
        server(&net, "a", &log, busy).await;
        let mut watch = watch_key(&client(&net, &["a"])).await;
        let mut next = std::pin::pin!(watch.next());
        assert!(clock::timeout(&TestClock, Duration::from_secs(15), &mut next).await.is_err());
        let watches = log.lock().unwrap().iter().filter(|(_, body)| *body != RequestBody::Members).count();
        assert_eq!(watches, 1, "another request would begin the work again");
        assert!(matches!(next.await, Err(ClientError::NotDone(ClientReason::TimedOut { .. }))));
    });
}

#[test]
fn a_watch_leaves_a_node_that_answers_everything_but_the_watch() {
    run(async {
        let net = net();
        let log = Log::default();
        let without_watches = |_, body: &RequestBody| match body {
            RequestBody::Members => Act::Answer(Ok(Reply::Members(Vec::new()))),
            _ => Act::Ignore,
        };
        server(&net, "a", &log, without_watches).await;
        let compacted = Refusal::RevisionCompacted { requested: 1, oldest: 2 };
        server(&net, "b", &log, move |_, _| Act::Answer(Ok(Reply::RangeRefused(compacted.clone())))).await;
        let mut watch = watch_key(&client(&net, &["a", "b"])).await;
        let answer = clock::timeout(&TestClock, Duration::from_secs(40), watch.next()).await;
        assert!(matches!(answer, Ok(Err(ClientError::NotDone(ClientReason::Refused(_))))), "{answer:?}");
    });
}

/// Takes more than a minute to send its refusal of the first request.
async fn answer_byte_by_byte(stream: BoxStream) {
    let mut frames = FrameStream::new(stream, FRAME_BYTES_MAX);
    let hello: ClientHello = frames.receive().await.unwrap().unwrap();
    frames.push(&ServerHello::answer(&hello, NodeId(1), 10_000)).unwrap();
    frames.send().await.unwrap();
    let Request { id, .. } = frames.receive().await.unwrap().unwrap();
    let outcome = Err(ServerReason::Invalid("slow".repeat(50)).into());
    frames.push(&Answer { id, outcome, leader: None }).unwrap();
    for byte in frames.output.split() {
        clock::sleep(&TestClock, Duration::from_millis(400)).await;
        crate::internal::push_part(&mut frames, &[byte]);
        frames.send().await.unwrap();
    }
}

#[test]
fn a_watch_waits_for_as_long_as_its_answer_keeps_arriving() {
    run(async {
        let (ours, theirs) = tokio::io::duplex(1 << 20);
        let net = Arc::new(OneStream(Mutex::new(Some(Box::new(ours)))));
        let client = Client::new(Arc::new(TestClock), net, ["a"], ClientOptions::default()).unwrap();
        spawn(answer_byte_by_byte(Box::new(theirs)));
        let mut watch = watch_key(&client).await;
        let mut next = std::pin::pin!(watch.next());
        assert!(clock::timeout(&TestClock, Duration::from_secs(1), &mut next).await.is_err());
        // Other requests may hold the lock of the connection at any time.
        let slot = client.inner.directory().slot(&Arc::from("a"));
        let _busy = slot.state.lock().await;
        let answer = next.await;
        assert!(matches!(answer, Err(ClientError::NotDone(ClientReason::Server { .. }))), "{answer:?}");
    });
}
