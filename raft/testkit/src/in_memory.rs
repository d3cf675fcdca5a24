//! A network and a clock for tests: in-memory streams, and time that jumps ahead when all tasks are waiting.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, Mutex};

use raft::clock::{BoxFuture, Clock, Monotonic};
use raft::net::{BoxStream, Listener, Net, Remote};
use tokio::sync::mpsc;

/// Runs a test in a runtime whose time advances only while all tasks are waiting.
pub fn run<F: Future>(future: F) -> F::Output {
    tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()
        .unwrap()
        .block_on(future)
}

/// A clock that shows the runtime's paused time.
pub struct TestClock;

#[expect(clippy::disallowed_methods, reason = "the test clock is the runtime's paused one")]
impl Clock for TestClock {
    fn now(&self) -> Monotonic {
        static START: std::sync::OnceLock<tokio::time::Instant> = std::sync::OnceLock::new();
        let start = *START.get_or_init(tokio::time::Instant::now);
        // The paused clock of another test may have started earlier than `START`, but not by an hour.
        let later = tokio::time::Instant::now() + std::time::Duration::from_secs(3600);
        Monotonic(u64::try_from(later.duration_since(start).as_nanos()).unwrap())
    }

    fn sleep_until(&self, deadline: Monotonic) -> BoxFuture<'static, ()> {
        let left = deadline.since(self.now());
        Box::pin(async move {
            if !left.is_zero() {
                tokio::time::sleep(left).await;
            }
        })
    }
}

/// A network of in-memory streams.
#[derive(Default)]
pub struct TestNet {
    listening: Mutex<BTreeMap<String, mpsc::UnboundedSender<BoxStream>>>,
    hanging: Mutex<BTreeSet<String>>,
    pub connects: Mutex<Vec<String>>,
}

impl TestNet {
    /// Makes connections to this address hang forever.
    pub fn hang(&self, address: &str) {
        self.hanging.lock().unwrap().insert(address.to_owned());
    }
}

impl Net for TestNet {
    fn connect(&self, address: &str) -> BoxFuture<'static, io::Result<BoxStream>> {
        self.connects.lock().unwrap().push(address.to_owned());
        if self.hanging.lock().unwrap().contains(address) {
            return Box::pin(std::future::pending());
        }
        let (ours, theirs) = tokio::io::duplex(64 * 1024);
        let accepted = self
            .listening
            .lock()
            .unwrap()
            .get(address)
            .is_some_and(|l| l.send(Box::new(theirs) as BoxStream).is_ok());
        Box::pin(async move {
            if accepted {
                Ok(Box::new(ours) as BoxStream)
            } else {
                Err(io::ErrorKind::ConnectionRefused.into())
            }
        })
    }

    fn listen(&self, address: &str) -> BoxFuture<'static, io::Result<Box<dyn Listener>>> {
        let (sender, incoming) = mpsc::unbounded_channel();
        let mut listening = self.listening.lock().unwrap();
        let taken = listening.get(address).is_some_and(|l| !l.is_closed());
        if !taken {
            listening.insert(address.to_owned(), sender);
        }
        let listener = TestListener { address: address.to_owned(), incoming };
        Box::pin(async move {
            if taken {
                Err(io::ErrorKind::AddrInUse.into())
            } else {
                Ok(Box::new(listener) as Box<dyn Listener>)
            }
        })
    }
}

struct TestListener {
    address: String,
    incoming: mpsc::UnboundedReceiver<BoxStream>,
}

impl Listener for TestListener {
    fn accept(&mut self) -> BoxFuture<'_, io::Result<(BoxStream, Remote)>> {
        Box::pin(async move {
            let stream = self.incoming.recv().await.ok_or_else(|| io::Error::other("the network is gone"))?;
            Ok((stream, Remote::at("test")))
        })
    }

    fn local_address(&self) -> String {
        self.address.clone()
    }
}

/// Creates a network without listeners.
pub fn net() -> Arc<TestNet> {
    Arc::new(TestNet::default())
}
