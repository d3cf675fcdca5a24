//! etcd's options for tokens and passwords.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use kv::auth::{AuthSettings, TokenTtl};

use crate::config::units::{self, SECOND};

#[derive(Clone, Debug, Default, Args)]
pub(super) struct AuthArgs {
    /// `simple`, or `jwt,ttl=TIME` for tokens that end after this time even if they are used; with `pub-key=FILE,sign-method=METHOD`, those of an outside issuer are valid too
    #[arg(long, value_parser = token_options, num_args = 0..=1, value_name = "TYPE,OPTION=VALUE,..")]
    auth_token: Option<TokenOptions>,
    /// A token ends when it was not used for this long
    #[arg(long, value_parser = |text: &str| units::duration(text, SECOND), num_args = 0..=1, value_name = "SECONDS")]
    auth_token_ttl: Option<Duration>,
    /// The cost of hashing new passwords, from 4 to 31 [default: 10]
    #[arg(long, value_parser = units::count::<u32>, num_args = 0..=1, value_name = "COST")]
    bcrypt_cost: Option<u32>,
}

#[derive(Clone, Debug, Default)]
struct TokenOptions {
    is_jwt: bool,
    ttl: Option<Duration>,
    /// The type and options that change nothing.
    ignored: Vec<String>,
    jwt: JwtOptions,
}

/// The options of `--auth-token=jwt` that say how tokens of an outside issuer are signed.
#[derive(Clone, Debug, Default)]
pub(crate) struct JwtOptions {
    pub(crate) sign_method: Option<String>,
    pub(crate) public_key: Option<PathBuf>,
    /// Or the shared secret.
    pub(crate) private_key: Option<PathBuf>,
}

fn token_options(text: &str) -> Result<TokenOptions, String> {
    let is_jwt = units::items(text).any(|item| item.eq_ignore_ascii_case("jwt"));
    let mut options = TokenOptions { is_jwt, ..TokenOptions::default() };
    for item in units::items(text) {
        let (name, value) = item.split_once('=').unwrap_or((item, ""));
        let given = Some(value.trim()).filter(|value| !value.is_empty());
        match name.trim().to_ascii_lowercase().as_str() {
            "simple" | "jwt" => {}
            "sign-method" if is_jwt => options.jwt.sign_method = given.map(str::to_owned),
            "pub-key" if is_jwt => options.jwt.public_key = given.map(PathBuf::from),
            "priv-key" if is_jwt => options.jwt.private_key = given.map(PathBuf::from),
            "ttl" if value.is_empty() => {}
            "ttl" => options.ttl = Some(units::duration(value, SECOND)?),
            other => options.ignored.push(other.to_owned()),
        }
    }
    Ok(options)
}

impl super::EtcdArgs {
    pub(crate) fn jwt_options(&self) -> Option<&JwtOptions> {
        self.auth.auth_token.as_ref().map(|options| &options.jwt)
    }
}

impl AuthArgs {
    pub(super) fn settings(&self) -> AuthSettings {
        /// What etcd's JWTs last without the option `ttl`.
        const JWT_TTL: Duration = Duration::from_secs(300);
        let options = self.auth_token.clone().unwrap_or_default();
        // As in etcd, 0 stands for the default.
        let [of_options, of_flag] =
            [options.ttl, self.auth_token_ttl].map(|ttl| ttl.filter(|ttl| !ttl.is_zero()));
        let ttl = if options.is_jwt {
            Some(TokenTtl::Fixed(of_options.or(of_flag).unwrap_or(JWT_TTL)))
        } else {
            of_options.map(TokenTtl::Fixed).or(of_flag.map(TokenTtl::Idle))
        };
        let settings = ttl.into_iter().fold(AuthSettings::default(), AuthSettings::with_token_ttl);
        self.bcrypt_cost.and_then(|cost| settings.with_bcrypt_cost(cost)).unwrap_or(settings)
    }

    pub(super) fn warn(&self) {
        if let Some(cost) =
            self.bcrypt_cost.filter(|cost| AuthSettings::default().with_bcrypt_cost(*cost).is_none())
        {
            tracing::warn!("--bcrypt-cost is {cost}, not between 4 and 31; the default is used, as in etcd");
        }
        if let Some(options) = self.auth_token.as_ref().filter(|options| !options.ignored.is_empty()) {
            tracing::warn!("these parts of --auth-token have no effect: {}", options.ignored.join(", "));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::config;
    use super::*;

    #[test]
    fn the_type_of_token_decides_which_time_counts() {
        for (line, ttl) in [
            ("--auth-token-ttl 7", TokenTtl::Idle(7 * SECOND)),
            ("--auth-token simple --auth-token-ttl 1m", TokenTtl::Idle(60 * SECOND)),
            (
                "--auth-token jwt,pub-key=/k,sign-method=RS256,ttl=10m --auth-token-ttl 7",
                TokenTtl::Fixed(600 * SECOND),
            ),
            ("--auth-token jwt,priv-key=/k", TokenTtl::Fixed(300 * SECOND)),
        ] {
            assert_eq!(config(line).unwrap().auth, AuthSettings::default().with_token_ttl(ttl), "{line}");
        }
        assert_eq!(config("--auth-token-ttl 0 --bcrypt-cost 99").unwrap().auth, AuthSettings::default());
    }
}
