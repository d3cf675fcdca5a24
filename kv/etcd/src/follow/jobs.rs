//! Runs each job of a member while the replicated state asks for it.

use std::convert::Infallible;
use std::time::Duration;

use kv::follow::{Phase, Via};
use kv::server::FollowView;
use raft::clock::BoxFuture;

use super::old_source::is_stranded_by_source;
use super::{
    Follower, Notes, Problem, copies, copy, has_own_keys, hashes, is_switching, leases, mirror, mirrors,
    old_source, upkeep,
};

/// The first and the longest pause before a job begins again.
const BACKOFF_MIN: Duration = Duration::from_millis(20);
const BACKOFF_MAX: Duration = Duration::from_secs(1);
/// The same after a revision that cannot be copied. The source sends it again for each attempt.
const STUCK_BACKOFF_MIN: Duration = Duration::from_secs(2);
const STUCK_BACKOFF_MAX: Duration = Duration::from_secs(30);

impl Follower {
    pub(super) async fn run(&self) -> Infallible {
        let leads =
            |when: fn(&FollowView) -> bool| move |view: &FollowView| view.leads.filter(|_| when(view));
        let is_idle = |view: &FollowView| matches!(view.state.phase, Phase::Own | Phase::TookOver);
        let is_linked = |view: &FollowView| copies(view) || mirrors(view);
        let is_following = |view: &FollowView| view.state.phase == Phase::Following;
        // A restored standby has keys of its own.
        let has_left = |view: &FollowView| {
            (view.state.phase == Phase::TookOver || has_own_keys(view)) && view.state.takes_writes()
        };

        let may_begin = move |view: &FollowView| leads(is_idle)(view).zip(Some(view.state.fence));
        let polls = move |view: &FollowView| leads(is_following)(view).zip(Some(view.state.turn));
        let may_be_orphan = move |view: &FollowView| leads(is_switching)(view).zip(Some(view.state.turn));
        let depends_on_leader = |view: &FollowView| {
            let needs_source = !view.state.takes_writes() || mirrors(view) || view.revision <= 1;
            (view.leads.is_none() && needs_source).then_some(())
        };
        let hides_source = |view: &FollowView| {
            (mirrors(view) || view.state.phase == Phase::Cutting(Via::Fronts)).then_some(())
        };
        let keeps_mark = |view: &FollowView| {
            let may_have_cut =
                matches!(view.state.phase, Phase::Mirroring | Phase::TookOver) || has_own_keys(view);
            let is_stale = is_stranded_by_source(&view.state);
            (self.setup.front.is_some() && (may_have_cut || is_stale)).then_some(is_stale)
        };
        // The old source may be left only on the machine of a follower, behind its front.
        let watches_old_source = move |view: &FollowView| {
            let may_reach_it = view.leads.is_some() || self.setup.front.is_some();
            (has_left(view) && may_reach_it).then_some(view.leads)
        };
        let jobs: [BoxFuture<'_, Infallible>; 15] = [
            Box::pin(self.forget_earlier_terms()),
            Box::pin(self.inform_front()),
            Box::pin(self.outlast_switches()),
            Box::pin(self.guard_open_copy()),
            Box::pin(self.job(upkeep::BEGIN, may_begin, || self.begin())),
            Box::pin(self.job(copy::JOB, leads(copies), || self.copy())),
            Box::pin(self.job(upkeep::POLL, polls, || self.poll())),
            Box::pin(self.job(hashes::JOB, leads(is_linked), || self.compare())),
            Box::pin(self.job("hand over", leads(is_linked), || self.hand_over())),
            Box::pin(self.job("check leader", depends_on_leader, || self.check_leader())),
            Box::pin(self.job("mark", keeps_mark, || self.keep_mark_right())),
            Box::pin(self.job(old_source::JOB, watches_old_source, || self.watch_old_source())),
            Box::pin(self.job(mirror::JOB, leads(mirrors), || self.mirror())),
            Box::pin(self.job(leases::JOB, hides_source, || self.keep_alive())),
            Box::pin(self.job("call off", may_be_orphan, || self.call_off_orphan())),
        ];
        futures_util::future::select_all(jobs).await.0
    }

    /// Runs `work` while `key` returns something, and again whenever that changes.
    async fn job<K: PartialEq, F: Future<Output = Result<(), Problem>>>(
        &self,
        name: &'static str,
        key: impl Fn(&FollowView) -> Option<K>,
        work: impl Fn() -> F,
    ) -> Infallible {
        loop {
            let now = key(&self.api.follow().until(|view| key(view).is_some()).await);
            let working = async {
                // After a start, the state can be from any earlier turn.
                while self.api.follow().confirmed().await.map(|view| key(&view) == now) != Ok(true) {
                    self.sleep(BACKOFF_MIN).await;
                }
                let mut backoff = BACKOFF_MIN;
                loop {
                    let began = self.clock.now();
                    let Err(problem) = work().await else { return std::future::pending().await };
                    backoff = self.after_failure(name, &problem, backoff, self.since(began));
                    self.sleep(backoff).await;
                }
            };
            tokio::select! {
                biased;
                _ = self.api.follow().until(|view| key(view) != now) => {}
                () = working => {}
            }
            self.note_success(name);
            self.drop_unused_snapshot().await;
        }
    }

    /// Notes the problem of a job that has run for this long. Returns the pause until it begins again.
    fn after_failure(
        &self,
        job: &'static str,
        problem: &Problem,
        backoff: Duration,
        ran_for: Duration,
    ) -> Duration {
        if matches!(problem, Problem::LoginExpired) {
            return BACKOFF_MIN;
        }
        self.note_problem(job, problem);
        match problem {
            Problem::Uncopyable(_) => (2 * backoff).clamp(STUCK_BACKOFF_MIN, STUCK_BACKOFF_MAX),
            _ if ran_for > 10 * BACKOFF_MAX => BACKOFF_MIN,
            _ => (2 * backoff).min(BACKOFF_MAX),
        }
    }

    async fn forget_earlier_terms(&self) -> Infallible {
        // An earlier process may have left it.
        self.remove_snapshot().await;
        loop {
            let term = self.api.follow().until(|view| view.leads.is_some()).await.leads;
            self.api.follow().until(|view| view.leads != term).await;
            let mut notes = self.notes();
            // The job that has a snapshot still has to remove it.
            *notes = Notes { activity: notes.activity.take(), ..Notes::default() };
        }
    }
}
