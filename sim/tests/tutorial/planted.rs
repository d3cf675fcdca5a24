//! Types with mistakes, which the simulator must find and explain. The test copies this file into the tutorial's crate.

use std::collections::HashMap;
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
    }

    impl Machine for Holds {
        type Command = ();
        type Response = ();

        fn apply(&mut self, (): (), context: &Context) {
            self.taken += 1;
            self.expiries.push(context.time() + Duration::from_secs(15 * 60));
        }

        fn next_deadline(&self) -> Option<Duration> {
            self.expiries.first().copied()
        }

        fn on_deadline(&mut self, context: &Context) {
            self.expiries.retain(|expiry| *expiry > context.time());
        }
    }

    raftkv_sim::test!(
        Holds,
        |_random| (),
        timer = |timer| {
            let Holds { taken, expiries, refunded } = timer.after;
            assert_eq!(*taken, expiries.len() + refunded, "a hold was not refunded");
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
