//! What an operator chooses about tokens and passwords.

use std::ops::RangeInclusive;
use std::time::Duration;

/// How long a token is valid. It may last a twenty-fifth longer, or 400 ms if that is more.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum TokenTtl {
    /// For this long after it was signed, and on each member for this long after its last use there. etcd's simple tokens
    /// are like this.
    Idle(Duration),
    /// For this long after it was signed. etcd's JSON web tokens are like this.
    Fixed(Duration),
}

impl TokenTtl {
    pub(crate) fn ms(self) -> u64 {
        let (Self::Idle(ttl) | Self::Fixed(ttl)) = self;
        u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX)
    }
}

/// One member's settings for tokens and passwords. They are not replicated: give all members the same.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AuthSettings {
    token_ttl: TokenTtl,
    bcrypt_cost: u32,
}

impl Default for AuthSettings {
    /// Tokens end after an hour without use, and passwords have the cost 10, as in etcd.
    fn default() -> Self {
        Self { token_ttl: TokenTtl::Idle(Duration::from_secs(3600)), bcrypt_cost: 10 }
    }
}

impl AuthSettings {
    /// The costs that bcrypt defines.
    pub const BCRYPT_COSTS: RangeInclusive<u32> = 4..=31;

    /// Sets how long tokens are valid.
    #[must_use]
    pub const fn with_token_ttl(self, token_ttl: TokenTtl) -> Self {
        Self { token_ttl, ..self }
    }

    /// Sets the cost of new password hashes. Each step doubles the time of a login. Returns `None` for a cost outside
    /// [`BCRYPT_COSTS`](Self::BCRYPT_COSTS).
    #[must_use]
    pub fn with_bcrypt_cost(self, bcrypt_cost: u32) -> Option<Self> {
        Self::BCRYPT_COSTS.contains(&bcrypt_cost).then_some(Self { bcrypt_cost, ..self })
    }

    /// How long tokens are valid.
    #[must_use]
    pub const fn token_ttl(&self) -> TokenTtl {
        self.token_ttl
    }

    /// The cost of new password hashes.
    #[must_use]
    pub const fn bcrypt_cost(&self) -> u32 {
        self.bcrypt_cost
    }
}
