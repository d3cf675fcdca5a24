//! Tests of the simulated network, clocks and storage workers, and of how they are repaired at the end of a run. The
//! network is also compared with loopback TCP.

#![allow(unreachable_pub, reason = "a test binary")]

#[cfg(madsim)]
mod clock;
#[cfg(madsim)]
mod healed_nodes;
#[cfg(madsim)]
mod network;
mod network_conformance;
#[cfg(madsim)]
mod workers;
