//! Simulates the job queue of `raft/examples/jobs`.

#[path = "../../raft/examples/jobs/queue.rs"]
#[allow(unreachable_pub, reason = "as in a library")]
mod queue;

use std::time::Duration;

use queue::{Command, Queue, Response};

/// Everything in the queue or with a worker.
fn jobs(queue: &Queue) -> usize {
    queue.waiting.len() + queue.taken.len()
}

raftkv_sim::test!(
    Queue,
    |random, queue| {
        let tickets: Vec<u64> = queue.taken.keys().copied().collect();
        match random.below(3) {
            0 => Command::Add(format!("job {}", random.below(100))),
            1 if !tickets.is_empty() => Command::Finish(*random.pick(&tickets)),
            _ => Command::Take(Duration::from_millis(random.range(1..2_000))),
        }
    },
    |step| {
        let expected = match step.response {
            Response::Added => jobs(step.before) + 1,
            Response::Finished => jobs(step.before) - 1,
            _ => jobs(step.before),
        };
        assert_eq!(jobs(step.after), expected, "a job was lost or done twice");
    },
    timer = |timer| assert_eq!(jobs(timer.after), jobs(timer.before), "a late job was lost")
);
