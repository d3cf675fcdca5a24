use aws_lc_rs::encoding::{AsDer, PublicKeyX509Der};
use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::rsa::KeySize;
use aws_lc_rs::signature::{ECDSA_P521_SHA512_FIXED_SIGNING, EcdsaKeyPair, KeyPair as _, RsaKeyPair};
use base64::engine::general_purpose::STANDARD;
use jsonwebtoken::{EncodingKey, Header};
use rcgen::{CertificateParams, KeyPair, PublicKeyData};
use serde_json::{Value, json};

use super::*;

const NOW: i64 = 1_000;

/// An issuer, and the files of its key.
struct Issuer {
    method: &'static str,
    /// In PKCS #8.
    key: Vec<u8>,
    dir: tempfile::TempDir,
}

fn pem(label: &str, der: &[u8]) -> String {
    format!("-----BEGIN {label}-----\n{}\n-----END {label}-----\n", STANDARD.encode(der))
}

/// A new private key, and its `SubjectPublicKeyInfo`.
fn generate(method: &str) -> (Vec<u8>, Vec<u8>) {
    if method == "ES512" {
        let key = EcdsaKeyPair::generate(&ECDSA_P521_SHA512_FIXED_SIGNING).unwrap();
        let public: PublicKeyX509Der<'_> = key.public_key().as_der().unwrap();
        return (key.to_pkcs8v1().unwrap().as_ref().to_vec(), public.as_ref().to_vec());
    }
    let key = match method {
        "ES384" => KeyPair::generate_for(&rcgen::PKCS_ECDSA_P384_SHA384),
        "EdDSA" => KeyPair::generate_for(&rcgen::PKCS_ED25519),
        _ if method.starts_with(['R', 'P']) => {
            KeyPair::try_from(RsaKeyPair::generate(KeySize::Rsa2048).unwrap().as_der().unwrap().as_ref())
        }
        _ => KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256),
    };
    key.map(|key| (key.serialize_der(), key.subject_public_key_info())).unwrap()
}

impl Issuer {
    fn new(method: &'static str) -> Self {
        let ((key, public), dir) = (generate(method), tempfile::tempdir().unwrap());
        let public = pem("PUBLIC KEY", &public);
        // rcgen makes no certificate for P-521.
        let certificate = KeyPair::try_from(&key[..])
            .map_or(public.clone(), |key| CertificateParams::default().self_signed(&key).unwrap().pem());
        for (name, text) in [("public", public), ("private", pem("PRIVATE KEY", &key)), ("cert", certificate)]
        {
            std::fs::write(dir.path().join(name), text).unwrap();
        }
        Self { method, key, dir }
    }

    fn options(&self, public: Option<&str>, private: Option<&str>) -> JwtOptions {
        let [public_key, private_key] = [public, private].map(|name| Some(self.dir.path().join(name?)));
        JwtOptions { sign_method: Some(self.method.to_owned()), public_key, private_key }
    }

    fn sign(&self, claims: &Value) -> String {
        let der = &self.key[..];
        let key = match &self.method[..2] {
            _ if self.method == "ES512" => {
                let parts =
                    [&json!({ "alg": "ES512" }), claims].map(|it| URL_SAFE_NO_PAD.encode(it.to_string()));
                let key = EcdsaKeyPair::from_pkcs8(&ECDSA_P521_SHA512_FIXED_SIGNING, der).unwrap();
                let signature = key.sign(&SystemRandom::new(), parts.join(".").as_bytes()).unwrap();
                return format!("{}.{}", parts.join("."), URL_SAFE_NO_PAD.encode(signature));
            }
            "HS" => EncodingKey::from_secret(pem("PRIVATE KEY", der).as_bytes()).unwrap(),
            "ES" => EncodingKey::from_ec_der(der),
            "Ed" => EncodingKey::from_ed_der(der),
            // PKCS #1 follows the head of PKCS #8.
            _ => EncodingKey::from_rsa_der(&der[26..]),
        };
        jsonwebtoken::encode(&Header::new(self.method.parse().unwrap()), claims, &key).unwrap()
    }
}

fn check(options: &JwtOptions, token: &str) -> Result<IssuedClaims, Refusal> {
    Key::load(options).unwrap().unwrap().claims_at(token, Timestamp::from_second(NOW).unwrap())
}

#[test]
#[ignore = "ci tier"]
fn each_method_of_etcd_accepts_only_what_its_key_has_signed() {
    let claims = json!({ "username": "alice", "revision": 7, "exp": NOW + 1, "aud": "anyone" });
    for method in METHODS.split([',', ' ']).filter(|word| word.len() == 5) {
        let issuer = Issuer::new(method);
        let (token, forged) = (issuer.sign(&claims), Issuer::new(method).sign(&claims));
        let unsigned =
            [json!({ "alg": "none" }), claims.clone()].map(|it| URL_SAFE_NO_PAD.encode(it.to_string()));
        let files = [(None, Some("private")), (Some("public"), None), (Some("cert"), Some("private"))];
        for (public, private) in files.into_iter().take(if method.starts_with("HS") { 1 } else { 3 }) {
            let options = issuer.options(public, private);
            assert_eq!(check(&options, &token), Ok(IssuedClaims::new("alice".to_owned(), 7)), "{method}");
            assert_eq!(check(&options, &forged), Err(Refusal::Signature), "{method}");
            for malformed in
                [&(unsigned.join(".") + "."), &Issuer::new("HS256").sign(&claims)[1..], "..", "a.b"]
            {
                assert_eq!(check(&options, malformed), Err(Refusal::Format), "{method}: {malformed}");
            }
        }
    }
}

#[test]
fn a_token_needs_a_user_and_a_revision_and_keeps_to_its_times() {
    let issuer = Issuer::new("EdDSA");
    for (claims, expected) in [
        (json!({ "username": "a", "revision": 2.0 }), None),
        (json!({ "username": "a", "revision": 2, "exp": NOW }), Some(Refusal::Expired)),
        (json!({ "username": "a", "revision": 2, "nbf": NOW + 1 }), Some(Refusal::Early)),
        (json!({ "username": "a", "revision": 2, "exp": "never" }), Some(Refusal::Claims)),
        (json!({ "username": "a", "revision": 0 }), Some(Refusal::Claims)),
        (json!({ "username": "a" }), Some(Refusal::Claims)),
        (json!({ "revision": 2 }), Some(Refusal::Claims)),
    ] {
        assert_eq!(
            check(&issuer.options(Some("public"), None), &issuer.sign(&claims)).err(),
            expected,
            "{claims}"
        );
    }
}

#[test]
fn a_public_key_that_cannot_verify_is_explained_and_not_used() {
    let own = Issuer::new("ES256");
    for (method, file, expected) in [
        (None, "public", "sign-method is missing"),
        (Some("none"), "public", "but must be RS256"),
        (Some("RS256"), "public", "RS256 needs a key of the kind Rsa"),
        (Some("HS256"), "public", "needs the shared secret"),
        (Some("ES256"), "private", "contains no public key"),
        (Some("ES256"), "absent", "cannot read"),
    ] {
        let options = JwtOptions { sign_method: method.map(str::to_owned), ..own.options(Some(file), None) };
        assert!(issuer(&options).is_none());
        let error = Key::load(&options).err().unwrap().to_string();
        assert!(error.contains(expected), "{error}");
    }
    let other = Issuer::new("ES256");
    let mixed = JwtOptions {
        private_key: Some(other.dir.path().join("private")),
        ..own.options(Some("public"), None)
    };
    assert!(matches!(Key::load(&mixed), Err(KeyError::Mismatch)));
    assert!(issuer(&mixed).is_none(), "users can still log in");
}
