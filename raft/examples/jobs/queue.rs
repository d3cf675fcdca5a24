//! A job queue. Each job goes to one worker at a time. If the worker does not finish it in time, another one gets it.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use raft::machine::{Context, Machine};
use serde::{Deserialize, Serialize};

#[derive(Default, Clone, Serialize, Deserialize)]
pub struct Queue {
    pub waiting: VecDeque<String>,
    /// By ticket: the jobs that workers have taken, each with its deadline.
    pub taken: BTreeMap<u64, (Duration, String)>,
}

#[derive(Serialize, Deserialize)]
pub enum Command {
    Add(String),
    /// Takes the next job for this long.
    Take(Duration),
    /// Finishes the job with this ticket.
    Finish(u64),
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub enum Response {
    Added,
    Job {
        ticket: u64,
        job: String,
    },
    NoJob,
    Finished,
    /// The worker took too long. Another one may have done the job, or will.
    TooLate,
}

impl Machine for Queue {
    type Command = Command;
    type Response = Response;

    fn apply(&mut self, command: Command, context: &Context) -> Response {
        match command {
            Command::Add(job) => {
                self.waiting.push_back(job);
                Response::Added
            }
            Command::Take(time) => match self.waiting.pop_front() {
                Some(job) => {
                    // Unique, so a worker that is too late cannot finish the job of another one.
                    let ticket = context.index();
                    self.taken.insert(ticket, (context.time() + time, job.clone()));
                    Response::Job { ticket, job }
                }
                None => Response::NoJob,
            },
            Command::Finish(ticket) => match self.taken.remove(&ticket) {
                Some(_) => Response::Finished,
                None => Response::TooLate,
            },
        }
    }

    fn next_deadline(&self) -> Option<Duration> {
        self.taken.values().map(|(deadline, _)| *deadline).min()
    }

    fn on_deadline(&mut self, context: &Context) {
        let late = self.taken.extract_if(.., |_, (deadline, _)| *deadline <= context.time());
        self.waiting.extend(late.map(|(_, (_, job))| job));
    }
}
