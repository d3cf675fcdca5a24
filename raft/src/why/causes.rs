//! Decides why a leader stopped leading, or stalled.
//!
//! What a member says about itself counts first: it handed over, did not run, or started again without having stopped. A link is
//! blamed only if the records of both ends show that they ran.

use std::collections::BTreeMap;

use super::record::{Entry, Fact, Follower, Handover, Loss, Record, Seconds, StepDown};
use super::report::{Cause, Direction};
use crate::core::{NodeId, Term};

/// A cause, and its words.
pub(super) struct Finding {
    pub(super) cause: Cause,
    pub(super) text: String,
    pub(super) evidence: Vec<String>,
}

impl Finding {
    pub(super) const fn new(cause: Cause, text: String) -> Self {
        Self { cause, text, evidence: Vec::new() }
    }

    fn unknown(what: &str) -> Self {
        Self::new(Cause::Unknown, format!("not enough evidence: {what}"))
    }

    fn pause(member: NodeId, ms: u64) -> Self {
        Self::new(Cause::Pause { member }, format!("{member}'s process did not run for {}", Seconds(ms)))
    }

    fn slow_disk(member: NodeId, ms: u64) -> Self {
        let text = format!("a write to {member}'s disk took {} or more", Seconds(ms));
        Self::new(Cause::SlowDisk { member }, text)
    }

    fn membership(member: NodeId) -> Self {
        Self::new(Cause::Membership { member }, format!("{member} was removed from the voters"))
    }

    fn link(leader: NodeId, member: NodeId, direction: Direction) -> Self {
        let text = match direction {
            Direction::FromLeader => format!("the link from {leader} to {member} failed"),
            Direction::ToLeader => format!("the link from {member} to {leader} failed"),
            Direction::Both => format!("the link between {leader} and {member} failed in both directions"),
            Direction::Unknown => format!("the link between {leader} and {member} failed or was slow"),
        };
        Self::new(Cause::Link { leader, member, direction }, text)
    }

    /// Why the process with these entries was about to end, if it knew.
    fn stop(member: NodeId, entries: &[Entry]) -> Option<Self> {
        let process = entries.rsplit(|entry| entry.fact == Fact::Started).next()?;
        process.iter().find_map(|entry| match &entry.fact {
            Fact::Stopping => Some(Self::new(Cause::Shutdown { member }, format!("{member} was shut down"))),
            Fact::Failed { reason } => {
                Some(Self::new(Cause::DiskFailure { member }, format!("{member} stopped: {reason}")))
            }
            _ => None,
        })
    }

    /// Why the process with these entries has ended, given that another one followed it.
    fn restart(member: NodeId, entries: &[Entry]) -> Self {
        Self::stop(member, entries).unwrap_or_else(|| {
            Self::new(Cause::Crash { member }, format!("{member} crashed, was killed or lost power"))
                .seen(format!("{member} started again without having shut down"))
        })
    }

    fn seen(mut self, evidence: String) -> Self {
        self.evidence.push(evidence);
        self
    }
}

/// The time for which one member led.
pub(super) struct Tenure<'a> {
    pub(super) records: &'a BTreeMap<NodeId, &'a Record>,
    pub(super) leader: NodeId,
    pub(super) term: Term,
}

/// The leader's own entries.
struct Account<'a> {
    record: &'a Record,
    during: &'a [Entry],
    /// Begins with its step-down or its next start. Empty if it still believes that it leads, or entries are lost.
    after: &'a [Entry],
}

impl Account<'_> {
    /// Whether another member's process, which has these entries, ran for an election timeout before this leader stepped down.
    /// Both measure back from the moment at which they learnt of the same later leader.
    fn was_up(&self, since_start: &[Entry]) -> bool {
        let process = since_start.chunk_by(|_, next| next.fact != Fact::Started).next().unwrap_or_default();
        let (Some(its), Some(own)) = (next_leader(process), next_leader(self.after)) else { return false };
        let up_ms = its.at_ms.saturating_sub(process[0].at_ms);
        let down_ms = own.at_ms.saturating_sub(self.after[0].at_ms);
        its.term == own.term && up_ms > down_ms.saturating_add(self.record.election_timeout_ms)
    }
}

fn next_leader(entries: &[Entry]) -> Option<&Entry> {
    entries.iter().find(|entry| matches!(entry.fact, Fact::Leader { .. }))
}

impl<'a> Tenure<'a> {
    fn account(&self) -> Option<Account<'a>> {
        let record = *self.records.get(&self.leader)?;
        let entries = record.since_elected(self.term)?;
        let end = entries.iter().position(|entry| matches!(entry.fact, Fact::SteppedDown(_) | Fact::Started));
        let (during, after) = entries.split_at(end.unwrap_or(entries.len()));
        Some(Account { record, during, after })
    }

    /// The followers that lost this leader, each with the last round that it received.
    fn losses(&self) -> impl Iterator<Item = (NodeId, u64, Loss)> {
        self.records.values().filter_map(|record| {
            let (at, loss) = record.loss(self.term)?;
            Some((record.member, record.entries[at].round, loss))
        })
    }

    /// The entries of all members in this term.
    fn entries(&self) -> impl Iterator<Item = &'a Entry> {
        self.records.values().flat_map(|record| &record.entries).filter(|entry| entry.term == self.term)
    }

    /// Why it ended.
    pub(super) fn end(&self, next: Option<&Self>) -> Finding {
        let (leader, account) = (self.leader, self.account());
        let mut finding = match &account {
            Some(account) => self.by_account(account, next),
            None => self.by_followers(),
        };
        if let Some(Entry { fact: Fact::SteppedDown(down), .. }) = account.and_then(|it| it.after.first())
            && !down.is_outdated
        {
            let heard = down.voters.iter().map(|it| format!("{} {} before", it.id, Seconds(it.silent_ms)));
            let heard = heard.collect::<Vec<_>>().join(", ");
            finding.evidence.push(format!("{leader} stepped down; it had last heard {heard}"));
        }
        finding.evidence.extend(self.losses().map(|(id, _, loss)| match loss {
            Loss { is_transfer: true, .. } => format!("{id} saw that {leader} asked for the election"),
            Loss { is_closed: true, .. } => format!("{id}'s connection to {leader} broke"),
            Loss { silent_ms, .. } => format!("{id} had not heard {leader} for {}", Seconds(silent_ms)),
        }));
        finding
    }

    /// The cause without the leader's own record.
    fn by_followers(&self) -> Finding {
        let member = self.leader;
        let lack = match self.records.contains_key(&member) {
            true => "has no record of it",
            false => "does not answer",
        };
        let any = |test: &dyn Fn(&Loss) -> bool| self.losses().any(|(_, _, loss)| test(&loss));
        let finding = if any(&|loss| !loss.is_voter) {
            Finding::membership(member)
        } else if any(&|loss| loss.is_transfer) {
            let has_left = self.losses().filter(|(.., loss)| loss.is_transfer).all(|(id, ..)| {
                let record = self.records[&id];
                let after = record.loss(self.term).map_or(&[][..], |(at, _)| &record.entries[at + 1..]);
                let mut after = after.iter().take_while(|entry| !matches!(entry.fact, Fact::LostLeader(_)));
                after.any(|entry| entry.fact == Fact::Left { id: member })
            });
            match has_left && self.requester().is_none() {
                true => Finding::new(Cause::Shutdown { member }, format!("{member} was probably shut down"))
                    .seen(format!("{member} closed its connections right after it had handed over")),
                false => self.transfer(),
            }
        } else if any(&|loss| loss.is_closed)
            && !any(&|loss| !loss.is_closed && loss.silent_ms > self.timeout_ms())
        {
            Finding::new(
                Cause::Crash { member },
                format!("{member}'s process probably crashed or was killed"),
            )
        } else {
            return Finding::unknown(&format!(
                "{member} fell silent and {lack}; it may be paused, off or cut off"
            ));
        };
        finding.seen(format!("{member} {lack}"))
    }

    fn timeout_ms(&self) -> u64 {
        self.records.values().map(|record| record.election_timeout_ms).min().unwrap_or(0)
    }

    fn requester(&self) -> Option<String> {
        let asked = self.entries().filter_map(|entry| match &entry.fact {
            Fact::TransferAsked { by } => Some((entry.round, by)),
            _ => None,
        });
        asked.max().map(|(_, by)| by.clone())
    }

    fn transfer(&self) -> Finding {
        let (member, by) = (self.leader, self.requester());
        let text = match &by {
            Some(by) => format!("{member} handed over, because {by} asked for it"),
            None => format!("{member} handed over"),
        };
        Finding::new(Cause::Transfer { member, by }, text)
    }

    /// Why the leader began its last transfer.
    fn handover(&self, during: &[Entry]) -> Option<Finding> {
        let member = self.leader;
        let handover = during.iter().rev().find_map(|entry| match entry.fact {
            Fact::Transfer(handover) => Some(handover),
            _ => None,
        });
        Some(match handover? {
            Handover::Asked => Finding::stop(member, during).unwrap_or_else(|| self.transfer()),
            Handover::NoVoter => Finding::membership(member),
            Handover::Priority => Finding::new(
                Cause::Priority { member },
                format!("{member} handed over to a member with a higher priority"),
            ),
            Handover::SlowWrite { ms } => Finding::slow_disk(member, ms),
            Handover::LowSpace => {
                Finding::new(Cause::FullDisk { member }, format!("{member} was short of disk space"))
            }
            Handover::StateBehind => {
                Finding::new(Cause::CatchingUp { member }, format!("{member}'s state was far behind its log"))
            }
        })
    }

    fn by_account(&self, account: &Account<'a>, next: Option<&Self>) -> Finding {
        let (leader, end) = (self.leader, account.after.first());
        let is_transfer = self.losses().any(|(_, _, loss)| loss.is_transfer)
            || matches!(end, Some(Entry { fact: Fact::SteppedDown(down), .. }) if down.is_transfer);
        if is_transfer {
            return self.handover(account.during).unwrap_or_else(|| self.transfer());
        }
        // A pause after which the successor still heard the leader is not the cause.
        let successor = self.losses().find(|(id, ..)| Some(*id) == next.map(|next| next.leader));
        let mut rounds: Vec<u64> = self.losses().map(|(_, round, _)| round).collect();
        rounds.sort_unstable();
        // Without its account, the median: a minority may have lost the leader much earlier or later.
        let median = rounds.get(rounds.len().saturating_sub(1) / 2).copied();
        let heard =
            successor.map(|(_, round, _)| round).or(median).or(end.map(|end| end.round)).unwrap_or(u64::MAX);
        let pauses = account.during.iter().filter_map(|entry| match entry.fact {
            Fact::Paused { ms } if entry.round >= heard => Some(ms),
            _ => None,
        });
        if let Some(ms) = pauses.max() {
            return Finding::pause(leader, ms);
        }
        if let Some(stop) = Finding::stop(leader, account.during) {
            return stop;
        }
        match end {
            Some(Entry { fact: Fact::SteppedDown(down), round, .. }) => {
                self.step_down(account, down, *round, next)
            }
            Some(_) => Finding::restart(leader, account.during),
            None => Finding::unknown(&format!("{leader} has no record of its end as leader")),
        }
    }

    /// The cause if the leader ran until it stepped down, after sending round `sent`.
    fn step_down(&self, account: &Account<'a>, down: &StepDown, sent: u64, next: Option<&Self>) -> Finding {
        let (leader, timeout_ms) = (self.leader, account.record.election_timeout_ms);
        let successor = next.map(|next| next.leader);
        let is_silent = |voter: &Follower| voter.silent_ms >= timeout_ms - timeout_ms / 4;
        if !down.is_outdated && down.write_ms >= timeout_ms {
            return Finding::slow_disk(leader, down.write_ms);
        }
        if !down.is_outdated && !down.is_voter {
            return Finding::membership(leader);
        }
        // The voter that fell silent last has cost the quorum. A leader that still had one was not missing any.
        let mut suspects = down.voters.clone();
        suspects.retain(|voter| {
            if down.is_outdated {
                Some(voter.id) == successor || voter.silent_ms / 3 < timeout_ms
            } else {
                is_silent(voter)
            }
        });
        suspects.sort_by_key(|voter| (Some(voter.id) != successor, !is_silent(voter), voter.silent_ms));
        let found = suspects.iter().find_map(|voter| {
            let record = self.records.get(&voter.id)?;
            let was_down = |since_start: &[Entry]| !account.was_up(since_start);
            self.absence(record, voter.round, sent, &was_down)
                .or_else(|| self.link(account, voter, sent, next))
        });
        found.unwrap_or_else(|| {
            let mut missing = suspects.iter().filter(|voter| !self.records.contains_key(&voter.id));
            Finding::unknown(&match missing.next() {
                Some(Follower { id, .. }) => format!("{leader} lost its majority, and {id} does not answer"),
                None => format!("{leader} ran, and no member recorded a fault"),
            })
        })
    }

    /// Why a voter answered none of the rounds after `answered` up to `sent`, if the reason was its own. No entry says when a
    /// process ended, so `was_down` judges that by the entries from its next start on.
    fn absence(
        &self,
        record: &Record,
        answered: u64,
        sent: u64,
        was_down: &dyn Fn(&[Entry]) -> bool,
    ) -> Option<Finding> {
        let (member, entries) = (record.member, &record.entries);
        let position = |entry: &Entry| (entry.term, entry.round);
        let (from, to) = ((self.term, answered), (self.term, sent));
        let is_leader = |entry: &Entry| matches!(entry.fact, Fact::Leader { .. });
        let first = entries.iter().rposition(|entry| is_leader(entry) && position(entry) <= from)?;
        for (at, entry) in entries.iter().enumerate().skip(first + 1) {
            // A member that never heard this leader counts rounds of an earlier term.
            let is_meanwhile = position(entry) >= from || entry.term < self.term;
            match entry.fact {
                Fact::Started if was_down(&entries[at..]) => {
                    return Some(Finding::restart(member, &entries[..at]));
                }
                Fact::Paused { ms } if is_meanwhile && position(entry) <= to => {
                    return Some(Finding::pause(member, ms));
                }
                Fact::SlowWrite { ms, since_round, .. }
                    if is_meanwhile && answered == 0 && since_round <= sent =>
                {
                    // Only the first answer of a term waits for the disk.
                    return Some(Finding::slow_disk(member, ms));
                }
                Fact::LostLeader(_) | Fact::Silence { .. } if position(entry) >= from => return None,
                Fact::Leader { .. } if entry.term >= self.term => return None,
                _ => {}
            }
        }
        None
    }

    /// What went wrong between the leader and a voter that both ran.
    fn link(
        &self,
        account: &Account<'a>,
        voter: &Follower,
        sent: u64,
        next: Option<&Self>,
    ) -> Option<Finding> {
        let (leader, member, record) = (self.leader, voter.id, self.records.get(&voter.id)?);
        let timeout_ms = account.record.election_timeout_ms;
        let is_silent = voter.silent_ms >= timeout_ms / 2;
        let link = |direction| Some(Finding::link(leader, member, direction));
        let Some((at, loss)) = record.loss(self.term) else {
            let has_run =
                record.entries.iter().any(|entry| entry.term < self.term && entry.fact != Fact::Started);
            // It never heard this leader. A new connection needs both directions.
            return link(Direction::Unknown).filter(|_| is_silent && voter.round == 0 && has_run);
        };
        if loss.is_closed && loss.silent_ms < timeout_ms {
            return link(Direction::Unknown);
        }
        // Messages that a link has held back arrive later, so the last round before a silence counts.
        let before_silence = record.entries.iter().find(|entry| {
            matches!(entry.fact, Fact::Silence { .. } | Fact::LostLeader(_))
                && entry.term == self.term
                && entry.round >= voter.round
        });
        let heard = before_silence.map_or(record.entries[at].round, |entry| entry.round);
        if !is_silent {
            // By the leader's clock, the successor has not waited for half as long as by its own.
            let stood_still = next.is_some_and(|next| next.leader == member)
                && sent.saturating_sub(heard) <= 2
                && loss.silent_ms >= timeout_ms;
            let text = format!("{leader}'s clock stood still, so it sent no heartbeats");
            return stood_still.then(|| Finding::new(Cause::Clock { member: leader }, text));
        }
        let rounds = format!(
            "{leader} sent heartbeats up to number {sent}; {member} received them up to {heard}, and its answers \
             arrived up to {}",
            voter.round
        );
        let direction = if voter.round == 0 && heard > 0 {
            // The first heartbeats may have arrived in time, or all together afterwards.
            Direction::Unknown
        } else if heard.saturating_sub(voter.round) > sent.saturating_sub(heard) {
            Direction::ToLeader
        } else if next.is_some_and(|next| next.leader == member && self.heard_late(account, voter, next)) {
            Direction::Both
        } else {
            Direction::FromLeader
        };
        link(direction).map(|finding| finding.seen(rounds))
    }

    /// Whether the first heartbeats of the successor `voter` reached this leader late or never. Both measure from their last
    /// contact.
    fn heard_late(&self, account: &Account<'a>, voter: &Follower, next: &Self) -> bool {
        let elected_ms = self.records.get(&voter.id).and_then(|record| {
            let (at, loss) = record.loss(self.term)?;
            Some(loss.silent_ms.saturating_add(record.time_until_leader(at, next.term)?))
        });
        let ends =
            |entry: &&Entry| matches!(entry.fact, Fact::Leader { .. } | Fact::Started | Fact::Paused { .. });
        let end_ms = match account.after.iter().find(ends) {
            Some(Entry { fact: Fact::Leader { .. }, at_ms, .. }) => *at_ms,
            Some(_) => return false,
            None => account.record.now_ms,
        };
        let stepped_down_ms = account.after.first().map_or(end_ms, |entry| entry.at_ms);
        let waited_ms = voter.silent_ms.saturating_add(end_ms.saturating_sub(stepped_down_ms));
        // Clocks drift, and a new connection takes time.
        let margin_ms = |ms: u64| (ms / 4).saturating_add(account.record.election_timeout_ms);
        elected_ms.is_some_and(|ms| waited_ms > ms.saturating_add(margin_ms(ms)))
    }

    /// The stalls that the leader survived, each with its last entry, its length and its cause.
    pub(super) fn stalls(&self) -> Vec<(&'a Record, &'a Entry, u64, Finding)> {
        let Some(Account { record, during, after }) = self.account() else { return Vec::new() };
        let mut stalls = Vec::new();
        for (at, entry) in during.iter().enumerate() {
            let is_continued = |later: &Entry| match (&entry.fact, &later.fact) {
                (
                    Fact::SlowWrite { since_round: a, ms: short, .. },
                    Fact::SlowWrite { since_round: b, ms, .. },
                )
                | (
                    Fact::Stalled { since_round: a, ms: short, .. },
                    Fact::Stalled { since_round: b, ms, .. },
                ) => a == b && short <= ms,
                _ => false,
            };
            if during[at + 1..].iter().any(is_continued) {
                continue;
            }
            // A stall that lasted until the end is explained with the election.
            let is_shown = |is_over: bool| is_over || after.is_empty();
            let (ms, finding) = match &entry.fact {
                Fact::Paused { ms } if self.was_noticed(entry, *ms) => {
                    (*ms, Finding::pause(self.leader, *ms))
                }
                Fact::SlowWrite { ms, is_over, .. } if is_shown(*is_over) => {
                    (*ms, Finding::slow_disk(self.leader, *ms))
                }
                // The slow write is reported.
                Fact::Stalled { since_round, .. }
                    if self.slow_write(record, *since_round, entry.round).is_some() =>
                {
                    continue;
                }
                Fact::Stalled { ms, since_round, is_over, behind } if is_shown(*is_over) => {
                    (*ms, self.commit_stall((*since_round, entry.round), behind))
                }
                _ => continue,
            };
            stalls.push((record, entry, ms, finding));
        }
        stalls
    }

    /// Whether a follower waited for the paused leader and then heard it again. Otherwise the pause ended the tenure, or the
    /// leader's clock only jumped.
    fn was_noticed(&self, pause: &Entry, ms: u64) -> bool {
        let mut others = self.records.values().filter(|record| record.member != self.leader).peekable();
        let noticed = |entry: &Entry| {
            matches!(entry.fact, Fact::Silence { ms: its } | Fact::Paused { ms: its } if its >= ms / 2)
                && entry.term == self.term
                && entry.round.abs_diff(pause.round) <= 2
        };
        let is_last = self.losses().any(|(_, round, _)| round == pause.round);
        !is_last && (others.peek().is_none() || others.any(|record| record.entries.iter().any(noticed)))
    }

    /// The length of a slow write of a member between two rounds.
    fn slow_write(&self, record: &Record, from: u64, to: u64) -> Option<u64> {
        record.entries.iter().rev().filter(|entry| entry.term == self.term).find_map(|entry| {
            match entry.fact {
                Fact::SlowWrite { ms, since_round, .. } if since_round <= to && entry.round > from => {
                    Some(ms)
                }
                _ => None,
            }
        })
    }

    /// Why nothing was committed between two rounds.
    fn commit_stall(&self, (from, to): (u64, u64), behind: &[Follower]) -> Finding {
        let mut behind = behind.to_vec();
        behind.sort_by_key(|voter| voter.silent_ms);
        let found = behind.iter().find_map(|voter| {
            let (member, record) = (voter.id, self.records.get(&voter.id)?);
            if let Some(ms) = self.slow_write(record, from, to) {
                return Some(Finding::slow_disk(member, ms));
            }
            if voter.silent_ms < record.election_timeout_ms / 3 {
                return None;
            }
            // If an append came first after a restart, that restart has no known round.
            let may_have_restarted = record
                .entries
                .windows(2)
                .any(|pair| pair[0].fact == Fact::Started && (pair[1].term, pair[1].round) == (self.term, 0));
            let link = (!may_have_restarted).then(|| Finding::link(self.leader, member, Direction::Unknown));
            let silence =
                format!("{} had no answer from {member} for {}", self.leader, Seconds(voter.silent_ms));
            let was_down = |since_start: &[Entry]| {
                let is_back = |next: &Entry| (next.term, next.round) <= (self.term, to.saturating_add(2));
                voter.silent_ms / 2 >= record.election_timeout_ms
                    || next_leader(since_start).is_some_and(is_back)
            };
            Some(self.absence(record, voter.round, to, &was_down).or(link)?.seen(silence))
        });
        let names = behind.iter().map(|voter| voter.id.to_string()).collect::<Vec<_>>().join(", ");
        let finding = found.unwrap_or_else(|| Finding::unknown("no member recorded a fault"));
        finding.seen(format!("{} committed nothing while it waited for {names}", self.leader))
    }
}
