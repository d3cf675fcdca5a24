//! A member whose timer fires every 100 ms, under its own load. It appends each tick and each call that it sees succeed to `seen-NAME`.
//! The arguments are its name, `serve` or `recover`, and the addresses of a, b and c.

use std::error::Error;
use std::fs::File;
use std::io::Write;
use std::time::Duration;

use raft::machine::{Change, Context, Healing, Machine, Node};
use tokio::io::{AsyncBufReadExt, BufReader, stdin};

/// Each tick and each call, in order: "tick INDEX TIME DEADLINE" or "call INDEX ID".
#[derive(Default, Clone, serde::Serialize, serde::Deserialize)]
struct Metronome {
    ticks: u32,
    events: Vec<String>,
}

impl Machine for Metronome {
    type Command = String;
    type Response = String;

    fn apply(&mut self, id: String, context: &Context) -> String {
        let event = format!("call {} {id}", context.index());
        self.events.push(event.clone());
        event
    }

    fn next_deadline(&self) -> Option<Duration> {
        Some(Duration::from_millis(100) * (self.ticks + 1))
    }

    /// It does not look at the time, so a call too many shows.
    fn on_deadline(&mut self, context: &Context) {
        self.ticks += 1;
        self.events.push(format!("tick {} {} {}", context.index(), context.time().as_millis(), self.ticks * 100));
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    // The test must fail, and not hang, if a member never gets ready.
    tokio::spawn(async {
        tokio::time::sleep(Duration::from_secs(300)).await;
        std::process::exit(1);
    });
    let arguments: Vec<String> = std::env::args().collect();
    let name = &arguments[1];
    let healing = Healing::new(name, format!("data/{name}"), ["a", "b", "c"].into_iter().zip(&arguments[3..]));
    if arguments[2] == "recover" {
        let recovery = Node::<Metronome>::recover(&healing.options).await?;
        println!("{}", recovery.plan());
        recovery.apply().await?;
        return Ok(());
    }
    let node = Node::<Metronome>::start_healing(healing).await?;
    let mut calls = File::options().create(true).append(true).open(format!("seen-{name}"))?;
    let (mut ticks, mut changes, caller) = (calls.try_clone()?, node.changes(), node.clone());
    tokio::spawn(async move {
        while let Some(change) = changes.next().await {
            if let Change::Timer { index, time, .. } = change {
                ticks.write_all(format!("tick {index} {}\n", time.as_millis()).as_bytes()).unwrap();
            }
        }
    });
    tokio::spawn(async move {
        for number in 0_u64.. {
            match caller.call(format!("{}-{number}", std::process::id())).await {
                Ok(event) => calls.write_all(format!("{event}\n").as_bytes()).unwrap(),
                Err(_) => tokio::time::sleep(Duration::from_millis(10)).await,
            }
        }
    });
    node.ready().await?;
    println!("ready");
    let mut lines = BufReader::new(stdin()).lines();
    while let Some(line) = lines.next_line().await? {
        let read = |state: &Metronome| if line == "ticks" { state.ticks.to_string() } else { state.events.join(",") };
        println!("{}", node.read(read).await.unwrap_or_else(|reason| reason.to_string()));
    }
    Ok(())
}
