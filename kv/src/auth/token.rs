//! Tokens: a member writes down which user has logged in, and signs that with a secret that only members know.
//!
//! The secret is part of the replicated state, so a token of one member is valid on all of them, and no token needs an
//! entry in the log. Enabling authentication makes a new secret, and so does restoring a backup: whoever runs a copy of
//! a cluster must not be able to sign tokens for the original.
//!
//! All clusters that are restored from one backup get the same secret, because their members restore it independently. So the
//! signature also covers the cluster's id, which is drawn when the cluster forms.

use bytes::Bytes;
use hmac::{Hmac, KeyInit, Mac};
use serde::{Deserialize, Serialize};
use sha2::Sha256;

use super::Auth;
use crate::command::{AuthError, Caller};
use crate::version::ClusterVersion;

/// The length of a signature.
const SIGNATURE_BYTES: usize = 32;

/// The content of a token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Claims {
    /// The user or member that the token stands for.
    pub(crate) caller: Caller,
    /// The auth revision of the member that signed it. A member with an older one cannot judge the token yet.
    pub(crate) revision: u64,
    /// The cluster time at which it was signed.
    pub(crate) signed_ms: u64,
}

/// The cluster in which a token is signed or checked.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Audience {
    pub(crate) cluster: u128,
    pub(crate) version: ClusterVersion,
}

impl Audience {
    /// Whether all members know signatures that cover the cluster's id.
    fn is_bound(self) -> bool {
        self.version >= ClusterVersion::V3
    }
}

impl Auth {
    fn signer(&self) -> Hmac<Sha256> {
        match Hmac::new_from_slice(&self.secret) {
            Ok(signer) => signer,
            Err(error) => unreachable!("a secret may have any length: {error}"),
        }
    }

    /// Replaces the secret by one from which the old one cannot be computed.
    pub(crate) fn renew_secret(&mut self) {
        if self.is_enabled {
            let secret =
                self.signer().chain_update("the secret of a restored cluster").finalize().into_bytes();
            self.secret = Bytes::copy_from_slice(&secret);
        }
    }

    /// Signs a token for `caller`. Authentication must be enabled.
    pub(crate) fn sign(&self, caller: Caller, now_ms: u64, audience: Audience) -> Bytes {
        assert!(self.is_enabled, "there is no secret to sign with");
        let claims = Claims { caller, revision: self.revision, signed_ms: now_ms };
        let mut token = match postcard::to_stdvec(&claims) {
            Ok(token) => token,
            Err(error) => panic!("a token cannot be encoded: {error}"),
        };
        let mut signer = self.signer().chain_update(&token);
        if audience.is_bound() {
            signer.update(&audience.cluster.to_be_bytes());
        }
        token.extend_from_slice(&signer.finalize().into_bytes());
        token.into()
    }

    /// Checks a token's signature, and returns what it states. The caller must check its age.
    pub(crate) fn verify(&self, token: &[u8], audience: Audience) -> Result<Claims, AuthError> {
        let (claims, signature) = token.split_last_chunk::<SIGNATURE_BYTES>().ok_or(self.invalid_token())?;
        let stated: Claims = match postcard::take_from_bytes(claims) {
            Ok((stated, [])) => stated,
            _ => return Err(self.invalid_token()),
        };
        // The secret may have changed since then, so nothing else can be said about the token.
        if stated.revision > self.revision {
            return Err(AuthError::Behind);
        }
        if !self.is_enabled {
            return Err(AuthError::NotEnabled);
        }
        let signer = self.signer().chain_update(claims);
        // The member that signed it may have applied the new version before this one.
        let is_valid = (!audience.is_bound() && signer.clone().verify_slice(signature).is_ok())
            || signer.chain_update(audience.cluster.to_be_bytes()).verify_slice(signature).is_ok();
        if is_valid { Ok(stated) } else { Err(AuthError::InvalidToken) }
    }
}
