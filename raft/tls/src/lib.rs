//! TLS for the members of a cluster, with certificates from files.
//!
//! ```no_run
//! # use raft::machine::{Machine, Node, Options};
//! # async fn run<M: Machine>(options: Options) -> Result<(), Box<dyn std::error::Error>> {
//! let files = raftkv_tls::TlsFiles::new("member.pem", "member.key", "ca.pem");
//! let node = Node::<M>::start_with(options, raftkv_tls::environment(files)?, None).await?;
//! # Ok(())
//! # }
//! ```
//!
//! The files may change while a node runs: new connections use the new certificates, and accepted ones end if their
//! certificate is revoked. If the new files are broken, the old certificates stay in use, and the log says what is wrong.
//!
//! For a network of your own, [`Credentials`] encrypts single streams.

mod any_usage;
mod authorities;
mod ciphers;
mod credentials;
mod net;
mod pem;
mod public_key;
mod refusals;
mod restrictions;
mod self_signed;

pub use credentials::{Credentials, TlsError, TlsFiles, Versions};
pub use net::environment;
pub use public_key::{KeyKind, PublicKey};
