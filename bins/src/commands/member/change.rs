//! A membership change, step by step: read the membership, check the quorum, change, read again.
//!
//! Every command first reads the current membership and does only what is missing. An interrupted command, or one whose
//! outcome is unknown, can therefore be run again.

use std::time::Duration;

use indicatif::{ProgressBar, ProgressStyle};
use kv::client::{Client, ClientError};
use kv::dry_run::Danger;
use kv::internal::change_check::danger_with_reports;
use kv::internal::cluster_health::Prediction;
use kv::internal::health::{Health, Obstacle};
use kv::wire::Membership;
use raft::clock::{self, Clock, Monotonic, RealClock};
use raft::core::{Change, NodeId, Reason};

use super::view::{View, dry_run_json, dry_run_text};
use crate::cli::{ChangeArgs, GlobalArgs};
use crate::commands::{client, process_seed};

use crate::failure::Failure;
use crate::output::{print, print_json};

/// How often to ask for the membership while waiting.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long a new voter may take to report its health.
const REPORT_PATIENCE: Duration = Duration::from_secs(5);

/// Whether a voter answers reads.
pub(super) enum Reads {
    Answered,
    NotYet,
    /// Its report of health does not arrive. A member of release 0.3.0 sends none.
    Unknown,
}

/// A learner has caught up when a round takes at most this long (§4.2.1).
const ROUND_MAX: Duration = Duration::from_secs(1);

/// A running change.
pub(super) struct Changing {
    pub(super) client: Client,
    dry_run_only: bool,
    force: bool,
    global: GlobalArgs,
    /// The dry run, for the answer in JSON.
    dry_run: Option<Prediction>,
    /// Why the dry run speaks against the change.
    objection: Option<String>,
}

/// Whether to continue after the dry run.
pub(super) enum Verdict {
    Go,
    /// Only the dry run was requested.
    Stop {
        safe: bool,
    },
}

impl Changing {
    pub(super) fn new(args: &ChangeArgs, global: &GlobalArgs) -> Result<Self, Failure> {
        Ok(Self {
            client: client(global, process_seed())?,
            dry_run_only: args.dry_run,
            force: args.force,
            global: global.clone(),
            dry_run: None,
            objection: None,
        })
    }

    /// The membership, once no change is in progress. A removed leader answers until it has transferred the leadership,
    /// and knows less than the next one will.
    pub(super) async fn settled_view(&self) -> Result<View, Failure> {
        let deadline = RealClock.now() + self.global.timeout;
        loop {
            let view = View::of(&self.client).await?;
            if view.is_settled() || RealClock.now() >= deadline {
                return Ok(view.with_reports(&self.global).await);
            }
            clock::sleep(&RealClock, POLL_INTERVAL).await;
        }
    }

    /// Prints how `changes` affect the quorum, and refuses those that would stop the cluster.
    pub(super) fn plan(
        &mut self,
        view: &View,
        changes: &[Change],
        awaited: Option<NodeId>,
    ) -> Result<Verdict, Failure> {
        let health = view.expected_health(awaited);
        let prediction = health.predict(&view.membership.configuration, changes);
        let danger = lack_of_space(view, changes).or(prediction.danger.as_ref().map(Danger::to_string));
        if !self.global.json && prediction.dry_run.changes_voters() {
            let text = dry_run_text(&prediction);
            print(text.trim_end().as_bytes())?;
        }
        if view.health().may_lose_values(&prediction.dry_run) {
            eprintln!(
                "raftkv: no voter that stays is known to have intact values, and the one that goes may have the only copies; \
                 if it can still start, start it first, and keep its directory in any case"
            );
        }
        self.dry_run = Some(prediction);
        self.objection.clone_from(&danger);
        if self.dry_run_only {
            if let Some(danger) = &danger {
                eprintln!("raftkv: this would be refused: {danger}");
            }
            for (id, member) in &health.members {
                if changes.contains(&Change::Promote(*id)) && !member.knows_its_space() {
                    eprintln!(
                        "raftkv: node {} still catches up; it is refused if its disk proves too small",
                        id.0
                    );
                }
            }
            return Ok(Verdict::Stop { safe: danger.is_none() });
        }
        match danger {
            Some(danger) if !self.force => Err(refused(&danger)),
            Some(danger) => {
                eprintln!("raftkv: forced, although {danger}");
                Ok(Verdict::Go)
            }
            None => Ok(Verdict::Go),
        }
    }

    /// Makes the change, based on `view`. If its outcome is unknown, reads the membership until `made` holds.
    pub(super) async fn make(
        &self,
        view: &View,
        changes: Vec<Change>,
        made: impl Fn(&View) -> bool,
    ) -> Result<(), Failure> {
        // Other members may have failed since the plan, or just before it. A learner's disk may have proved too small.
        let configuration = &view.membership.configuration;
        if !self.force
            && let Some(lack) = lack_of_space(view, &changes)
        {
            return Err(refused(&lack));
        }
        let collect = || view.collect_reports(&self.global);
        if !self.force
            && let Some(danger) = danger_with_reports(&self.client, configuration, &changes, collect).await?
        {
            return Err(refused(&danger));
        }
        let result = self.client.change_members(changes, Some(view.membership.index)).await;
        self.made(result, made).await
    }

    /// Resolves the outcome of a change.
    pub(super) async fn made(
        &self,
        result: Result<Membership, ClientError>,
        made: impl Fn(&View) -> bool,
    ) -> Result<(), Failure> {
        let Err(error) = result else { return Ok(()) };
        if !matches!(error, ClientError::Unknown(_)) {
            return Err(error.into());
        }
        let deadline = RealClock.now() + self.global.timeout;
        while RealClock.now() < deadline {
            if let Ok(view) = View::of(&self.client).await
                && view.membership.is_settled()
                && made(&view)
            {
                return Ok(());
            }
            clock::sleep(&RealClock, POLL_INTERVAL).await;
        }
        Err(error.into())
    }

    /// Reads the membership repeatedly until `done` holds. `None` after `wait`.
    async fn wait(
        &self,
        id: NodeId,
        wait: Duration,
        mut done: impl FnMut(&View) -> bool,
    ) -> Result<Option<View>, Failure> {
        let deadline = RealClock.now() + wait;
        let progress = progress(id);
        let mut has_warned = false;
        // A member that was just added needs a moment to answer.
        let mut warn_of_silence_at = Some(RealClock.now() + REPORT_PATIENCE);
        let result = loop {
            match View::of(&self.client).await {
                Ok(view) if done(&view) => break Some(view),
                Ok(view) => {
                    progress.set_length(view.leader.last);
                    progress.set_position(view.matched(id).unwrap_or(0));
                    if !has_warned && view.is_short_of_space(id) {
                        has_warned = true;
                        progress.suspend(|| {
                            eprintln!("node {} is short of disk space; its log says how much it needs", id.0)
                        });
                    }
                    let is_silent = !view.health().members.contains_key(&id);
                    if warn_of_silence_at.take_if(|at| is_silent && RealClock.now() >= *at).is_some() {
                        progress.suspend(|| eprintln!("node {} does not answer; check that it runs, and that its list of members names one that runs", id.0));
                    }
                }
                // The leader may be changing.
                Err(error) => progress.set_message(error.to_string()),
            }
            if RealClock.now() >= deadline {
                break None;
            }
            clock::sleep(&RealClock, POLL_INTERVAL).await;
        };
        progress.finish_and_clear();
        Ok(result)
    }

    /// Waits until the leader has made `id` a voter.
    pub(super) async fn wait_for_vote(&self, id: NodeId, wait: Duration) -> Result<(), Failure> {
        // Without self-healing, the vote soon follows the log.
        let mut warn_at = Some(RealClock.now() + REPORT_PATIENCE);
        let mut notice = None;
        let votes = |view: &View| {
            notice = view.missing_voter_notice(id);
            if let Some(notice) = &notice
                && warn_at.take_if(|at| RealClock.now() >= *at).is_some()
            {
                eprintln!("{notice}");
            }
            view.membership.is_settled() && view.membership.configuration.voters.contains(&id)
        };
        match (self.wait(id, wait, votes).await?, notice) {
            (Some(_), _) => Ok(()),
            (None, Some(notice)) => {
                Err(Failure::Negative(format!("member {} has no vote yet; {notice}", id.0)))
            }
            (None, None) => Err(self.still_behind(id, "it becomes a voter as soon as it has").await),
        }
    }

    /// Waits until `id` answers reads. A member can vote before it has applied its log. Looks at least once.
    pub(super) async fn wait_for_reads(&self, id: NodeId, wait: Duration) -> Result<Reads, Failure> {
        let deadline = RealClock.now() + wait;
        let mut silent_since = RealClock.now();
        let answers = |view: &View| view.health().members.contains_key(&id);
        while let Some(view) = self.wait(id, deadline.since(RealClock.now()), answers).await? {
            let health = view.with_reports(&self.global).await.health();
            match health.members.get(&id).filter(|it| it.why_not_serving().is_none()) {
                Some(health) if !health.has(Obstacle::Unknown) => return Ok(Reads::Answered),
                Some(_) if RealClock.now().since(silent_since) >= REPORT_PATIENCE.min(wait) => {
                    return Ok(Reads::Unknown);
                }
                Some(_) => {}
                None => silent_since = RealClock.now(),
            }
            if RealClock.now() >= deadline {
                break;
            }
            clock::sleep(&RealClock, POLL_INTERVAL).await;
        }
        Ok(Reads::NotYet)
    }

    /// Waits until `id` has caught up (§4.2.1), and knows whether its disk is large enough. The view has the members' reports.
    pub(super) async fn wait_for_learner(&self, id: NodeId, wait: Duration) -> Result<Option<View>, Failure> {
        let began = RealClock.now();
        let mut rounds = Rounds::default();
        let mut has_log = |view: &View| {
            let quick = rounds.is_quick(view.matched(id), view.leader.last, RealClock.now());
            quick && view.membership.is_settled() && view.health().members.contains_key(&id)
        };
        let mut has_explained = false;
        let time_left = || wait.saturating_sub(RealClock.now().since(began));
        while let Some(view) = self.wait(id, time_left(), &mut has_log).await? {
            let view = view.with_reports(&self.global).await;
            let is_known = |it: &Health| it.knows_its_space() || it.has(Obstacle::ShortOfSpace);
            if self.force || view.health().members.get(&id).is_some_and(is_known) {
                return Ok(Some(view));
            }
            if time_left().is_zero() {
                break;
            }
            if !has_explained && RealClock.now().since(began) > ROUND_MAX {
                has_explained = true;
                eprintln!("node {} has the log, and is building its state", id.0);
            }
            clock::sleep(&RealClock, POLL_INTERVAL).await;
        }
        Ok(None)
    }

    /// The failure of a command that has waited for `id` in vain.
    pub(super) async fn still_behind(&self, id: NodeId, what_then: &str) -> Failure {
        let lack = match View::of(&self.client).await {
            Ok(view) if view.is_short_of_space(id) => "does not have enough disk space",
            Ok(view) if !view.health().members.contains_key(&id) => {
                "does not answer, so it has not caught up yet"
            }
            _ => "has not caught up yet",
        };
        Failure::Negative(format!("member {} {lack}; {what_then}", id.0))
    }

    /// Prints what was done.
    pub(super) async fn print_done(&self, text: &str) -> Result<(), Failure> {
        if !self.global.json {
            return print(text.as_bytes());
        }
        // The change is done, even if the new membership cannot be read.
        let mut answer = match self.settled_view().await {
            Ok(view) => view.with_etcd_ids(&self.global).await.json(),
            Err(_) => serde_json::json!({}),
        };
        answer["done"] = text.into();
        if let Some(dry_run) = &self.dry_run {
            answer["dry_run"] = self.plan_json(dry_run);
        }
        print_json(&answer)
    }

    fn plan_json(&self, prediction: &Prediction) -> serde_json::Value {
        let mut json = dry_run_json(prediction);
        json["danger"] = self.objection.clone().into();
        json
    }

    /// Prints the result of a dry run.
    pub(super) fn print_plan(&self) -> Result<(), Failure> {
        match &self.dry_run {
            Some(dry_run) if self.global.json => {
                print_json(&serde_json::json!({ "dry_run": self.plan_json(dry_run) }))
            }
            Some(prediction) if !prediction.dry_run.changes_voters() => print(b"the voters do not change"),
            _ => Ok(()),
        }
    }
}

fn lack_of_space(view: &View, changes: &[Change]) -> Option<String> {
    let NodeId(id) = view.health().too_small_learner(&view.membership.configuration, changes)?;
    Some(format!("node {id} is short of disk space; give it more before it votes"))
}

fn refused(danger: &dyn std::fmt::Display) -> Failure {
    Failure::NotDone(format!("refused: {danger} (--force skips this check)"))
}

/// Rounds in which a learner catches up (§4.2.1): each ends when the learner reaches the end that the log had at its
/// start.
#[derive(Default)]
pub(super) struct Rounds {
    /// The last index of the current round, and when it began.
    round: Option<(u64, Monotonic)>,
}

impl Rounds {
    /// Whether a round that was quick enough has just ended. The learner holds the log up to `matched`; the leader's
    /// ends at `last`.
    pub(super) fn is_quick(&mut self, matched: Option<u64>, last: u64, now: Monotonic) -> bool {
        let (end, begun) = *self.round.get_or_insert((last, now));
        if matched.is_none_or(|matched| matched < end) {
            return false;
        }
        self.round = Some((last, now));
        now.since(begun) <= ROUND_MAX
    }
}

/// A progress bar on stderr, if that is a terminal.
fn progress(id: NodeId) -> ProgressBar {
    let bar = ProgressBar::no_length();
    let template = format!("member {} has {{human_pos}} of {{human_len}} entries {{msg}}", id.0);
    if let Ok(style) = ProgressStyle::with_template(&template) {
        bar.set_style(style);
    }
    bar
}

/// Whether the change was refused because nothing would change.
pub(super) fn is_nothing(error: &ClientError) -> bool {
    error.reason().raft() == Some(&Reason::NothingToChange)
}
