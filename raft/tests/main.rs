//! The integration tests of this crate. They share one executable, because each one takes seconds to link.

#[cfg(feature = "node")]
mod cluster;
mod common;
mod core_api;
mod core_promises;
#[cfg(feature = "node")]
mod damage;
mod exhaustive;
mod golden;
#[cfg(feature = "node")]
mod lifecycle;
#[cfg(feature = "node")]
mod machine;
mod slow;
mod soup;
