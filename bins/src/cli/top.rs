//! The options of `raftkv top`.

use clap::{Args, ValueEnum, value_parser};
use kv::server::usage::DEPTH_MAX;

#[derive(Debug, Args)]
pub(crate) struct TopArgs {
    /// What the rows are sorted by
    #[arg(
        long,
        value_enum,
        ignore_case = true,
        default_value = "requests",
        hide_possible_values = true,
        value_name = "requests|bytes|watchers|stored"
    )]
    pub(crate) sort: Sort,
    /// Segments of a prefix, from 1 to 5; `/a/b/` has two [default: 1, and more where most of the load is]
    #[arg(long, value_parser = value_parser!(u32).range(1..=DEPTH_MAX as i64), value_name = "SEGMENTS")]
    pub(crate) depth: Option<u32>,
    /// Rows in each table [default: 20, or as many as fit the terminal]
    #[arg(long, value_parser = value_parser!(u32).range(1..=10_000))]
    pub(crate) rows: Option<u32>,
    /// Print once, as with --json or without a terminal
    #[arg(long)]
    pub(crate) once: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Sort {
    Requests,
    Bytes,
    Watchers,
    Stored,
}
