//! Flags of etcd that raftkv accepts although they change nothing. A flag that is not listed is an error: the operator may
//! rely on it.

use clap::builder::ValueParser;
use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches};

use crate::config::units;

/// Flags that are accepted with any value, and why they change nothing.
const WITHOUT_EFFECT: &[(&str, &[&str])] = &[
    (
        "leases always keep their remaining time across leaders and restarts, from cluster version 3 on",
        &["experimental-enable-lease-checkpoint", "experimental-enable-lease-checkpoint-persist"],
    ),
    ("all metrics are always there", &["metrics"]),
    ("any number of learners is allowed", &["experimental-max-learners", "max-learners"]),
    ("changes that would stop the cluster are always refused", &["strict-reconfig-check"]),
    ("clients may send pings as often as they like", &["grpc-keepalive-min-time"]),
    ("each cluster draws its own id", &["initial-cluster-token"]),
    ("every file is verified at the start", &["experimental-initial-corrupt-check"]),
    ("it is always on", &["pre-vote", "socket-reuse-address"]),
    (
        "members compare their states every second",
        &[
            "compact-hash-check-enabled",
            "compact-hash-check-time",
            "corrupt-check-time",
            "experimental-compact-hash-check-enabled",
            "experimental-compact-hash-check-time",
            "experimental-corrupt-check-time",
        ],
    ),
    ("members probe each other every few seconds", &["raft-read-timeout", "raft-write-timeout"]),
    ("memory is not locked", &["experimental-memory-mlock", "memory-mlock"]),
    ("old files are removed when nobody needs them", &["max-snapshots", "max-wals"]),
    (
        "old history is removed in small steps",
        &[
            "compaction-batch-limit",
            "compaction-sleep-interval",
            "experimental-compaction-batch-limit",
            "experimental-compaction-sleep-interval",
        ],
    ),
    ("only version 3 of the API is served", &["enable-v2", "experimental-enable-v2v3", "v2-deprecation"]),
    (
        "raftkv has its own versions",
        &["downgrade-check-time", "experimental-downgrade-check-time", "next-cluster-version-compatible"],
    ),
    ("silent clients are probed after a minute", &["grpc-keepalive-interval", "grpc-keepalive-timeout"]),
    ("the first election does not wait", &["initial-election-tick-advance"]),
    ("the limit is fixed", &["max-concurrent-streams"]),
    ("--log-level sets the level", &["debug", "log-package-levels"]),
    ("clients are served from the start", &["experimental-wait-cluster-ready-timeout"]),
    ("log files are not rotated", &["log-rotation-config-json"]),
    ("the log is in the data directory", &["wal-dir"]),
    (
        "the log is kept for each follower while that is cheaper than a snapshot",
        &["experimental-snapshot-catchup-entries", "snapshot-catchup-entries"],
    ),
    (
        "the names in the certificates of clients and members are not compared with their addresses",
        &[
            "experimental-peer-skip-client-san-verification",
            "peer-skip-client-san-verification",
            "skip-client-san-verification",
        ],
    ),
    ("the port is never shared", &["socket-reuse-port"]),
    ("the server needs no connection to itself", &["client-cert-file", "client-key-file"]),
    (
        "the store frees unused space by itself",
        &[
            "bootstrap-defrag-threshold-megabytes",
            "experimental-bootstrap-defrag-threshold-megabytes",
            "experimental-stop-grpc-service-on-defrag",
        ],
    ),
    ("there are no such features", &["feature-gates"]),
    ("there is no Go runtime to profile", &["enable-pprof"]),
    (
        "there is no bbolt",
        &[
            "backend-bbolt-freelist-type",
            "experimental-backend-bbolt-freelist-type",
            "experimental-txn-mode-write-with-shared-buffer",
        ],
    ),
    (
        "there is no discovery",
        &[
            "discovery-dial-timeout",
            "discovery-fallback",
            "discovery-insecure-skip-tls-verify",
            "discovery-insecure-transport",
            "discovery-keepalive-time",
            "discovery-keepalive-timeout",
            "discovery-proxy",
            "discovery-request-timeout",
            "discovery-srv-name",
        ],
    ),
    (
        "there is no proxy",
        &[
            "proxy-dial-timeout",
            "proxy-failure-wait",
            "proxy-read-timeout",
            "proxy-refresh-interval",
            "proxy-write-timeout",
        ],
    ),
    ("there is no such warning", &["warning-watch-progress-duration"]),
    (
        "there is no tracing",
        &[
            "distributed-tracing-address",
            "distributed-tracing-instance-id",
            "distributed-tracing-sampling-rate",
            "distributed-tracing-service-name",
            "enable-distributed-tracing",
            "experimental-distributed-tracing-address",
            "experimental-distributed-tracing-instance-id",
            "experimental-distributed-tracing-sampling-rate",
            "experimental-distributed-tracing-service-name",
            "experimental-enable-distributed-tracing",
        ],
    ),
    ("there is only one", &["logger"]),
    ("writes are always synced", &["unsafe-no-fsync"]),
    ("writes are batched without a timer", &["backend-batch-interval", "backend-batch-limit"]),
    ("writes stop when the disk is nearly full", &["quota-backend-bytes"]),
];

/// Flags that are accepted only when they are turned off, and what to do instead.
const ONLY_OFF: &[(&str, &[&str])] = &[
    ("there is no proxy", &["proxy"]),
    (
        "there is no discovery; list the members with --initial-cluster",
        &[
            "discovery",
            "discovery-cacert",
            "discovery-cert",
            "discovery-endpoints",
            "discovery-key",
            "discovery-password",
            "discovery-srv",
            "discovery-token",
            "discovery-user",
        ],
    ),
];

/// Why a flag changes nothing, if that is so.
pub(super) fn reason(flag: &str) -> Option<&'static str> {
    WITHOUT_EFFECT.iter().chain(ONLY_OFF).find(|(_, flags)| flags.contains(&flag)).map(|(reason, _)| *reason)
}

/// Accepts an empty value, and those that mean false.
fn only_off(otherwise: &'static str) -> ValueParser {
    ValueParser::new(move |text: &str| {
        if text.is_empty() || units::boolean(text) == Ok(false) {
            Ok(text.to_owned())
        } else {
            Err(otherwise)
        }
    })
}

/// The given flags that have no effect, with the reasons.
#[derive(Clone, Debug, Default)]
pub(super) struct WithoutEffect(pub(super) Vec<(&'static str, &'static str)>);

impl Args for WithoutEffect {
    fn augment_args(mut command: Command) -> Command {
        let arg = |flag: &'static str| {
            Arg::new(flag)
                .long(flag)
                .hide(true)
                .num_args(0..=1)
                .allow_negative_numbers(true)
                .action(ArgAction::Append)
        };
        for (reason, flags) in WITHOUT_EFFECT {
            for flag in *flags {
                command = command.arg(arg(flag).help(format!("No effect: {reason}")));
            }
        }
        for (otherwise, flags) in ONLY_OFF {
            for flag in *flags {
                let off = arg(flag).help(format!("Must be empty or false: {otherwise}"));
                command = command.arg(off.default_missing_value("true").value_parser(only_off(otherwise)));
            }
        }
        command
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for WithoutEffect {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let all = WITHOUT_EFFECT.iter().flat_map(|(reason, flags)| flags.iter().map(|flag| (*flag, *reason)));
        let is_given = |flag: &str| matches.value_source(flag) == Some(ValueSource::CommandLine);
        Ok(Self(all.filter(|(flag, _)| is_given(flag)).collect()))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}
