//! Tests of the simulator's parts, and of nodes on its disk. They share one executable, because each one takes seconds to link.
//!
//! The simulator's build has only those that need its runtime.

mod environment;
#[cfg(not(madsim))]
mod fuzz_corpus;
#[cfg(not(madsim))]
mod histories;
#[cfg(not(madsim))]
mod invariants;
#[cfg(not(madsim))]
mod nodes;
#[cfg(not(madsim))]
mod page;
#[cfg(not(madsim))]
mod runs;
#[cfg(not(madsim))]
mod source;
#[cfg(not(madsim))]
mod storage;
