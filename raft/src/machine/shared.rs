//! A member's state, as its readers see it.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, RwLock, RwLockReadGuard, Weak};
use std::task::{Poll, Waker};

use tokio::sync::Notify;

use super::sample::Comparison;
use super::state::{AppliedCommand, State};
use super::versions::{Instance, Versions};

/// How much may wait for one subscriber. One that is slower gets the whole state instead.
const FEED_BYTES_MAX: usize = 16 << 20;

/// No cluster time reaches it.
const NO_DEADLINE: u64 = u64::MAX;

pub(super) struct Shared {
    pub(super) versions: Arc<Versions>,
    /// Only the replica writes. So it can hold a read lock while an observer takes another one.
    live: RwLock<Live>,
    /// Copies from the state, which can be read without waiting for commands. The version is 0 if there is none yet.
    time_ms: AtomicU64,
    version: AtomicU32,
    format: AtomicU8,
    /// [`NO_DEADLINE`] if there is none.
    deadline_ms: AtomicU64,
    /// Notified when the deadline has changed.
    pub(super) deadline_changed: Notify,
    /// Whether `next_deadline` has panicked the last time, so that this is logged once.
    has_panicked: AtomicBool,
    pub(super) skipped_commands: AtomicU64,
    /// Notified when the next start should not apply the log so far again.
    pub(super) snapshot_wanted: Notify,
    pub(super) comparison: Comparison,
    feeds: Mutex<Vec<Weak<Mutex<Feed>>>>,
    has_stopped: AtomicBool,
}

pub(super) struct Live {
    pub(super) state: State,
    /// The state in the program's own version, if it has an older one.
    converted: OnceLock<Instance>,
}

/// The changes that wait for one subscriber.
pub(super) struct Feed {
    /// With whether each is a replay. `None` if the subscriber needs the whole state.
    commands: Option<VecDeque<(AppliedCommand, bool)>>,
    bytes: usize,
    waker: Option<Waker>,
}

/// The next thing that a subscriber gets.
pub(super) enum FeedItem {
    State(u64, Instance),
    Command(AppliedCommand, bool),
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn size_bytes(command: &AppliedCommand) -> usize {
    size_of::<AppliedCommand>() + command.command.len() + command.response.len()
}

impl Shared {
    pub(super) fn new(versions: Arc<Versions>) -> Self {
        Self {
            live: RwLock::new(Live { state: State::new(&versions), converted: OnceLock::new() }),
            versions,
            time_ms: AtomicU64::new(0),
            version: AtomicU32::new(0),
            format: AtomicU8::new(1),
            deadline_ms: AtomicU64::new(NO_DEADLINE),
            deadline_changed: Notify::new(),
            has_panicked: AtomicBool::new(false),
            skipped_commands: AtomicU64::new(0),
            snapshot_wanted: Notify::new(),
            comparison: Comparison::default(),
            feeds: Mutex::default(),
            has_stopped: AtomicBool::new(false),
        }
    }

    pub(super) fn live(&self) -> RwLockReadGuard<'_, Live> {
        self.live.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn change<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut live = self.live.write().unwrap_or_else(PoisonError::into_inner);
        live.converted.take();
        let result = change(&mut live.state);
        self.time_ms.store(live.state.time_ms, Ordering::Relaxed);
        self.version.store(live.state.version().unwrap_or(0), Ordering::Relaxed);
        self.format.store(live.state.format, Ordering::Relaxed);
        result
    }

    /// The state in the program's own version.
    pub(super) fn newest<'a>(&self, live: &'a Live) -> &'a Instance {
        let (machine, newest) = (&live.state.machine, self.versions.newest());
        if machine.version() == newest.number() {
            return machine;
        }
        live.converted.get_or_init(|| match live.state.version() {
            Some(_) => {
                self.versions.upgrade(machine.clone(), newest.number()).unwrap_or_else(|why| panic!("{why}"))
            }
            None => newest.initial(),
        })
    }

    /// The cluster time of the last command.
    pub(super) fn time_ms(&self) -> u64 {
        self.time_ms.load(Ordering::Relaxed)
    }

    /// See [`State::version`].
    pub(super) fn version(&self) -> Option<u32> {
        Some(self.version.load(Ordering::Relaxed)).filter(|version| *version > 0)
    }

    /// The newest format among the applied entries.
    pub(super) fn format(&self) -> u8 {
        self.format.load(Ordering::Relaxed)
    }

    /// The state's deadline, when it was last [published](Self::publish_deadline).
    pub(super) fn deadline_ms(&self) -> Option<u64> {
        Some(self.deadline_ms.load(Ordering::Acquire)).filter(|deadline| *deadline != NO_DEADLINE)
    }

    /// Asks the type for its deadline. That may take long, so it is done once for many commands.
    pub(super) fn publish_deadline(&self) {
        let deadline = self.live().state.deadline_ms();
        if let (false, Err(panic)) = (self.has_panicked.swap(deadline.is_err(), Ordering::Relaxed), &deadline)
        {
            tracing::error!("the type has no deadline, because `next_deadline` panicked: {panic}");
        }
        let deadline = deadline.ok().flatten().unwrap_or(NO_DEADLINE);
        if self.deadline_ms.swap(deadline, Ordering::AcqRel) != deadline {
            self.deadline_changed.notify_one();
        }
    }

    pub(super) fn subscribe(&self) -> Arc<Mutex<Feed>> {
        let feed = Arc::new(Mutex::new(Feed { commands: None, bytes: 0, waker: None }));
        let mut feeds = lock(&self.feeds);
        feeds.retain(|feed| feed.strong_count() > 0);
        feeds.push(Arc::downgrade(&feed));
        feed
    }

    /// Call this within [`change`](Self::change), so that a subscriber's state and the commands after it fit together.
    pub(super) fn publish(&self, command: &AppliedCommand, is_replay: bool) {
        self.update_feeds(|feed| {
            feed.bytes += size_bytes(command);
            feed.commands.take_if(|_| feed.bytes > FEED_BYTES_MAX);
            feed.commands.iter_mut().for_each(|waiting| waiting.push_back((command.clone(), is_replay)));
        });
    }

    /// The state was replaced. Call this within [`change`](Self::change).
    pub(super) fn publish_state(&self) {
        self.update_feeds(|feed| feed.commands = None);
    }

    /// The node has stopped, and no other follows it.
    pub(super) fn end_feeds(&self) {
        self.has_stopped.store(true, Ordering::Release);
        self.update_feeds(|_| {});
    }

    fn update_feeds(&self, update: impl Fn(&mut Feed)) {
        for feed in lock(&self.feeds).iter().filter_map(Weak::upgrade) {
            let mut feed = lock(&feed);
            update(&mut feed);
            feed.waker.take().into_iter().for_each(Waker::wake);
        }
    }

    pub(super) fn poll_feed(&self, feed: &Mutex<Feed>, waker: &Waker) -> Poll<Option<FeedItem>> {
        let mut locked = lock(feed);
        match locked.commands.as_mut().map(VecDeque::pop_front) {
            Some(Some((command, is_replay))) => {
                locked.bytes -= size_bytes(&command);
                Poll::Ready(Some(FeedItem::Command(command, is_replay)))
            }
            Some(None) if self.has_stopped.load(Ordering::Acquire) => Poll::Ready(None),
            Some(None) => {
                locked.waker = Some(waker.clone());
                Poll::Pending
            }
            None => {
                drop(locked);
                Poll::Ready(Some(self.restart_feed(feed)))
            }
        }
    }

    /// Drops what waits, and returns the whole state instead.
    pub(super) fn restart_feed(&self, feed: &Mutex<Feed>) -> FeedItem {
        let live = self.live();
        *lock(feed) = Feed { commands: Some(VecDeque::new()), bytes: 0, waker: None };
        FeedItem::State(live.state.visible(live.state.applied.last.index), self.newest(&live).clone())
    }
}
