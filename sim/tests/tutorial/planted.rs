//! Types with mistakes, which the simulator must find and explain. The test copies this file into the tutorial's crate.

use std::collections::{BTreeSet, HashMap};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use raft::machine::{Context, Machine};
use serde::{Deserialize, Serialize};

mod outbox;

mod clock {
    use super::*;

    #[derive(Default, Clone, Serialize, Deserialize)]
    struct Visits {
        last_day: u64,
    }

    impl Machine for Visits {
        type Command = ();
        type Response = ();

        fn apply(&mut self, (): (), _: &Context) {
            self.last_day = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs() / 86_400;
        }
    }

    raftkv_sim::test!(Visits, |_random| ());
}

mod far_timer {
    use super::*;

    #[derive(Default, Clone, Serialize, Deserialize)]
    struct Holds {
        taken: usize,
        expiries: Vec<Duration>,
        refunded: usize,
        /// A timer that repeats, and must not hide the others.
        tick: Duration,
    }

    impl Machine for Holds {
        type Command = ();
        type Response = ();

        fn apply(&mut self, (): (), context: &Context) {
            self.taken += 1;
            self.expiries.push(context.time() + Duration::from_secs(15 * 60));
        }

        fn next_deadline(&self) -> Option<Duration> {
            Some(self.expiries.first().map_or(self.tick, |expiry| self.tick.min(*expiry)))
        }

        fn on_deadline(&mut self, context: &Context) {
            self.tick = context.time() + Duration::from_secs(1);
            self.expiries.retain(|expiry| *expiry > context.time());
        }
    }

    raftkv_sim::test!(
        Holds,
        |_random| (),
        timer = |timer| {
            let Holds { taken, expiries, refunded, .. } = timer.after;
            assert_eq!(*taken, expiries.len() + refunded, "a hold was not refunded");
        }
    );
}

mod sleeping_task {
    use super::*;

    raftkv_sim::test!(
        counter::Counter,
        |_random| 1,
        tasks = async |_, _| {
            let hour = Duration::from_secs(3_600);
            tokio::time::sleep(hour).await;
            raft::clock::sleep(&raft::clock::RealClock, 24 * hour).await;
            panic!("the nightly job has a bug");
        }
    );
}

mod socket {
    raftkv_sim::test!(
        counter::Counter,
        |_random| 1,
        tasks = async |_, _| {
            tokio::spawn(tokio::net::TcpListener::bind(std::net::SocketAddr::from(([127, 0, 0, 1], 0))));
        }
    );
}

mod thread {
    raftkv_sim::test!(
        counter::Counter,
        |_random| 1,
        tasks = async |_, _| tokio::task::spawn_blocking(|| ()).await.unwrap()
    );
}

mod crash {
    use super::*;

    /// The jobs that have begun, and those that have ended.
    type Jobs = [BTreeSet<SystemTime>; 2];

    raftkv_sim::test!(
        counter::Counter,
        |_random| 1,
        outside = Jobs::default,
        tasks = async |_, jobs| {
            // Only this process knows its job.
            let job = SystemTime::now();
            while jobs.call(move |[begun, _]| begun.insert(job)).await.is_err() {}
            tokio::time::sleep(Duration::from_secs(5)).await;
            while jobs.call(move |[_, ended]| ended.insert(job)).await.is_err() {}
        },
        finally = |_, [begun, ended]| assert!(begun == ended, "a job was forgotten")
    );
}

mod late_request {
    use super::*;

    raftkv_sim::test!(
        counter::Counter,
        |_random| 1,
        outside = HashMap::<SystemTime, u64>::new,
        tasks = async |_, newest| {
            let process = SystemTime::now();
            for number in 0.. {
                let _ = newest
                    .call(move |newest| {
                        assert!(newest.insert(process, number) < Some(number), "it was overtaken")
                    })
                    .await;
            }
        }
    );
}

mod new_year {
    use super::*;

    // The last day of 2026, 2027 or 2037.
    raftkv_sim::test!(counter::Counter, |_random| 1, |step| {
        let day = step.context.calendar_time().duration_since(UNIX_EPOCH).unwrap().as_secs() / 86_400;
        assert!([20_818, 21_183, 24_836].contains(&day), "the old year has ended");
    });
}

/// `Large(1)` is decoded as `Small(1)`.
#[derive(Clone, Serialize, Deserialize)]
#[serde(untagged)]
enum Amount {
    Small(u8),
    Large(u64),
}

#[derive(Default, Clone, Serialize, Deserialize)]
struct Amounts {
    last: Option<Amount>,
}

#[derive(Serialize, Deserialize)]
enum Use {
    Send(Amount),
    Store,
    Return,
}

impl Machine for Amounts {
    type Command = Use;
    type Response = Option<Amount>;

    fn apply(&mut self, command: Use, _: &Context) -> Option<Amount> {
        match command {
            Use::Send(_) => {}
            Use::Store => self.last = Some(Amount::Large(1)),
            Use::Return => return Some(Amount::Large(1)),
        }
        None
    }
}

mod changed_command {
    raftkv_sim::test!(super::Amounts, |_random| super::Use::Send(super::Amount::Large(1)));
}

mod changed_response {
    raftkv_sim::test!(super::Amounts, |_random| super::Use::Return);
}

mod changed_state {
    raftkv_sim::test!(super::Amounts, |_random| super::Use::Store);
}

mod hash_map {
    use super::*;

    #[derive(Default, Clone, Serialize, Deserialize)]
    struct Votes(HashMap<u64, u64>);

    impl Machine for Votes {
        type Command = u64;
        type Response = Option<u64>;

        /// Returns the leading candidate. If several have the same number of votes, the order of the map decides.
        fn apply(&mut self, candidate: u64, _: &Context) -> Option<u64> {
            *self.0.entry(candidate).or_default() += 1;
            self.0.iter().max_by_key(|(_, votes)| **votes).map(|(candidate, _)| *candidate)
        }
    }

    raftkv_sim::test!(Votes, |random| random.below(20));
}

mod random_number {
    use super::*;

    #[derive(Default, Clone, Serialize, Deserialize)]
    struct Lottery {
        tickets: u64,
    }

    impl Machine for Lottery {
        type Command = ();
        type Response = u64;

        /// Returns the winner among the tickets so far.
        fn apply(&mut self, (): (), _: &Context) -> u64 {
            use std::hash::{BuildHasher, RandomState};
            self.tickets += 1;
            RandomState::new().hash_one(0) % self.tickets
        }
    }

    raftkv_sim::test!(Lottery, |_random| ());
}

mod panic {
    use super::*;

    #[derive(Default, Clone, Serialize, Deserialize)]
    struct Account {
        balance: u32,
    }

    impl Machine for Account {
        type Command = i32;
        type Response = u32;

        fn apply(&mut self, change: i32, _: &Context) -> u32 {
            self.balance = self.balance.checked_add_signed(change).expect("the account is overdrawn");
            self.balance
        }
    }

    raftkv_sim::test!(Account, |random| random.range(0..2) * 20 - 13);
}
