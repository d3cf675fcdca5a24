//! The integration tests of this crate. `power_loss` is an executable of its own, because it replaces functions of libc.

mod released;
mod state_machine;
