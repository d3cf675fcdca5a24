//! Why a command failed, and the exit code that says so.

use kv::client::{ClientError, ClientReason};
use kv::command::{AuthError, Refusal};
use kv::wire::ServerReason;

use crate::config::ConfigError;

/// Why a command failed. The message is one line.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Failure {
    #[error("{}{}", .0, advice(.0))]
    Client(#[from] ClientError),
    #[error("configuration: {0}")]
    Config(#[from] ConfigError),
    #[error(transparent)]
    EtcdSettings(#[from] crate::etcd_settings::SettingsError),
    /// Nothing was done.
    #[error("{0}")]
    NotDone(String),
    /// A part was done.
    #[error("{0}")]
    PartlyDone(String),
    /// The answer is no.
    #[error("{0}")]
    Negative(String),
    /// No leader answered. `diagnosis` says why, as far as the nodes' states show it.
    #[error("{}", match .error { ClientError::Unknown(_) => format!("{error}; {diagnosis}"), _ => diagnosis.clone() })]
    NoLeader { error: ClientError, diagnosis: String },
    #[error("cannot read stdin: {0}")]
    Input(std::io::Error),
    #[error("cannot write stdout: {0}")]
    Output(std::io::Error),
}

/// Adds to messages of the library what a user of the command line can do.
fn advice(error: &ClientError) -> &'static str {
    match error {
        ClientError::Unknown(_) => "; check whether it was done before you repeat it",
        ClientError::NotDone(_) if lacks_user(error) => "; give one with --user or RAFTKV_USER",
        ClientError::NotDone(_) => "",
    }
}

/// Whether nothing was done because the request had no user.
pub(crate) const fn lacks_user(error: &ClientError) -> bool {
    matches!(
        error,
        ClientError::NotDone(
            ClientReason::Server { reason: ServerReason::Auth(AuthError::UserEmpty), .. }
                | ClientReason::Refused(Refusal::Auth(AuthError::UserEmpty))
        )
    )
}

/// Exit code of a negative answer: no such key, or a compare did not hold.
pub(crate) const NEGATIVE: u8 = 1;
pub(crate) const NOT_DONE: u8 = 2;
pub(crate) const UNKNOWN: u8 = 3;

impl Failure {
    pub(crate) fn exit_code(&self) -> u8 {
        match self {
            Self::Client(error) | Self::NoLeader { error, .. } => match error {
                ClientError::Unknown(_) => UNKNOWN,
                ClientError::NotDone(_) => NOT_DONE,
            },
            Self::PartlyDone(_) => UNKNOWN,
            Self::Negative(_) => NEGATIVE,
            Self::Config(_) | Self::EtcdSettings(_) | Self::NotDone(_) | Self::Input(_) | Self::Output(_) => {
                NOT_DONE
            }
        }
    }
}
