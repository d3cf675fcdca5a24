//! A replicated lock service. Run `cargo run -p raftkv-raft --example locks N` with 1, 2 and 3 in three terminals. Type
//! `acquire NAME` and `release NAME TOKEN`. The leader reports each lock that becomes free.

#[allow(unreachable_pub, reason = "as in a library")]
mod service;

use std::collections::BTreeSet;
use std::error::Error;
use std::time::Duration;

use raft::machine::{Node, Options};
use service::{Command, Locks};
use tokio::io::{AsyncBufReadExt, BufReader};

/// One member is enough to tell others that they can have a lock.
async fn report_free_locks(node: &Node<Locks>) {
    let (mut changes, mut held) = (node.changes(), BTreeSet::new());
    while changes.next().await.is_some() {
        let now = node.read_local(|_, locks| locks.held.keys().cloned().collect());
        held.difference(&now).for_each(|name| println!("{name:?} is free"));
        held = now;
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let id = std::env::args().nth(1).ok_or("which node is this: 1, 2 or 3?")?.parse()?;
    let members = [(1, "127.0.0.1:7021"), (2, "127.0.0.1:7022"), (3, "127.0.0.1:7023")];
    let node = Node::<Locks>::start(Options::new(id, format!("data/lock-service-{id}"), members)).await?;
    println!("{} locks are held", node.read(|locks| locks.held.len()).await?);
    let reporter = node.clone();
    tokio::spawn(async move { reporter.while_leading(|| report_free_locks(&reporter)).await });
    let mut lines = BufReader::new(tokio::io::stdin()).lines();
    while let Some(line) = lines.next_line().await? {
        let command = match line.split(' ').collect::<Vec<_>>()[..] {
            ["acquire", name] => Command::Acquire(name.into(), Duration::from_secs(30)),
            ["release", name, token] => Command::Release(name.into(), token.parse()?),
            _ => return Err("type `acquire NAME` or `release NAME TOKEN`".into()),
        };
        match node.call(command).await? {
            Some(token) => println!("done, token {token}"),
            None => println!("refused"),
        }
    }
    Ok(())
}
