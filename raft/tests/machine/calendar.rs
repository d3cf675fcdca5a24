//! The calendar time does not follow one wrong clock.

use std::sync::atomic::AtomicU64;
use std::time::SystemTime;

use raft::clock::{BoxFuture, Clock, Monotonic, RealClock};

use super::*;

const YEAR_SECONDS: u64 = 365 * 24 * 3_600;

/// A real clock whose calendar can be set to another year.
struct YearClock {
    years_since_1970: AtomicU64,
}

impl Clock for YearClock {
    fn now(&self) -> Monotonic {
        RealClock.now()
    }

    fn sleep_until(&self, deadline: Monotonic) -> BoxFuture<'static, ()> {
        RealClock.sleep_until(deadline)
    }

    fn calendar_time(&self) -> SystemTime {
        let years = self.years_since_1970.load(Ordering::Relaxed);
        SystemTime::UNIX_EPOCH + Duration::from_secs(years * YEAR_SECONDS + YEAR_SECONDS / 2)
    }
}

/// Has the calendar time of the last command, in years since 1970.
#[derive(Default)]
struct LastYear(AtomicU64);

impl Observer<Words> for LastYear {
    fn applied(&self, context: &Context, _: &[u8], _: &[u8], _: &Words) {
        let since_1970 = context.calendar_time().duration_since(SystemTime::UNIX_EPOCH).unwrap();
        self.0.store(since_1970.as_secs() / YEAR_SECONDS, Ordering::Relaxed);
    }
}

#[tokio::test]
async fn the_calendar_follows_the_majority_and_not_a_leader_in_another_year() {
    let cluster = Cluster::new();
    let clocks = [(); 3].map(|()| Arc::new(YearClock { years_since_1970: 50.into() }));
    let seen: [Arc<LastYear>; 3] = Default::default();
    let start = |at: usize| {
        let environment = Environment { clock: clocks[at].clone(), ..Environment::real() };
        Node::start_with(cluster.options(at as u64 + 1), environment, Some(seen[at].clone()))
    };
    let nodes: [Node<Words>; 3] = tokio::try_join!(start(0), start(1), start(2)).unwrap().into();
    let leader = leader(&nodes[0]).await.0 as usize - 1;
    for (of_leader, of_others) in [(50, 50), (90, 50), (10, 51), (52, 52)] {
        for (at, clock) in clocks.iter().enumerate() {
            clock.years_since_1970.store(if at == leader { of_leader } else { of_others }, Ordering::Relaxed);
        }
        nodes[leader].call("word".to_owned()).await.unwrap();
        assert_eq!(seen[leader].0.load(Ordering::Relaxed), of_others, "the leader's year is {of_leader}");
    }
}
