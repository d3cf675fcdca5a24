//! Three members on loopback, and their counters.

use std::collections::BTreeMap;
use std::fs::File;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use etcd::proto::etcdserverpb::StatusRequest;
use etcd::proto::etcdserverpb::maintenance_client::MaintenanceClient;
use raft::clock::{self, RealClock};
use tonic::transport::{Channel, Endpoint};

use crate::{Counts, Failure, callgrind};

const MEMBERS: usize = 3;
const START_SECONDS_MAX: u32 = 120;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Mode {
    Native,
    Callgrind,
}

pub(crate) struct Cluster {
    pub(crate) members: Vec<Member>,
}

pub(crate) struct Member {
    process: Child,
    mode: Mode,
    dir: PathBuf,
    pub(crate) channel: Channel,
    pub(crate) is_leader: bool,
}

/// How often each thread had been woken when the counting began, by its id.
pub(crate) struct Counter(BTreeMap<u32, u64>);

impl Cluster {
    pub(crate) async fn start(raftkv: &Path, dir: &Path, mode: Mode) -> Result<Self, Failure> {
        let urls = free_urls(2 * MEMBERS)?;
        let (client_urls, peer_urls) = urls.split_at(MEMBERS);
        let list: Vec<String> = peer_urls.iter().enumerate().map(|(n, url)| format!("n{n}={url}")).collect();
        let mut members = Vec::new();
        for (n, (client_url, peer_url)) in client_urls.iter().zip(peer_urls).enumerate() {
            let dir = dir.join(format!("n{n}"));
            if dir.exists() {
                std::fs::remove_dir_all(&dir)?;
            }
            // A member that creates its data directory itself also checks the parent after each sync, until its next start.
            std::fs::create_dir_all(dir.join("data"))?;
            let mut command = match mode {
                Mode::Native => Command::new(raftkv),
                Mode::Callgrind => callgrind::command(raftkv, &dir),
            };
            command.args(["serve", "--stop-with-stdin", "--name", &format!("n{n}")]);
            command.arg("--data-dir").arg(dir.join("data"));
            command.args(["--listen-client-urls", client_url, "--advertise-client-urls", client_url]);
            command.args(["--listen-peer-urls", peer_url, "--initial-advertise-peer-urls", peer_url]);
            command.args(["--initial-cluster", &list.join(",")]);
            // The counts must not depend on the number of cores.
            command.args(["--client-threads", "0"]);
            // Under callgrind, a member is too slow for the usual timeouts.
            command.args(["--heartbeat-interval", "1000", "--election-timeout", "10000"]);
            command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(File::create(dir.join("log"))?);
            let program = command.get_program().display().to_string();
            let process = command.spawn().map_err(|error| format!("cannot start {program}: {error}"))?;
            let channel = Endpoint::from_shared(client_url.clone())?.connect_lazy();
            members.push(Member { process, mode, dir, channel, is_leader: false });
        }
        for member in &mut members {
            member.is_leader = member.await_leader().await?;
        }
        Ok(Self { members })
    }

    pub(crate) fn leader(&self) -> Result<&Member, Failure> {
        self.members.iter().find(|member| member.is_leader).ok_or_else(|| "the leader has changed".into())
    }
}

impl Member {
    /// Returns whether it is this member.
    async fn await_leader(&self) -> Result<bool, Failure> {
        for _ in 0..START_SECONDS_MAX {
            let answer = MaintenanceClient::new(self.channel.clone()).status(StatusRequest {}).await;
            if let Ok(status) = answer.map(tonic::Response::into_inner)
                && status.leader != 0
            {
                return Ok(status.header.is_some_and(|header| header.member_id == status.leader));
            }
            clock::sleep(&RealClock, Duration::from_secs(1)).await;
        }
        Err(format!("no leader was elected: see {}", self.dir.join("log").display()).into())
    }

    pub(crate) fn begin_counting(&self) -> Result<Counter, Failure> {
        if self.mode == Mode::Callgrind {
            callgrind::begin(self.process.id())?;
        }
        Ok(Counter(self.wake_ups()?))
    }

    /// Returns the name and the counts of each thread. The names of the profiles begin with `load`.
    pub(crate) fn end_counting(&self, begun: &Counter, load: &str) -> Result<Vec<(String, Counts)>, Failure> {
        let threads = match self.mode {
            Mode::Native => {
                let since = |(id, all): (u32, u64)| {
                    let wake_ups = all - begun.0.get(&id).copied().unwrap_or(0);
                    (id, Counts { wake_ups, ..Counts::default() })
                };
                self.wake_ups()?.into_iter().map(since).collect()
            }
            Mode::Callgrind => {
                let role = if self.is_leader { "leader" } else { "follower" };
                let profile = |id| format!("{load}.{role}.{}.{id}", self.thread_name(id));
                callgrind::end(self.process.id(), &self.dir, profile)?
            }
        };
        Ok(threads.into_iter().map(|(id, counts)| (self.thread_name(id), counts)).collect())
    }

    fn thread_name(&self, id: u32) -> String {
        if id == self.process.id() {
            return "main".to_owned();
        }
        match std::fs::read_to_string(format!("/proc/{}/task/{id}/comm", self.process.id())) {
            // The threads of a pool are numbered.
            Ok(name) => name.trim_end_matches(|last: char| !last.is_alphabetic()).to_owned(),
            Err(_) => "ended".to_owned(),
        }
    }

    /// How often each thread has gone to sleep.
    fn wake_ups(&self) -> Result<BTreeMap<u32, u64>, Failure> {
        let mut threads = BTreeMap::new();
        for entry in std::fs::read_dir(format!("/proc/{}/task", self.process.id()))? {
            let entry = entry?;
            let Ok(status) = std::fs::read_to_string(entry.path().join("status")) else { continue };
            if let Some(count) = status.lines().find_map(|line| line.strip_prefix("voluntary_ctxt_switches:"))
            {
                threads.insert(entry.file_name().to_string_lossy().parse()?, count.trim().parse()?);
            }
        }
        Ok(threads)
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

fn free_urls(count: usize) -> Result<Vec<String>, Failure> {
    let listeners: Vec<TcpListener> =
        (0..count).map(|_| TcpListener::bind("127.0.0.1:0")).collect::<Result<_, _>>()?;
    listeners.iter().map(|listener| Ok(format!("http://{}", listener.local_addr()?))).collect()
}
