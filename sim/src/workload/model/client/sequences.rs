//! Sequences of requests that aim at rights which depend on another client's step. Random requests seldom meet like this.
//!
//! They only send. The model judges each answer as it judges any other.

use std::sync::Arc;

use bytes::Bytes;
use etcd::proto::etcdserverpb as pb;

use super::{MILLISECOND, Task};
use crate::random::Random;
use crate::workload::model::draw::{get, put};
use crate::workload::model::draw_users::USERS;
use crate::workload::model::message::{LEASES, Request, UsersChange};
use crate::workload::model::tokens::{Credentials, identify};

/// How many keys are drawn to find one with the wanted right.
const DRAWS_MAX: usize = 20;

impl Task {
    /// Runs one of the sequences. Does nothing if the users lack the rights that it needs.
    pub(super) async fn sequence(&mut self) {
        let user = *self.random.pick(&USERS);
        if self.random.chance(500) {
            self.use_foreign_lease(user).await;
        } else {
            self.revoke_during_watch(user).await;
        }
    }

    /// A key for which the newest users allow this request, or deny it.
    fn key_for(
        &mut self,
        user: &'static str,
        request: fn(Bytes) -> Request,
        is_allowed: bool,
    ) -> Option<Bytes> {
        let keys: Vec<Bytes> = self.draw(|draw| (0..DRAWS_MAX).map(|_| draw.key()).collect());
        let shared = self.clients.now();
        let point = shared.history.replay.points.last()?;
        let caller = identify(Credentials::Certificate(user), point);
        let allows = |key: &Bytes| {
            point.state.users.authorize(&caller, &request(key.clone()), &point.state.keys).is_ok()
        };
        keys.into_iter().find(|key| allows(key) == is_allowed)
    }

    /// A user turns to a lease that holds a key which the user may not write.
    async fn use_foreign_lease(&mut self, user: &'static str) -> Option<()> {
        let write = |key| Request::Put(put(key, "x"));
        let (own, foreign) = (self.key_for(user, write, true)?, self.key_for(user, write, false)?);
        let lease = *self.random.pick(&LEASES);
        let attach = |key| Request::Put(pb::PutRequest { lease, ..put(key, "x") });
        for request in [Request::Grant { lease, ttl: 2 }, attach(foreign)] {
            drop(self.call(self.root(), request, false).await);
        }
        let mut requests = [
            attach(own),
            Request::KeepAlive { lease },
            Request::TimeToLive { lease, keys: true },
            Request::Revoke { lease },
        ];
        self.random.shuffle(&mut requests);
        for request in requests {
            drop(self.call(Credentials::Certificate(user), request, false).await);
        }
        Some(())
    }

    /// A user loses all roles while it watches a key, and then the key changes.
    async fn revoke_during_watch(&mut self, user: &'static str) -> Option<()> {
        let key = self.key_for(user, |key| Request::Range(get(key)), true)?;
        let roles = self.draw(|draw| Some(draw.state.users.users.get(user)?.roles.clone()))?;
        let random = Random::stream(self.random.below(u64::MAX), "watcher");
        let mut watcher = Self { clients: Arc::clone(&self.clients), client: self.client, random };
        let watch = Request::Watch(pb::WatchCreateRequest { key: key.clone(), ..Default::default() });
        let revoke = async {
            self.clients.setup.context.time.sleep(self.random.below(50 * MILLISECOND)).await;
            let changes =
                roles.into_iter().map(|role| UsersChange::RevokeRole { user: user.to_owned(), role });
            for request in changes.map(Request::Change).chain([Request::Put(put(key, "secret"))]) {
                drop(self.call(self.root(), request, false).await);
            }
        };
        drop(
            futures_util::future::join(watcher.call(Credentials::Certificate(user), watch, false), revoke)
                .await,
        );
        Some(())
    }
}
