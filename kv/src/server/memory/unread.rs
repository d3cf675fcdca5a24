//! The released way for a front end to count its answers.

use super::{Account, Charge, Memory, Pool};

/// The answers that clients have not read yet. An [`Account`] also tells connections apart.
#[derive(Clone)]
pub struct Unread(pub(in crate::server) Account);

/// Counts an answer as unread until dropped.
pub struct UnreadAnswer(Option<Charge>);

impl Unread {
    /// Counts for a budget of its own, which has `max` bytes for large answers.
    #[must_use]
    pub fn new(max: u64) -> Self {
        let memory = Memory::new(0);
        memory.set_bytes(max.saturating_mul(8));
        Self(Account::new(&memory))
    }

    /// Counts an answer of this size.
    #[must_use]
    pub fn count(&self, bytes: usize) -> UnreadAnswer {
        UnreadAnswer(Some(self.0.charge(Pool::of_encoded(bytes), bytes)))
    }

    /// Whether answers wait until clients have read more.
    #[must_use]
    pub fn is_awaited(&self) -> bool {
        self.0.memory().waiting() > 0
    }
}

impl Drop for UnreadAnswer {
    fn drop(&mut self) {
        drop(self.0.take());
    }
}
