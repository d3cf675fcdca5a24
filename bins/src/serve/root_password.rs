//! `--root-password-file`: enables authentication, and serves no client before that.
//!
//! Every member tries, as an anonymous caller. So when one has succeeded, the cluster refuses what the others still send.

use std::convert::Infallible;
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use kv::auth::ROOT;
use kv::command::{AuthChange, Operation};
use kv::server::{Api, FrontEnd, MakeFrontEnd, Node, Port};
use raft::blocking::{Blocking, RealBlocking, run_on};
use raft::clock::{self, BoxFuture, RealClock};
use raft::net::{BoxStream, Remote};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::sync::watch;

use super::random;
use crate::config::read_password;
use crate::failure::Failure;

/// bcrypt reads no more of a password.
const PASSWORD_BYTES_MAX: usize = 72;

/// The time between two attempts, and between two looks at the member's own state.
const PAUSE_ATTEMPT: Duration = Duration::from_secs(1);
const PAUSE_LOOK: Duration = Duration::from_millis(20);

pub(super) struct RootPassword {
    password: String,
    /// Of the server that was started last.
    server: Mutex<Option<Server>>,
}

struct Server {
    api: Api,
    is_open: watch::Sender<bool>,
}

impl RootPassword {
    pub(super) fn read(path: &Path) -> Result<Arc<Self>, Failure> {
        let password = read_password(path)?;
        if !(1..=PASSWORD_BYTES_MAX).contains(&password.len()) {
            let (path, bytes) = (path.display(), password.len());
            return Err(Failure::NotDone(format!(
                "the password in {path} has {bytes} bytes; it must have between 1 and {PASSWORD_BYTES_MAX}"
            )));
        }
        Ok(Arc::new(Self { password, server: Mutex::default() }))
    }

    /// Makes the clients of each server wait until [`run`] lets them in.
    pub(super) fn guard(self: Arc<Self>, make: MakeFrontEnd) -> MakeFrontEnd {
        Arc::new(move |api| {
            let (sender, is_open) = watch::channel(false);
            let server = Server { api: api.clone(), is_open: sender };
            *self.server.lock().unwrap_or_else(PoisonError::into_inner) = Some(server);
            Arc::new(Gate { inner: make(api), is_open })
        })
    }

    /// Does nothing if authentication is enabled. Any step may have been done before.
    async fn enable(&self, api: &Api) -> Result<(), Failure> {
        let auth = api.access().auth().await?;
        if auth.is_enabled() {
            return Ok(());
        }
        let (password, cost, salt) =
            (self.password.clone(), api.access().auth_settings().bcrypt_cost(), random()?);
        let worker = RealBlocking.worker("password");
        let Some(Ok(hash)) = run_on(&*worker, move || bcrypt::hash_with_salt(password, cost, salt)).await
        else {
            return Err(Failure::NotDone("cannot hash the password".to_owned()));
        };
        let (name, password) = (ROOT.to_owned(), hash.format_for_version(bcrypt::Version::TwoB));
        let user = match auth.users().contains_key(ROOT) {
            true => AuthChange::ChangePassword { name, password },
            false => AuthChange::AddUser { name, password: Some(password) },
        };
        let role = AuthChange::GrantRole { user: ROOT.to_owned(), role: ROOT.to_owned() };
        for change in [user, role, AuthChange::Enable { secret: Bytes::copy_from_slice(&random::<32>()?) }] {
            api.data().operate(Operation::Auth(change)).await?;
        }
        tracing::info!("enabled authentication, with the password of --root-password-file for root");
        Ok(())
    }
}

/// Lets clients in as soon as this member's own state has authentication enabled. After a restart, that needs no majority.
pub(super) async fn run(root: Option<&RootPassword>, node: &Node) -> Infallible {
    let server = root.and_then(|root| root.server.lock().unwrap_or_else(PoisonError::into_inner).take());
    let Some((root, Server { api, is_open })) = root.zip(server) else { std::future::pending().await };
    let is_enabled = async {
        while !node.reader().auth().is_enabled() {
            clock::sleep(&RealClock, PAUSE_LOOK).await;
        }
    };
    let attempts = async {
        loop {
            node.started().await;
            let result = root.enable(&api).await;
            // If another member was faster, this ends during the pause.
            clock::sleep(&RealClock, PAUSE_ATTEMPT).await;
            if let Err(error) = result {
                tracing::warn!(%error, "authentication is not enabled yet, so clients wait");
            }
        }
    };
    tokio::select! {
        biased;
        () = is_enabled => is_open.send_replace(true),
        never = attempts => never,
    };
    std::future::pending().await
}

/// Until it is open, serves only metrics and health checks.
struct Gate {
    inner: Arc<dyn FrontEnd>,
    is_open: watch::Receiver<bool>,
}

impl FrontEnd for Gate {
    fn serve(
        &self,
        stream: BoxStream,
        from: Remote,
        port: Port,
        draining: BoxFuture<'static, ()>,
    ) -> BoxFuture<'static, ()> {
        let (inner, mut is_open) = (Arc::clone(&self.inner), self.is_open.clone());
        if port == Port::Pages || *is_open.borrow() {
            return inner.serve(stream, from, port, draining);
        }
        Box::pin(async move {
            // A probe begins with `GET`. Requests for keys are gRPC or `POST`.
            let mut stream = BufReader::with_capacity(1, stream);
            let is_probe = stream.fill_buf().await.is_ok_and(|first| first == b"G");
            let opens = async move { is_open.wait_for(|is_open| *is_open).await.is_ok() };
            if is_probe {
                // The connection must not stay limited to pages.
                let ends = async {
                    tokio::select! {
                        biased;
                        () = draining => {}
                        _ = opens => {}
                    }
                };
                inner.serve(Box::new(stream), from, Port::Pages, Box::pin(ends)).await;
            } else if opens.await {
                inner.serve(Box::new(stream), from, port, draining).await;
            }
        })
    }

    /// The store's own protocol would pass by the gate. Its clients connect again.
    fn is_exclusive(&self, from: &Remote) -> bool {
        !*self.is_open.borrow() || self.inner.is_exclusive(from)
    }
}
