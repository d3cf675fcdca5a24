//! A replicated job queue, whose leader does the jobs. Run `cargo run -p raftkv-raft --example jobs N` with 1, 2 and 3 in three terminals,
//! and type jobs. Stop the leader during one: the next leader does it when its time is up. Delete `data/queue-N`: that member joins again.

#[allow(unreachable_pub, reason = "as in a library")]
mod queue;

use std::error::Error;
use std::time::Duration;

use queue::{Command, Queue, Response};
use raft::clock::{RealClock, sleep};
use raft::machine::{Healing, Node};
use tokio::io::{AsyncBufReadExt, BufReader};

/// Does the waiting jobs, whenever the queue has changed.
async fn work(node: &Node<Queue>) {
    let mut changes = node.changes();
    while changes.next().await.is_some() {
        while node.read_local(|_, queue| !queue.waiting.is_empty()) {
            // After an error, the timer puts a job back that was taken.
            let Ok(Response::Job { ticket, job }) = node.call(Command::Take(Duration::from_secs(10))).await
            else {
                sleep(&RealClock, Duration::from_millis(100)).await;
                continue;
            };
            println!("working on {job:?}");
            sleep(&RealClock, Duration::from_secs(3)).await;
            println!("{:?}", node.call(Command::Finish(ticket)).await);
        }
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let name = std::env::args().nth(1).ok_or("which node is this: 1, 2 or 3?")?;
    let members = [(1, "127.0.0.1:7011"), (2, "127.0.0.1:7012"), (3, "127.0.0.1:7013")];
    let node =
        Node::<Queue>::start_healing(Healing::new(&name, format!("data/queue-{name}"), members)).await?;
    println!("{} jobs are waiting", node.read(|queue| queue.waiting.len()).await?);
    let worker = node.clone();
    tokio::spawn(async move { worker.while_leading(|| work(&worker)).await });
    let mut lines = BufReader::new(tokio::io::stdin()).lines();
    while let Some(job) = lines.next_line().await? {
        println!("{:?}", node.call(Command::Add(job)).await?);
    }
    Ok(())
}
