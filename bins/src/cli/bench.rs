//! The options of `raftkv bench`.

use clap::{Arg, Args};

use super::seconds;
use crate::config::units;

#[derive(Debug, Args)]
#[command(mut_args(with_units))]
pub(crate) struct BenchArgs {
    #[command(flatten)]
    pub(crate) options: raftkv_bench::Options,
}

/// The library takes plain numbers. Here, times and sizes have the units of all other commands.
fn with_units(arg: Arg) -> Arg {
    match arg.get_id().as_str() {
        "seconds" | "compact_every" => arg.value_parser(seconds),
        "objects" | "history" => arg.value_parser(units::bytes::<u64>),
        "value_size" => arg.value_parser(units::bytes::<u32>),
        _ => arg,
    }
}
