//! raftkv's own service beside etcd's: says whether this member reaches the others.

use kv::server::Api;
use raft::transport::{PeerState, Reach};
use tonic::{Request, Response, Status};

use crate::proto::raftkvpb::{Peer, PeersRequest, PeersResponse, peer, peers_server};

pub(crate) struct Peers(pub(crate) Api);

#[tonic::async_trait]
impl peers_server::Peers for Peers {
    async fn list(&self, _: Request<PeersRequest>) -> Result<Response<PeersResponse>, Status> {
        let peers = self.0.cluster().peer_states().await.into_iter().map(describe).collect();
        Ok(Response::new(PeersResponse { peers }))
    }
}

fn describe(state: PeerState) -> Peer {
    let (reach, reason) = match state.reach {
        Reach::Reached => (peer::Reach::Reached, String::new()),
        Reach::Absent(reason) => (peer::Reach::Absent, reason),
        Reach::Refused(reason) => (peer::Reach::Refused, reason),
        _ => (peer::Reach::Unknown, String::new()),
    };
    Peer { id: state.id.0, address: state.address, reach: reach.into(), reason }
}
