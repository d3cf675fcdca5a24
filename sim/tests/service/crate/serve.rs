//! A member that does what its input says, and answers with one line. It uses nothing that release 0.1.0 lacks.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use raft::machine::{Machine, Node, Options};
use tokio::io::{AsyncBufReadExt, BufReader, stdin};
use tokio::task::JoinSet;

/// The arguments are the member's id and the addresses of all members.
pub(crate) fn options() -> Options {
    let id = std::env::args().nth(1).unwrap().parse().unwrap();
    Options::new(id, format!("data/{id}"), (1..).zip(std::env::args().skip(2)))
}

/// `deposit` adds 1 and has this note. `total` is the sum of all balances.
pub(crate) async fn serve<M: Machine>(
    node: Node<M>,
    deposit: fn(String) -> M::Command,
    with_fee: Option<fn() -> M::Command>,
    total: fn(&M) -> i64,
) {
    println!("{}", node.read_local(|_, ledger| total(ledger)));
    let (left, mut callers) = (Arc::new(AtomicI64::new(0)), JoinSet::new());
    let mut lines = BufReader::new(stdin()).lines();
    while let Some(line) = lines.next_line().await.unwrap() {
        match line.split(' ').collect::<Vec<_>>()[..] {
            ["load", calls, tasks] => {
                left.store(calls.parse().unwrap(), Ordering::Relaxed);
                for _ in 0..tasks.parse::<u32>().unwrap() {
                    callers.spawn(call(node.clone(), deposit, Arc::clone(&left)));
                }
                println!("started");
            }
            [word @ ("wait" | "pause")] => {
                if word == "pause" {
                    left.store(0, Ordering::Relaxed);
                }
                println!("{}", std::mem::take(&mut callers).join_all().await.iter().sum::<u64>());
            }
            ["fee"] => match node.call(with_fee.unwrap()()).await {
                Ok(_) => println!("done"),
                Err(error) => println!("{error}"),
            },
            ["read"] => println!("{}", node.read(total).await.unwrap()),
            ["stop"] => return println!("{}", node.shutdown().await),
            _ => panic!("unknown input: {line}"),
        }
    }
}

/// Returns how many calls were done.
async fn call<M: Machine>(node: Node<M>, deposit: fn(String) -> M::Command, left: Arc<AtomicI64>) -> u64 {
    let mut done = 0;
    while left.fetch_sub(1, Ordering::Relaxed) > 0 {
        match node.call(deposit("n".repeat(300))).await {
            Ok(_) => done += 1,
            Err(error) => {
                println!("a call failed: {error}");
                std::process::exit(1);
            }
        }
    }
    done
}
