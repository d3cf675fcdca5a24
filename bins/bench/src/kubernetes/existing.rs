//! A run on a cluster that exists: check it, claim its [store](super::store), measure, and clean up. Its members are left alone.
//!
//! A compaction removes the history of all keys, so the store must have neither keys nor history. The benchmark writes only below
//! [`ROOT`], and leaves the store so that it passes the same check again.

use std::rc::Rc;
use std::time::Duration;

use futures_util::future::join_all;
use raft::clock::{self, Clock, RealClock};
use tonic::{Code, Status};

use super::load::Load;
use super::meters::{self, Reading};
use super::report::{Cleanup, Run};
use super::store::{ROOT, Store};
use super::trial::{Members, Trial};
use crate::grpc::describe;
use crate::login::Login;
use crate::signals::StopSignals;
use crate::{BenchArgs, Failure, Host, failure};

/// The timeout of a request that cleans up.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(60);
/// The cleanup gives up when no key was deleted for this long. It outlasts an election.
const CLEANUP_PATIENCE: Duration = Duration::from_secs(15);
/// The pause before an attempt to clean up that follows a failure. Writes that are under way end in it.
const CLEANUP_PAUSE: Duration = Duration::from_millis(500);

/// The members at `--endpoints`.
struct Existing;

impl Members for Existing {
    async fn read(&mut self, host: &dyn Host) -> Vec<Reading> {
        meters::scrape(host, host.endpoints()).await
    }
}

pub(super) async fn run(args: &Rc<BenchArgs>, nodes: u64) -> Result<Run, Failure> {
    let (host, login) = (&*args.host, Rc::new(Login::new(&*args.host)));
    let stores = host.endpoints().iter().map(|endpoint| Store::new(host, &login, endpoint, host.timeout()));
    let stores = stores.collect::<Result<Vec<_>, _>>()?;
    let first = stores.first().ok_or_else(|| Failure::NotDone("--endpoints names no member".to_owned()))?;
    check_members(&stores).await?;
    let revision = check_empty(first).await?;
    let name = Existing.read(host).await.iter().find_map(|reading| reading.server).unwrap_or("server");
    let load = Load::new(args, nodes, host.endpoints(), Rc::clone(&login))?;

    let mut signals = StopSignals::new()?;
    match first.claim().await {
        Ok(true) => {}
        Ok(false) => {
            return Err(Failure::NotDone("another run of this benchmark has begun on the store".to_owned()));
        }
        Err(status)
            if matches!(
                status.code(),
                Code::FailedPrecondition | Code::ResourceExhausted | Code::PermissionDenied
            ) =>
        {
            return Err(refusal(first, "write", &status));
        }
        Err(status) => {
            return Err(Failure::LeftBehind(left_behind(&format!("cannot write: {}", describe(&status)))));
        }
    }
    host.warn(&format!(
        "the store is empty; this run writes below {ROOT}, compacts, and deletes its keys at the end"
    ));
    let _watches = load.watch_foreign_keys(revision + 1);
    let mut trial = Trial::new(args, Rc::clone(&load), name, Existing);
    let measure = async {
        trial.fill().await?;
        trial.run_load(args.puts_per_second).await
    };
    let measured =
        signals.interrupt(measure).await.unwrap_or_else(|| Err(Failure::NotDone("interrupted".to_owned())));
    if measured.is_err() {
        trial.progress.suspend(|| host.warn("cleaning up; Ctrl-C leaves the keys in the store"));
        clock::sleep(&RealClock, CLEANUP_PAUSE).await;
    }
    let cleaner = Cleaner { host, login: &login, stores: &stores, load: &load, is_raftkv: name == "raftkv" };
    let cleanup = signals.interrupt(cleaner.run(&mut trial)).await;
    let cleanup = cleanup.unwrap_or_else(|| Cleanup::Failed(left_behind("the cleanup was interrupted")));
    let mut run = trial.finish();
    match (measured, cleanup) {
        (Err(error), Cleanup::Done(state)) => Err(Failure::NotDone(format!("{error}; {state}"))),
        (Err(error), Cleanup::Failed(state)) => Err(Failure::LeftBehind(format!("{error}; {state}"))),
        (Ok(()), cleanup) => {
            let members = run.usage.iter().flat_map(|usage| &usage.members);
            let rss_bytes = members.filter_map(|member| Some(member.rss_bytes? as u64)).max();
            run.add_mib("rss_mib_last", "memory of a member, after the load, MiB", rss_bytes);
            Ok(Run { cleanup: Some(cleanup), ..run })
        }
    }
}

/// Why a request of the checks has failed.
fn refusal(store: &Store, what: &str, status: &Status) -> Failure {
    let lacks_rights = matches!(status.code(), Code::PermissionDenied | Code::Unauthenticated)
        || status.message().contains("user name is empty");
    let advice = match status.code() {
        _ if lacks_rights => "; give --user, or --cert, with the role root",
        // The connection has ended without an answer.
        Code::Unknown | Code::Cancelled | Code::Internal => {
            "; if it uses TLS, check --cacert, --cert and --key"
        }
        _ => "",
    };
    failure(&format!("{what} at {}", store.endpoint), &format!("{}{advice}", describe(status)))
}

/// The endpoints must be different, healthy voters of one cluster.
async fn check_members(stores: &[Store]) -> Result<(), Failure> {
    let mut seen: Vec<(&str, u64, u64)> = Vec::new();
    for (store, status) in stores.iter().zip(join_all(stores.iter().map(Store::status)).await) {
        let status = status.map_err(|status| refusal(store, "ask the member", &status))?;
        let (endpoint, header) = (store.endpoint.as_str(), status.header.unwrap_or_default());
        let refuse = |message| Err(Failure::NotDone(message));
        if !status.errors.is_empty() {
            return refuse(format!("{endpoint} is not healthy: {}", status.errors.join(", ").trim_end()));
        }
        if status.is_learner {
            return refuse(format!("{endpoint} is a learner: leave it out of --endpoints"));
        }
        for &(other, cluster_id, member_id) in &seen {
            if cluster_id != header.cluster_id {
                let ids = format!("{cluster_id:x} and {:x}", header.cluster_id);
                return refuse(format!("{other} and {endpoint} are in different clusters: {ids}"));
            }
            if member_id == header.member_id {
                return refuse(format!("{other} and {endpoint} are the same member: name each member once"));
            }
        }
        seen.push((endpoint, header.cluster_id, header.member_id));
    }
    Ok(())
}

/// Returns the revision at which the store is empty.
async fn check_empty(store: &Store) -> Result<i64, Failure> {
    let unknown = |status| refusal(store, "check that the store is empty", &status);
    let all = store.all_keys().await.map_err(unknown)?;
    if all.keys != 0 {
        let advice = if store.foreign_keys().await.map_err(unknown)? == 0 {
            format!("They are from another run of this benchmark. If that has ended, {}", how_to_clean_up())
        } else {
            "The benchmark compacts the whole history, so it needs a store of its own".to_owned()
        };
        return Err(Failure::NotDone(format!("the store is not empty: it has {} keys. {advice}", all.keys)));
    }
    if store.has_history(all.revision).await.map_err(unknown)? {
        return Err(Failure::NotDone(format!(
            "the store is not empty: it has the history of deleted keys, which the benchmark would compact. If nobody needs \
             that, run `compact {}` with raftkv or etcdctl",
            all.revision
        )));
    }
    store.check_root().await.map_err(|status| refusal(store, "check the right to compact", &status))?;
    Ok(all.revision)
}

fn how_to_clean_up() -> String {
    format!(
        "run `del --prefix {ROOT}` with raftkv or etcdctl. The next run then names the revision to compact"
    )
}

fn left_behind(reason: &str) -> String {
    format!("{reason}. Keys below {ROOT} and their history may be left: {}", how_to_clean_up())
}

/// Removes what a run has written.
struct Cleaner<'a> {
    host: &'a dyn Host,
    login: &'a Rc<Login>,
    stores: &'a [Store],
    load: &'a Load,
    is_raftkv: bool,
}

impl Cleaner<'_> {
    async fn run(&self, trial: &mut Trial<'_, Existing>) -> Cleanup {
        let mut state = Cleanup::Done(String::new());
        let work = async {
            state = self.clean_up_patiently().await?;
            Ok(())
        };
        match trial.phase("cleaning up", |_| None, work).await {
            Ok(_) => state,
            Err(error) => Cleanup::Failed(left_behind(&error.to_string())),
        }
    }

    /// Tries the members in turn. Returns a description of the store afterwards.
    async fn clean_up_patiently(&self) -> Result<Cleanup, Failure> {
        let mut deadline = RealClock.now() + CLEANUP_PATIENCE;
        let mut turn = 0;
        loop {
            let member = &self.stores[turn % self.stores.len()];
            turn += 1;
            let store = Store::new(self.host, self.login, &member.endpoint, CLEANUP_TIMEOUT)?;
            let attempt = async {
                // This has the short timeout, so a member that hangs is soon passed over.
                member.foreign_keys().await?;
                while store.delete_some().await? > 0 {
                    deadline = RealClock.now() + CLEANUP_PATIENCE;
                }
                self.finish(&store).await
            };
            match attempt.await {
                Ok(state) => return Ok(state),
                Err(status) if RealClock.now() > deadline && turn >= self.stores.len() => {
                    return Err(failure("clean up", &describe(&status)));
                }
                Err(_) => clock::sleep(&RealClock, CLEANUP_PAUSE).await,
            }
        }
    }

    /// Removes the lease and the history, once the keys are deleted.
    async fn finish(&self, store: &Store) -> Result<Cleanup, Status> {
        if let Some(lease) = self.load.lease.get() {
            store.revoke(lease).await?;
        }
        let own = store.own_keys().await?;
        if own.keys != 0 {
            return Err(Status::aborted("keys are still being written"));
        }
        let mut state = if store.foreign_keys().await? == 0 && !self.load.is_shared.get() {
            store.compact(own.revision, false).await?;
            format!("the store is empty again, and compacted at revision {}", own.revision)
        } else {
            "the benchmark's keys are deleted; their history stays, because another client has written keys"
                .to_owned()
        };
        if !self.is_raftkv {
            state += "; etcd's files keep their size until `etcdctl defrag`";
        }
        Ok(match store.status().await?.errors.join(", ").trim_end() {
            "" => Cleanup::Done(state),
            alarms => {
                Cleanup::Failed(format!("{state}; but it reports {alarms}: see `etcdctl alarm disarm`"))
            }
        })
    }
}
