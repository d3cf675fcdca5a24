//! Connections to other members, with or without TLS as their URLs say.
//!
//! An error of the kind `InvalidData` says that a node listens, but disagrees about TLS. That forbids a recovery. A TCP proxy also accepts
//! connections for a member that is dead, and then closes them, so this file tells the two apart.

use std::io::{self, ErrorKind};
use std::sync::Arc;

use raft::address;
use raft::clock::{BoxFuture, RealClock};
use raft::formation::Prober;
use raft::net::{BoxStream, Listener, Net};
use raft::transport::PeerOptions;
use raftkv_tls::Credentials;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::{NodeNet, TCP};

/// The network between members. Each URL says whether to use TLS, so members can move to it one at a time.
pub(crate) struct PeerNet {
    pub(crate) net: NodeNet,
    /// Whether an address without a scheme means TLS.
    pub(crate) uses_tls: bool,
}

impl Net for PeerNet {
    fn connect(&self, address: &str) -> BoxFuture<'static, io::Result<BoxStream>> {
        self.connect_url(address)
    }

    fn connect_url(&self, url: &str) -> BoxFuture<'static, io::Result<BoxStream>> {
        let is_tls = url.starts_with("https://") || (self.uses_tls && !url.starts_with("http://"));
        let credentials = self.net.credentials.clone();
        let address = address::host_port(url).to_owned();
        Box::pin(async move {
            let stream = TCP.connect(&address).await?;
            if !is_tls {
                return Ok(stream);
            }
            let Some(credentials) = credentials else {
                // A member without TLS closes the connection too, as a proxy does.
                if let Err(error) = expect_alert(stream).await
                    && !answers_without_tls(&address).await
                {
                    return Err(error);
                }
                return Err(mismatch(
                    "its URL begins with https, but this member has no certificate for peers: set --peer-cert-file, \
                     --peer-key-file and --peer-trusted-ca-file, or tls.peers",
                ));
            };
            connect_tls(&credentials, stream, &address).await
        })
    }

    fn listen(&self, addresses: &str) -> BoxFuture<'static, io::Result<Box<dyn Listener>>> {
        self.net.listen(addresses)
    }
}

async fn connect_tls(credentials: &Credentials, stream: BoxStream, address: &str) -> io::Result<BoxStream> {
    match credentials.connect(stream, address).await {
        Err(error) if matches!(error.kind(), ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset) => {
            if !answers_without_tls(address).await {
                return Err(error);
            }
            Err(mismatch("the other side has closed the connection; check that it uses TLS"))
        }
        result => result,
    }
}

/// The probe has no identity, and its answer is used for nothing else.
async fn answers_without_tls(address: &str) -> bool {
    let prober = Prober::new(Arc::new(RealClock), Arc::new(NodeNet::default()), PeerOptions::default());
    prober.identify(address).await.is_ok()
}

/// Fails unless a TLS server is at the other end. That answers plain bytes with an alert.
async fn expect_alert(mut stream: BoxStream) -> io::Result<()> {
    stream.write_all(&[0; 8]).await?;
    stream.read_u8().await.map(drop)
}

fn mismatch(text: &str) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, format!("TLS: {text}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_proxy_for_a_dead_member_is_no_mismatch() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        tokio::spawn(async move { while listener.accept().await.is_ok() {} });
        assert!(!answers_without_tls(&address).await);
        let peers = PeerNet { net: NodeNet::default(), uses_tls: true };
        assert_ne!(peers.connect(&address).await.err().unwrap().kind(), ErrorKind::InvalidData);
    }
}
