//! Enables authentication while a [race](super::races) holds the stream of an anonymous caller.

use std::collections::BTreeMap;

use etcd::proto::authpb::UserAddOptions;
use etcd::proto::etcdserverpb as pb;
use etcd::proto::etcdserverpb::auth_client::AuthClient;
use kv::auth::ROOT;

use super::StoreSteps;
use crate::report::{Failure, Witness};
use crate::simulation::{HEAL_NS_MAX, RIVAL_NS_MAX, WATCH_NS};
use crate::workload::grpc::Channel;

const RULE: &str = "a stream ends with its caller's right";

/// How far a race has come with enabling authentication.
#[derive(Clone, Copy, Default)]
pub(super) enum Lockout {
    #[default]
    NotBegun,
    Begun,
    /// This node has applied it while its stream was held.
    AppliedOn(u8),
}

impl StoreSteps<'_> {
    fn root(&self) -> AuthClient<Channel> {
        let node = self.cluster.leader().unwrap_or(1);
        AuthClient::new(Channel::anonymous(&self.context, 1, node).with_certificate(ROOT))
    }

    /// Returns whether `node` has enabled authentication.
    pub(super) async fn lock_out(&self, node: u8) -> Result<bool, Failure> {
        self.state.races.lock().lockout = Lockout::Begun;
        let mut root = self.root();
        let enable = async {
            let options = Some(UserAddOptions { no_password: true });
            root.user_add(pb::AuthUserAddRequest { name: ROOT.into(), options, ..Default::default() })
                .await?;
            root.user_grant_role(pb::AuthUserGrantRoleRequest { user: ROOT.into(), role: ROOT.into() })
                .await?;
            root.auth_enable(pb::AuthEnableRequest {}).await
        };
        self.answer(HEAL_NS_MAX, Box::pin(enable)).await;
        let is_enabled = || self.kv_reader(node).is_some_and(|reader| reader.auth().is_enabled());
        let is_applied = self.within(RIVAL_NS_MAX, is_enabled).await?;
        if is_applied {
            self.state.races.lock().lockout = Lockout::AppliedOn(node);
        }
        Ok(is_applied)
    }

    /// Judges the streams of the race, and leaves a cluster without users. `have_all_completed` is about the streams of each node.
    pub(super) async fn end_lockout(&self, have_all_completed: &BTreeMap<u8, bool>) -> Result<(), Failure> {
        let lockout = std::mem::take(&mut self.state.races.lock().lockout);
        match lockout {
            Lockout::NotBegun => return Ok(()),
            Lockout::AppliedOn(node) if have_all_completed.get(&node) == Some(&true) => {
                let text = format!(
                    "n{node} enabled authentication, and then sent the rest of the held stream to an anonymous caller"
                );
                return Err(Failure::new(RULE, text).seen_in([Witness::Node { node }]));
            }
            Lockout::Begun | Lockout::AppliedOn(_) => {}
        }
        let remove_root = async {
            loop {
                let _ = self.root().auth_disable(pb::AuthDisableRequest {}).await;
                match self.root().user_delete(pb::AuthUserDeleteRequest { name: ROOT.into() }).await {
                    Err(status) if !status.message().ends_with("user name not found") => {
                        self.context.time.sleep(WATCH_NS).await
                    }
                    _ => return,
                }
            }
        };
        match self.answer(HEAL_NS_MAX, Box::pin(remove_root)).await {
            Some(()) => Ok(()),
            None => Err(self.stuck("authentication is disabled after a race", HEAL_NS_MAX).await),
        }
    }
}
