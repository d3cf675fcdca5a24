//! Verifies the JSON web tokens (RFC 7519) of an outside issuer, for `--auth-token=jwt,pub-key=FILE,sign-method=METHOD`.
//!
//! The sign methods, the formats of keys and the claims are etcd's. Only the configured method is accepted, whatever a token's
//! header asks for.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use aws_lc_rs::signature::{ECDSA_P521_SHA512_FIXED, UnparsedPublicKey};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jiff::Timestamp;
use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::{Algorithm, DecodingKey, Validation};
use kv::auth::{IssuedClaims, TokenIssuer};
use kv::server::MakeFrontEnd;
use raftkv_tls::{KeyKind, PublicKey, TlsError};
use serde::Deserialize;

use crate::cli::JwtOptions;

#[cfg(test)]
mod tests;

const METHODS: &str =
    "RS256, RS384, RS512, PS256, PS384, PS512, ES256, ES384, ES512, EdDSA, HS256, HS384 or HS512";

/// Anybody can send tokens, so at most one refusal is logged in this time.
const LOG_INTERVAL_SECONDS: i64 = 10;

/// Why the options cannot verify tokens.
#[derive(Debug, thiserror::Error)]
enum KeyError {
    #[error("sign-method is missing; it is one of {METHODS}")]
    NoMethod,
    #[error("sign-method is {0:?}, but must be {METHODS}")]
    UnknownMethod(String),
    #[error("{0} needs the shared secret, as priv-key")]
    NoSecret(String),
    #[error("cannot use the secret in {0}: {1}")]
    Secret(String, String),
    #[error(transparent)]
    File(#[from] TlsError),
    #[error("pub-key does not belong to priv-key")]
    Mismatch,
    #[error("{method} needs a key of the kind {needed:?}, but the key is {found:?}")]
    Kind { method: String, needed: KeyKind, found: KeyKind },
}

/// Why a token is refused.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum Refusal {
    #[error("it is not a well-formed JSON web token with the configured sign-method")]
    Format,
    #[error("it is not signed with the key in --auth-token")]
    Signature,
    #[error(
        "it needs the claims `username` (a string) and `revision` (a number above 0), and times as numbers"
    )]
    Claims,
    #[error("it has expired")]
    Expired,
    #[error("it is not valid yet; compare the clocks")]
    Early,
}

/// Go reads all numbers of JSON as floats, so issuers may write them so. Times are in seconds since 1970.
#[derive(Deserialize)]
struct Claims {
    username: String,
    revision: f64,
    exp: Option<f64>,
    nbf: Option<f64>,
}

enum Key {
    Library(DecodingKey, Box<Validation>),
    /// `jsonwebtoken` lacks this method, but the library with which it verifies the others has it.
    Es512(UnparsedPublicKey<Vec<u8>>),
}

struct Verifier {
    key: Key,
    /// When a refusal was last logged, in seconds since 1970.
    logged_at: AtomicI64,
}

/// The issuer that the options name, if any.
///
/// Members sign their own tokens without these keys. 0.2.0 started whatever they were, so a key of no use is only a warning.
pub(super) fn issuer(options: &JwtOptions) -> Option<Arc<dyn TokenIssuer>> {
    let key = Key::load(options).inspect_err(|error| {
        tracing::warn!(
            "--auth-token: {error}. Users can log in, but tokens of an outside issuer are refused, so these parts have no \
             effect: priv-key, pub-key, sign-method"
        );
    });
    Some(Arc::new(Verifier { key: key.ok()??, logged_at: AtomicI64::new(0) }))
}

/// Makes the member accept the issuer's tokens before its front end serves.
pub(super) fn accept(issuer: Arc<dyn TokenIssuer>, make: MakeFrontEnd) -> MakeFrontEnd {
    Arc::new(move |api| {
        api.access().set_token_issuer(Arc::clone(&issuer));
        make(api)
    })
}

impl Key {
    /// `None` if the options name no key.
    fn load(options: &JwtOptions) -> Result<Option<Self>, KeyError> {
        let (public, private) = (options.public_key.as_deref(), options.private_key.as_deref());
        if public.or(private).is_none() {
            return Ok(None);
        }
        let method = options.sign_method.as_deref().ok_or(KeyError::NoMethod)?;
        let key_of = |needed: KeyKind| match public_key(public, private)? {
            Some(key) if key.kind != needed => {
                Err(KeyError::Kind { method: method.to_owned(), needed, found: key.kind })
            }
            key => Ok(key.map(|key| key.bytes).unwrap_or_default()),
        };
        if method == "ES512" {
            return Ok(Some(Self::Es512(UnparsedPublicKey::new(
                &ECDSA_P521_SHA512_FIXED,
                key_of(KeyKind::P521)?,
            ))));
        }
        let unknown = || KeyError::UnknownMethod(method.to_owned());
        let algorithm = method.parse().map_err(|_| unknown())?;
        use Algorithm as A;
        let key = match algorithm {
            A::HS256 | A::HS384 | A::HS512 => {
                secret(private.ok_or_else(|| KeyError::NoSecret(method.to_owned()))?)?
            }
            A::RS256 | A::RS384 | A::RS512 | A::PS256 | A::PS384 | A::PS512 => {
                DecodingKey::from_rsa_der(&key_of(KeyKind::Rsa)?)
            }
            A::ES256 => DecodingKey::from_ec_der(&key_of(KeyKind::P256)?),
            A::ES384 => DecodingKey::from_ec_der(&key_of(KeyKind::P384)?),
            A::EdDSA => DecodingKey::from_ed_der(&key_of(KeyKind::Ed25519)?),
            _ => return Err(unknown()),
        };
        // etcd requires no registered claim, and ignores the audience. `claims_at` checks the times of all methods.
        let mut validation = Validation::new(algorithm);
        validation.required_spec_claims.clear();
        (validation.validate_exp, validation.validate_aud) = (false, false);
        Ok(Some(Self::Library(key, Box::new(validation))))
    }

    /// The payload of a token that was signed with this key.
    fn payload(&self, token: &str) -> Result<serde_json::Value, Refusal> {
        match self {
            Self::Library(key, validation) => match jsonwebtoken::decode(token, key, validation) {
                Ok(token) => Ok(token.claims),
                Err(error) if *error.kind() == ErrorKind::InvalidSignature => Err(Refusal::Signature),
                Err(_) => Err(Refusal::Format),
            },
            Self::Es512(key) => {
                let (signed, signature) = token.rsplit_once('.').ok_or(Refusal::Format)?;
                let (header, payload) = signed.split_once('.').ok_or(Refusal::Format)?;
                let bytes = |part| URL_SAFE_NO_PAD.decode(part).map_err(|_| Refusal::Format);
                let json = |part| {
                    serde_json::from_slice::<serde_json::Value>(&bytes(part)?).map_err(|_| Refusal::Format)
                };
                let header = json(header)?;
                // No extension is understood (RFC 7515, section 4.1.11).
                if header["alg"] != "ES512" || header.get("crit").is_some() {
                    return Err(Refusal::Format);
                }
                key.verify(signed.as_bytes(), &bytes(signature)?).map_err(|_| Refusal::Signature)?;
                json(payload)
            }
        }
    }

    fn claims_at(&self, token: &str, now: Timestamp) -> Result<IssuedClaims, Refusal> {
        let claims: Claims = serde_json::from_value(self.payload(token)?).map_err(|_| Refusal::Claims)?;
        let now = now.as_duration().as_secs_f64();
        match claims {
            Claims { revision: ..1.0, .. } => Err(Refusal::Claims),
            Claims { exp: Some(end), .. } if now >= end => Err(Refusal::Expired),
            Claims { nbf: Some(start), .. } if now < start => Err(Refusal::Early),
            Claims { username, revision, .. } => Ok(IssuedClaims::new(username, revision as u64)),
        }
    }
}

fn public_key(public: Option<&Path>, private: Option<&Path>) -> Result<Option<PublicKey>, KeyError> {
    match (public.map(PublicKey::read).transpose()?, private.map(PublicKey::read_private).transpose()?) {
        (Some(given), Some(derived)) if given != derived => Err(KeyError::Mismatch),
        (given, derived) => Ok(given.or(derived)),
    }
}

/// As in etcd, the secret is the whole file, with any line break at its end.
fn secret(path: &Path) -> Result<DecodingKey, KeyError> {
    let unusable = |why: String| KeyError::Secret(path.display().to_string(), why);
    let secret = std::fs::read(path).map_err(|error| unusable(error.to_string()))?;
    DecodingKey::from_secret(&secret).map_err(|_| unusable("the file is empty".to_owned()))
}

impl TokenIssuer for Verifier {
    fn verify(&self, token: &str) -> Option<IssuedClaims> {
        let now = Timestamp::now();
        // Clients of etcd recognise the error by its text, so only the log can give the reason.
        let log = |refusal: &Refusal| {
            let is_due =
                |last: i64| ((now.as_second() - last).abs() >= LOG_INTERVAL_SECONDS).then(|| now.as_second());
            if self.logged_at.try_update(Ordering::Relaxed, Ordering::Relaxed, is_due).is_ok() {
                tracing::warn!("refused a token of an outside issuer: {refusal}");
            }
        };
        self.key.claims_at(token, now).inspect_err(log).ok()
    }
}
