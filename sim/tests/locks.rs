//! Simulates a lock service, whose runs look for the planted bugs of timers and of the operator.

#[path = "locks/service.rs"]
#[allow(unreachable_pub, reason = "as in a library")]
mod service;

use std::time::Duration;

use service::{Command, Locks};

raftkv_sim::test!(
    Locks,
    |random, locks| {
        let name = random.pick(&["a", "b", "c"]).to_string();
        let time = Duration::from_millis(random.range(1..2_000));
        match (locks.held.get(&name), random.below(3)) {
            (Some(lock), 0) => Command::Release(name, lock.token),
            (Some(lock), 1) => Command::Renew(name, lock.token, time),
            _ => Command::Acquire(name, time),
        }
    },
    |step| {
        if let (Command::Acquire(name, _), Some(token)) = (step.command, step.response) {
            assert!(!step.before.held.contains_key(name), "two holders");
            assert!(step.before.held.values().all(|lock| lock.token < *token), "tokens must grow");
        }
    },
    timer = |timer| {
        for (name, lock) in &timer.before.held {
            assert_eq!(timer.after.held.contains_key(name), lock.expires > timer.context.time(), "{name}");
        }
    }
);
