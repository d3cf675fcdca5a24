//! Locks that expire. Each holder gets a fencing token that is higher than all before it. A resource that remembers the
//! highest token it has seen can refuse a holder whose lock has expired.

use std::collections::BTreeMap;
use std::time::Duration;

use raft::machine::{Context, Machine};
use serde::{Deserialize, Serialize};

#[derive(Default, Clone, Serialize, Deserialize)]
pub struct Locks {
    pub held: BTreeMap<String, Lock>,
}

#[derive(Clone, Serialize, Deserialize)]
pub struct Lock {
    pub token: Token,
    pub expires: Duration,
}

#[derive(Serialize, Deserialize)]
pub enum Command {
    /// Takes the lock with this name for this long, if it is free.
    Acquire(String, Duration),
    /// Keeps it for this long from now on.
    Renew(String, Token, Duration),
    Release(String, Token),
}

pub type Token = u64;

impl Machine for Locks {
    type Command = Command;
    /// The token, if the caller holds the lock, or held it until now.
    type Response = Option<Token>;

    fn apply(&mut self, command: Command, context: &Context) -> Option<Token> {
        let now = context.time();

        match command {
            Command::Acquire(name, time) => {
                if self.held.contains_key(&name) {
                    return None;
                }
                let token = context.index();
                self.held.insert(name, Lock { token, expires: now + time });
                Some(token)
            }
            Command::Renew(name, token, time) => {
                let lock = self.held.get_mut(&name).filter(|lock| lock.token == token)?;
                lock.expires = now + time;
                Some(token)
            }
            Command::Release(name, token) => {
                self.held.get(&name).filter(|lock| lock.token == token)?;
                self.held.remove(&name);
                Some(token)
            }
        }
    }

    fn next_deadline(&self) -> Option<Duration> {
        self.held.values().map(|lock| lock.expires).min()
    }

    fn on_deadline(&mut self, context: &Context) {
        self.held.retain(|_, lock| lock.expires > context.time());
    }
}
