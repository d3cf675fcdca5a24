//! Hashes passwords. That takes tens of milliseconds of processor time on purpose.
//!
//! The hashes are etcd's (bcrypt), so that users keep their passwords when a backup of one is restored by the other.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bcrypt::{HashParts, Version};
use kv::auth::AuthSettings;
use tonic::Status;

use super::resources::Resources;

/// bcrypt reads no more of a password.
const PASSWORD_BYTES_MAX: usize = 72;

/// Hashes a new password with a new salt. A long one is refused, because its end would protect nothing.
pub(crate) async fn hash(resources: &Resources, password: String, cost: u32) -> Result<String, Status> {
    if password.len() > PASSWORD_BYTES_MAX {
        return Err(Status::invalid_argument("bcrypt: password length exceeds 72 bytes"));
    }
    let salt = resources.random()?;
    let hashed = resources.passwords.run(move || bcrypt::hash_with_salt(password, cost, salt)).await?;
    hashed
        .map(|parts| parts.format_for_version(Version::TwoB))
        .map_err(|error| Status::internal(format!("cannot hash a password: {error}")))
}

/// Reads a hash that a client has made, which it sends in Base64.
pub(crate) fn decode_hash(encoded: &str) -> Result<String, Status> {
    let hash = STANDARD.decode(encoded).ok().and_then(|hash| String::from_utf8(hash).ok());
    let is_valid = |hash: &String| {
        hash.parse::<HashParts>().is_ok_and(|parts| AuthSettings::BCRYPT_COSTS.contains(&parts.get_cost()))
    };
    let invalid = || Status::invalid_argument("etcdserver: hashedPassword must be a bcrypt hash in Base64");
    hash.filter(is_valid).ok_or_else(invalid)
}

/// Whether a password has this hash. Without a valid hash the answer is no after the time that `cost` takes, so that clients
/// cannot find out which users exist.
pub(crate) async fn verify(
    resources: &Resources,
    password: String,
    hash: Option<String>,
    cost: u32,
) -> Result<bool, Status> {
    // As in etcd, a longer password that an earlier release has accepted stays valid.
    let start: Vec<u8> = password.bytes().take(PASSWORD_BYTES_MAX).collect();
    drop(password);
    resources
        .passwords
        .run(move || match hash.map(|hash| bcrypt::verify(&start, &hash)) {
            Some(Ok(is_right)) => is_right,
            Some(Err(_)) | None => {
                drop(std::hint::black_box(bcrypt::hash_with_salt(start, cost, [0; 16])));
                false
            }
        })
        .await
}
