//! A callback for every change of a member's state.

use std::sync::Arc;

use super::replica::RawObserver;
use super::state::AppliedCommand;
use super::versions::{Instance, Versions};
use super::{Context, Machine};
use crate::core::Index;
use crate::state_machine::Applied;

/// Sees everything that happens to one member's state, in order, also while it is rebuilt during a start. Must not block,
/// because applying waits for it; [`Node::read_local`](super::Node::read_local) is allowed. For async code, there is
/// [`Node::changes`](super::Node::changes).
///
/// While the cluster is at an earlier [version](Machine::VERSION), each call converts a copy of the state.
pub trait Observer<M: Machine>: Send + Sync + 'static {
    /// A command was applied. After a restart, this member applies the newest commands again. The command and the
    /// response are encoded: see [`decode`](super::decode).
    fn applied(&self, context: &Context, command: &[u8], response: &[u8], after: &M);

    /// The type was [called at its deadline](Machine::on_deadline). By default, this counts as a new state.
    fn timer(&self, context: &Context, after: &M) {
        self.restored(Index(context.index()), after);
    }

    /// The state was replaced by that of a snapshot, or converted to a new version. It ends at `last`.
    fn restored(&self, last: Index, after: &M) {
        let _ = (last, after);
    }
}

/// Shows an observer all versions as its own.
pub(super) struct Typed<M: Machine> {
    pub(super) observer: Arc<dyn Observer<M>>,
    pub(super) versions: Arc<Versions>,
}

impl<M: Machine> Typed<M> {
    fn with_state(&self, state: &Instance, show: impl FnOnce(&M)) {
        match state.downcast() {
            Some(state) => show(state),
            None => match self.versions.upgrade(state.clone(), M::VERSION) {
                Ok(state) => show(state.as_machine()),
                Err(why) => panic!("{why}"),
            },
        }
    }
}

impl<M: Machine> RawObserver for Typed<M> {
    fn applied(&self, applied: &AppliedCommand, after: &Instance) {
        let context = applied.context();
        if applied.is_timer {
            return self.with_state(after, |after| self.observer.timer(&context, after));
        }
        let response = self.versions.upgrade_response(applied.version, &applied.response).unwrap_or_default();
        self.with_state(after, |after| self.observer.applied(&context, &applied.command, &response, after));
    }

    fn switched(&self, applied: &Applied, after: &Instance) {
        self.restored(applied.last.index, Some(after));
    }

    fn restored(&self, last: Index, after: Option<&Instance>) {
        match after {
            Some(after) => self.with_state(after, |after| self.observer.restored(last, after)),
            None => self.observer.restored(last, &M::default()),
        }
    }
}
