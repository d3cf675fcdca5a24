//! Explores every state of the larger clusters of `raft/tests/exhaustive` with a model checker. This takes minutes and
//! several GiB of memory:
//!
//! ```text
//! CARGO_PROFILE_DEV_OPT_LEVEL=2 cargo run -p raftkv-microbench --example model_check
//! ```

#[path = "../../../../raft/tests/exhaustive/model.rs"]
mod model;

use model::{Limits, explore, fixed, replacing};

fn main() {
    let one_of_each = Limits { campaigns: 1, heartbeats: 1, crashes: 1 };
    let two_elections = Limits { campaigns: 2, heartbeats: 0, crashes: 0 };
    explore(replacing(2, one_of_each));
    explore(replacing(1, one_of_each));
    explore(replacing(1, two_elections));
    explore(fixed(3, 1, two_elections));
}
