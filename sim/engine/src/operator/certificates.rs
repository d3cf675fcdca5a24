//! The step of an operator who forces a member that has a wrong certificate.

use std::io;

use raft::clock::BoxFuture;
use raft::net::{BoxStream, Listener, Net, SharedNet};

use super::{Operator, Service};
use crate::report::Failure;

/// The network of such a member: every node that it reaches rejects the TLS handshake.
pub(super) struct WrongCertificate(pub(super) SharedNet);

impl Net for WrongCertificate {
    fn connect(&self, address: &str) -> BoxFuture<'static, io::Result<BoxStream>> {
        let connecting = self.0.connect(address);
        Box::pin(async move {
            connecting.await?;
            Err(io::Error::new(io::ErrorKind::InvalidData, "TLS: the certificate is rejected"))
        })
    }

    fn listen(&self, address: &str) -> BoxFuture<'static, io::Result<Box<dyn Listener>>> {
        self.0.listen(address)
    }
}

impl<S: Service> Operator<'_, S> {
    /// It gets no answer from the others, but must not take them for lost.
    pub(super) async fn force_with_wrong_certificate(&mut self) -> Result<(), Failure> {
        let pod = self.random.range(0..self.size);
        let cluster = self.pods.cluster(pod);
        self.pods.stop(pod);
        self.pods.note(&format!("p{pod} gets a certificate that the others reject"));
        self.pods.allow_exit("cannot be asked");
        self.pods.configure(pod, |it| it.has_wrong_certificate = true);
        self.pods.configure(pod, |it| it.is_forced = true);
        self.pods.start(pod);
        let has_recovered = || self.pods.cluster(pod) != cluster;
        let is_refused = || self.pods.last_exit(pod).is_some_and(|exit| exit.contains("cannot be asked"));
        self.wait("a forced member decides", || has_recovered() || is_refused()).await?;
        if has_recovered() {
            return Err(Failure::new("no member recovers beside its majority", self.describe()));
        }
        self.pods.stop(pod);
        self.pods.configure(pod, |it| it.has_wrong_certificate = false);
        self.pods.configure(pod, |it| it.is_forced = false);
        self.pods.start(pod);
        Ok(())
    }
}
