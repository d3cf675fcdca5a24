//! Tests of the state machine through its public interface: each command, random histories, and crashes.

mod alarms;
mod auth;
mod commands;
mod crash;
mod damage;
mod golden;
mod harness;
mod import;
mod large;
mod random;
mod reference;
mod saved_index;
mod sessions;
mod values;
mod versions;
