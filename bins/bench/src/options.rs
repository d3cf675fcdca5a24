//! The options of `raftkv bench`.

use std::path::PathBuf;
use std::time::Duration;

use clap::parser::ValueSource;
use clap::{ArgMatches, Args, Command, FromArgMatches, ValueEnum};

use crate::Failure;

/// The kinds of benchmark.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum BenchKind {
    /// Puts of random keys.
    Put,
    /// Linearizable reads of random keys.
    Get,
    /// A mix of puts and reads.
    Mixed,
    /// Start-up time and memory of three nodes that hold many keys. Runs its own cluster.
    StartUp,
    /// How fast a follower catches up under load after it was down. Runs its own cluster.
    CatchUp,
    /// The cost of steady overwriting: latency, disk space, memory and CPU time. Runs its own cluster.
    Steady,
    /// The load of Kubernetes' API servers: writes, lists, CPU time by thread, disk space, memory and recovery. Runs its own
    /// cluster, or with `--endpoints` measures an empty one of raftkv or etcd.
    Kubernetes,
}

/// The options of a benchmark, as a part of a command line. Times are in seconds, and sizes in bytes.
#[derive(Debug, Args)]
pub struct Options {
    // It is first, because reading a field removes it from the matches.
    #[command(flatten)]
    given: Given,
    /// What to measure
    #[arg(value_enum)]
    pub(crate) kind: BenchKind,
    /// Clients, each with one request at a time [with `catch-up` and `steady`: 64, with `kubernetes`: 128]
    #[arg(long, default_value_t = 16, default_value_ifs([("kind", "catch-up", "64"), ("kind", "steady", "64"), ("kind", "kubernetes", "128")]), value_parser = clap::value_parser!(u32).range(1..=65536))]
    pub(crate) clients: u32,
    /// Connections that the clients share [default: one each; with `steady`: 4]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=65536))]
    pub(crate) connections: Option<u32>,
    /// Size of a value in bytes [with `catch-up`: 2048, with `steady`: 1024; with `kubernetes`, of a pod: 10240]
    #[arg(long, default_value_t = 256, default_value_ifs([("kind", "catch-up", "2048"), ("kind", "steady", "1024"), ("kind", "kubernetes", "10240")]))]
    pub(crate) value_size: u32,
    /// Duration of the measurement [with `steady`: 120, with `kubernetes`: 60]
    #[arg(long, default_value = "10", default_value_ifs([("kind", "steady", "120"), ("kind", "kubernetes", "60")]), value_parser = seconds, value_name = "SECONDS")]
    pub(crate) seconds: Duration,
    /// Number of different keys [with `catch-up`: 500000, which makes 1 GB; with `steady`: 50000]
    #[arg(long, default_value_t = 10_000, default_value_ifs([("kind", "catch-up", "500000"), ("kind", "steady", "50000")]), value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) keys: u64,
    /// With `mixed` and `steady`: percentage of reads [with `steady`: 0]
    #[arg(long, default_value_t = 50, default_value_if("kind", "steady", "0"), value_parser = clap::value_parser!(u8).range(0..=100))]
    pub(crate) reads: u8,
    /// Let all members answer reads, in turn
    #[arg(long)]
    pub(crate) any: bool,
    /// Watches that are open on all keys during the measurement
    #[arg(long, default_value_t = 0, hide_default_value = true)]
    pub(crate) watchers: u32,
    /// Seed for the choice of keys
    #[arg(long, default_value_t = 1)]
    pub(crate) seed: u64,
    /// Directory in which to measure fdatasync alone; choose the disk that the nodes use. Benchmarks that run their own
    /// cluster also store its data there
    #[arg(long, default_value = ".", value_name = "DIR")]
    pub(crate) fdatasync_dir: PathBuf,
    /// With `catch-up`, `steady` and `kubernetes`: take the limits and timeouts of the nodes from this configuration file
    #[arg(long, value_name = "FILE")]
    pub(crate) node_config: Option<PathBuf>,
    /// With `catch-up`: kill the leader while the follower loads the state, and measure how soon writes resume
    #[arg(long)]
    pub(crate) kill_leader: bool,
    /// With `steady`: pause between compactions of the whole history. With `kubernetes`: of the history before the last
    /// compaction [there: 15]
    #[arg(long, default_value = "10", default_value_if("kind", "kubernetes", "15"), value_parser = seconds, value_name = "SECONDS")]
    pub(crate) compact_every: Duration,
    /// With `steady` and `kubernetes`: the most puts per second; with `steady`, reads included. Otherwise the clients put as fast as
    /// they can, and a faster system has more history to keep [with `--objects`: 200]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..), value_name = "PUTS")]
    pub(crate) puts_per_second: Option<u32>,
    /// With `steady` and `kubernetes`: put the same load on nodes of this etcd binary, and compare
    #[arg(long, value_name = "PATH")]
    pub(crate) etcd: Option<PathBuf>,
    /// With `kubernetes` and `--etcd`: measure only etcd
    #[arg(long, requires = "etcd", conflicts_with_all = ["raftkv", "node_config"])]
    pub(crate) only_etcd: bool,
    /// With `steady`: send the requests to raftkv over etcd's gRPC API, instead of its own protocol
    #[arg(long)]
    pub(crate) grpc: bool,
    /// With `start-up`, `catch-up`, `steady` and `kubernetes`: run the nodes from this raftkv binary [default: this program]
    #[arg(long, value_name = "PATH")]
    pub(crate) raftkv: Option<PathBuf>,
    /// With `kubernetes`: nodes of the Kubernetes cluster, with 30 pods each. 3000 make 1 GB
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u64).range(1..=1_000_000))]
    pub(crate) nodes: u64,
    /// With `kubernetes`: write values that do not compress, like encrypted ones. Otherwise they compress to a third
    #[arg(long)]
    pub(crate) random_values: bool,
    /// With `kubernetes`: fill a single member with this size of objects, such as 15GB, and measure its start after a kill and
    /// the writes during a compaction
    #[arg(long, conflicts_with = "nodes", value_name = "SIZE")]
    pub(crate) objects: Option<u64>,
    /// With `--objects`: the size of the history [default: that of the objects]
    #[arg(long, requires = "objects", value_name = "SIZE")]
    pub(crate) history: Option<u64>,
}

impl Options {
    /// Whether the benchmark measures a cluster that is already running. `kubernetes` does so if the command line has the
    /// program's own option with the id `endpoints`, and no option for members that the benchmark starts.
    pub fn needs_cluster(&self) -> bool {
        match self.kind {
            BenchKind::Put | BenchKind::Get | BenchKind::Mixed => true,
            BenchKind::StartUp | BenchKind::CatchUp | BenchKind::Steady => false,
            // An exported variable must not turn a local measurement into a load on somebody's cluster.
            BenchKind::Kubernetes => {
                self.given.contains("endpoints") && self.flag_for_own_members().is_none()
            }
        }
    }

    pub(crate) fn check(&self) -> Result<(), Failure> {
        if self.value_size > 1 << 20 {
            return Err(Failure::NotDone("--value-size must be at most 1MiB".to_owned()));
        }
        if self.only_etcd && self.kind != BenchKind::Kubernetes {
            return Err(Failure::NotDone("--only-etcd applies only to `bench kubernetes`".to_owned()));
        }
        Ok(())
    }

    /// The flag for which `kubernetes` ignores `--endpoints`, as 0.2.0 always did.
    pub(crate) fn flag_for_own_members(&self) -> Option<String> {
        let id =
            FOR_OWN_MEMBERS.iter().find(|id| self.given.contains(id) && self.given.contains("endpoints"))?;
        Some(format!("--{}", id.replace('_', "-")))
    }
}

/// The options that mean nothing to `kubernetes` on a cluster that exists.
const FOR_OWN_MEMBERS: [&str; 13] = [
    "etcd",
    "raftkv",
    "node_config",
    "fdatasync_dir",
    "objects",
    "history",
    "kill_leader",
    "connections",
    "keys",
    "reads",
    "any",
    "watchers",
    "grpc",
];

/// The ids of the options that stand on the command line, unlike defaults and environment variables.
#[derive(Debug)]
struct Given(Vec<String>);

impl Given {
    fn contains(&self, id: &str) -> bool {
        self.0.iter().any(|given| given == id)
    }
}

impl FromArgMatches for Given {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let ids = matches.ids().map(ToString::to_string);
        Ok(Self(ids.filter(|id| matches.value_source(id) == Some(ValueSource::CommandLine)).collect()))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        self.0.extend(Self::from_arg_matches(matches)?.0);
        Ok(())
    }
}

impl Args for Given {
    fn augment_args(command: Command) -> Command {
        command
    }

    fn augment_args_for_update(command: Command) -> Command {
        command
    }
}

fn seconds(text: &str) -> Result<Duration, &'static str> {
    let seconds = text.parse().ok().filter(|seconds| (0.001..=86_400.0).contains(seconds));
    seconds.map(Duration::from_secs_f64).ok_or("it must be between 0.001 and 86400 seconds")
}
