//! `raftkv member` and `raftkv leader`: membership, leadership and lease-based reads.
//!
//! | file | content |
//! |---|---|
//! | `view.rs` | the cluster as its leader sees it |
//! | `names.rs` | members by name and by etcd's id |
//! | `change.rs` | a membership change, step by step |
//!
//! Changes are safe by default. A new node must answer at its address before anything changes, joins as a learner, and
//! votes once it has caught up. Every change of voters prints how many may fail before and after it, and is refused if
//! too few of the new voters answer. Each change names the configuration that it is based on, so that one of two
//! concurrent operators is refused. All commands can be repeated: they do only what is missing.

mod change;
mod names;
mod view;

use std::process::ExitCode;

use kv::client::NewMember;
use kv::wire::{Contact, MemberRole};
use raft::address::overlap;
use raft::clock::{Clock, RealClock};
use raft::core::{Change, Lease, Member, NodeId, Reason};
use serde_json::json;

use crate::cli::{
    AddArgs, GlobalArgs, LeaderArgs, LeaderCommand, LeaderLeaseArgs, LeaderLeaseCommand, MemberArgs,
    MemberCommand, MemberIdArgs, PromoteArgs, ReplaceArgs, UpdateArgs,
};
use crate::commands::answers::refuse_two_clusters;
use crate::commands::{client, health, process_seed, yes_if};
use crate::config::{Addresses, MemberFlag};
use crate::failure::Failure;
use crate::output::json::json_id;
use crate::output::{print, print_json};

use change::{Changing, Reads, Verdict, is_nothing};
use view::{View, client_address};

pub(crate) use names::Names;
pub(crate) use view::{lease_json, lease_text};

pub(crate) async fn member(args: MemberArgs, global: &GlobalArgs) -> Result<ExitCode, Failure> {
    refuse_two_clusters(global).await?;
    match args.command {
        MemberCommand::List => list(global).await,
        MemberCommand::Add(args) => add(args, global).await,
        MemberCommand::Promote(args) => promote(args, global).await,
        MemberCommand::Demote(args) => demote(args, global).await,
        MemberCommand::Remove(args) => remove(args, global).await,
        MemberCommand::Replace(args) => replace(args, global).await,
        MemberCommand::Update(args) => update(args, global).await,
    }
}

async fn list(global: &GlobalArgs) -> Result<ExitCode, Failure> {
    let view = View::of(&client(global, process_seed())?).await?;
    let view = view.with_etcd_ids(global).await.with_reports(global).await;
    if global.json {
        print_json(&view.json())?;
    } else {
        print(view.table().trim_end().as_bytes())?;
    }
    Ok(ExitCode::SUCCESS)
}

fn refused(reason: Reason) -> Failure {
    Failure::NotDone(reason.to_string())
}

/// Whether these addresses lead to the member. The cluster may list them as URLs, and has no client address before the member has run.
fn is_at(member: &Member, addresses: &Addresses) -> bool {
    let client = client_address(member);
    overlap(&member.address, &addresses.peer) && (client.is_empty() || overlap(&client, &addresses.client))
}

/// Adds a learner unless it is a member already. Returns the view afterwards.
async fn add_learner(
    changing: &Changing,
    view: View,
    new: &MemberFlag,
    joining: bool,
) -> Result<View, Failure> {
    let MemberFlag { id, addresses } = new;
    let id = NodeId(*id);
    if view.role(id).is_some() {
        return Ok(view);
    }
    let (peer, client) = (addresses.peer.clone(), addresses.client.clone());
    let member = NewMember { id, peer, client, joining };
    let result = changing.client.add_member(member, Some(view.membership.index)).await;
    changing.made(result, |view| view.role(id).is_some()).await?;
    changing.settled_view().await
}

/// Refuses a new member whose id is or was used by another.
fn check_new(view: &View, new: &MemberFlag) -> Result<(), Failure> {
    let id = NodeId(new.id);
    if view.is_removed(id) {
        return Err(refused(Reason::IdUsed(id)));
    }
    if view.role(id).is_some() && !view.member(id).is_some_and(|known| is_at(known, &new.addresses)) {
        return Err(Failure::NotDone(format!(
            "member {} is in the cluster already; choose another id, or change that member with `raftkv member update` or `raftkv member promote`",
            id.0
        )));
    }
    Ok(())
}

async fn add(args: AddArgs, global: &GlobalArgs) -> Result<ExitCode, Failure> {
    let id = NodeId(args.member.id);
    let mut changing = Changing::new(&args.change, global)?;
    let view = changing.settled_view().await?;
    check_new(&view, &args.member)?;
    if view.role(id).is_none() {
        let member = Member::default();
        let changes = [Change::AddLearner { id, member, joining: !args.learner }];
        if let Verdict::Stop { safe } = changing.plan(&view, &changes, Some(id))? {
            changing.print_plan()?;
            return Ok(yes_if(safe));
        }
    }
    if view.role(id) == Some(MemberRole::Voter) && !view.health().members.contains_key(&id) {
        eprintln!(
            "raftkv: member {} is a voter already, but does not answer; if it has lost its disk, give it a new id with `raftkv member replace`",
            id.0
        );
    }
    let view = add_learner(&changing, view, &args.member, !args.learner).await?;
    // A dry run gets here only if the member exists already.
    let wait = if args.change.dry_run { std::time::Duration::ZERO } else { args.wait.wait };
    let deadline = RealClock.now() + wait;
    let state = match view.role(id) {
        Some(MemberRole::Learner) if args.learner => "is a learner",
        Some(MemberRole::Learner) => {
            return Err(Failure::Negative(format!(
                "member {0} is a learner, and stays one; `raftkv member promote {0}` makes it a voter",
                id.0
            )));
        }
        Some(MemberRole::Joining) if args.learner => return Err(is_joining(id)),
        Some(MemberRole::Joining) if wait.is_zero() => "is joining",
        _ => {
            if !wait.is_zero() {
                changing.wait_for_vote(id, wait).await?;
            }
            let not_yet = "votes, but does not answer reads yet; `raftkv status` says why";
            match changing.wait_for_reads(id, deadline.since(RealClock.now())).await? {
                Reads::Answered if reports_its_health(&args.member, global).await => "is a voter",
                Reads::Answered | Reads::Unknown => "votes, but does not report whether it answers reads",
                Reads::NotYet if wait.is_zero() => not_yet,
                Reads::NotYet => return Err(Failure::Negative(format!("member {} {not_yet}", id.0))),
            }
        }
    };
    changing.print_done(&format!("member {} {state}", id.0)).await?;
    Ok(ExitCode::SUCCESS)
}

/// The failure of a command that is to keep `id` from voting, although it is joining.
fn is_joining(NodeId(id): NodeId) -> Failure {
    Failure::NotDone(format!(
        "member {id} is joining, and gets a vote by itself; demote it once it votes, or remove it"
    ))
}

/// Returns false if the member answers, but lacks the call for health, as 0.3.0 does. The others take it for healthy as soon as it has the log.
///
/// Returns true, with a warning, if nobody answers at its client address. That may be mistyped, or only out of reach from here.
async fn reports_its_health(new: &MemberFlag, global: &GlobalArgs) -> bool {
    let address = &new.addresses.client;
    let Some(reports) = health::reports(std::slice::from_ref(address), global).await else { return false };
    if reports.is_empty() {
        eprintln!(
            "raftkv: member {} does not answer at {address}; if that is wrong, correct it with `raftkv member update`",
            new.id
        );
    }
    true
}

async fn promote(args: PromoteArgs, global: &GlobalArgs) -> Result<ExitCode, Failure> {
    let mut changing = Changing::new(&args.change, global)?;
    let id = names::resolve(&args.id, &changing.client, global).await?;
    let mut view = changing.settled_view().await?;
    match view.role(id) {
        None => return Err(refused(Reason::NotMember(id))),
        Some(MemberRole::Voter) => return Err(refused(Reason::AlreadyVoter(id))),
        Some(_) => {}
    }
    let changes = vec![Change::Promote(id)];
    if let Verdict::Stop { safe } = changing.plan(&view, &changes, None)? {
        changing.print_plan()?;
        return Ok(yes_if(safe));
    }
    if !args.change.force {
        match changing.wait_for_learner(id, args.wait.wait).await? {
            Some(later) => view = later,
            None => return Err(changing.still_behind(id, "run the command again later").await),
        }
    }
    if view.role(id) != Some(MemberRole::Voter) {
        let made = |view: &View| view.role(id) == Some(MemberRole::Voter);
        changing.make(&view, changes, made).await?;
    }
    changing.print_done(&format!("member {} is a voter", id.0)).await?;
    Ok(ExitCode::SUCCESS)
}

async fn demote(args: MemberIdArgs, global: &GlobalArgs) -> Result<ExitCode, Failure> {
    let mut changing = Changing::new(&args.change, global)?;
    let id = names::resolve(&args.id, &changing.client, global).await?;
    let view = changing.settled_view().await?;
    match view.role(id) {
        None => return Err(refused(Reason::NotMember(id))),
        Some(MemberRole::Learner) => {
            changing.print_done(&format!("member {} is a learner already", id.0)).await?;
            return Ok(ExitCode::SUCCESS);
        }
        Some(MemberRole::Joining) => return Err(is_joining(id)),
        Some(_) => {}
    }
    let changes = vec![Change::Demote(id)];
    if let Verdict::Stop { safe } = changing.plan(&view, &changes, None)? {
        changing.print_plan()?;
        return Ok(yes_if(safe));
    }
    changing.make(&view, changes, |view| view.role(id) == Some(MemberRole::Learner)).await?;
    changing.print_done(&format!("member {} is a learner", id.0)).await?;
    Ok(ExitCode::SUCCESS)
}

async fn remove(args: MemberIdArgs, global: &GlobalArgs) -> Result<ExitCode, Failure> {
    let mut changing = Changing::new(&args.change, global)?;
    let id = names::resolve(&args.id, &changing.client, global).await?;
    let view = changing.settled_view().await?;
    if view.role(id).is_none() {
        if view.is_removed(id) {
            changing.print_done(&format!("member {} is removed already", id.0)).await?;
            return Ok(ExitCode::SUCCESS);
        }
        return Err(refused(Reason::NotMember(id)));
    }
    let changes = vec![Change::Remove(id)];
    if let Verdict::Stop { safe } = changing.plan(&view, &changes, None)? {
        changing.print_plan()?;
        return Ok(yes_if(safe));
    }
    changing.make(&view, changes, |view| view.role(id).is_none()).await?;
    changing.print_done(&format!("member {} is removed", id.0)).await?;
    Ok(ExitCode::SUCCESS)
}

async fn replace(args: ReplaceArgs, global: &GlobalArgs) -> Result<ExitCode, Failure> {
    let mut changing = Changing::new(&args.change, global)?;
    let (old, new) = (names::resolve(&args.old, &changing.client, global).await?, NodeId(args.new.id));
    if old == new {
        return Err(Failure::NotDone("the new member needs a new id: ids are never reused".to_owned()));
    }
    let view = changing.settled_view().await?;
    check_new(&view, &args.new)?;
    let done = format!("member {} replaced member {}", new.0, old.0);
    match (view.role(old), view.role(new)) {
        (None, Some(MemberRole::Voter)) if view.is_removed(old) => {
            changing.print_done(&done).await?;
            return Ok(ExitCode::SUCCESS);
        }
        // The cluster no longer knows whether the old member had a vote.
        (None, Some(MemberRole::Learner)) if view.is_removed(old) => {
            return Err(Failure::Negative(format!(
                "member {0} is removed already, and member {1} is a learner; if it is to vote, run `raftkv member promote {1}`",
                old.0, new.0
            )));
        }
        (None, _) => return Err(refused(Reason::NotMember(old))),
        _ => {}
    }
    let Addresses { peer, client } = &args.new.addresses;
    if view.member(old).is_some_and(|it| overlap(&it.address, peer) || overlap(&client_address(it), client)) {
        return Err(Failure::NotDone(format!(
            "member {0} has that address, and two members cannot share one: run `raftkv member remove {0}`, and then `raftkv member add`",
            old.0
        )));
    }
    let awaited = match view.role(new) {
        Some(MemberRole::Voter) => {
            eprintln!("raftkv: member {} votes already, so this only removes member {}", new.0, old.0);
            None
        }
        // A dry run judges a member that is added already as it is now.
        Some(_) if args.change.dry_run => None,
        // The command waits for it, and then checks again.
        _ => Some(new),
    };
    if let Verdict::Stop { safe } = changing.plan(&view, &steps(&view, old, new), awaited)? {
        changing.print_plan()?;
        return Ok(yes_if(safe));
    }
    // It stays a learner until it replaces the old member in one change.
    let view = add_learner(&changing, view, &args.new, false).await?;
    let view = match view.role(new) {
        Some(MemberRole::Voter) => view,
        _ => match changing.wait_for_learner(new, args.wait.wait).await? {
            Some(view) => view,
            None => return Err(changing.still_behind(new, "run the command again later").await),
        },
    };
    let changes = steps(&view, old, new);

    let made = |view: &View| view.role(old).is_none() && view.role(new).is_some();
    changing.make(&view, changes, made).await?;
    changing.print_done(&done).await?;
    Ok(ExitCode::SUCCESS)
}

/// The changes that replace `old` by `new`, which takes the role of `old`.
fn steps(view: &View, old: NodeId, new: NodeId) -> Vec<Change> {
    let mut steps = vec![Change::Remove(old)];
    if view.role(old) == Some(MemberRole::Voter) && view.role(new) != Some(MemberRole::Voter) {
        steps.push(Change::Promote(new));
    }
    steps
}

async fn update(args: UpdateArgs, global: &GlobalArgs) -> Result<ExitCode, Failure> {
    let (member, addresses) = args.member;
    let client = client(global, process_seed())?;
    let id = names::resolve(&member, &client, global).await?;
    let view = View::of(&client).await?;
    let (Some(_), Some(known)) = (view.role(id), view.member(id)) else {
        return Err(refused(Reason::NotMember(id)));
    };
    if known.address != addresses.peer
        && let Some(owner) = view.answering_at(&addresses.peer).find(|owner| *owner != id)
    {
        return Err(Failure::NotDone(format!(
            "the address {} belongs to member {}, which runs; correct it, or stop that member first",
            addresses.peer, owner.0
        )));
    }
    // A member that etcdctl has added records its client address when it first runs.
    let has_run = known.incarnation != 0;
    let contact = Contact { client: addresses.client.clone(), ..Contact::of(known) };
    let member = Member {
        incarnation: known.incarnation,
        address: addresses.peer.clone(),
        context: if has_run { contact.to_context() } else { known.context.clone() },
    };
    if member != *known {
        let changes = vec![Change::Update { id, member }];
        client.change_members(changes, Some(view.membership.index)).await?;
    }
    if global.json {
        let view = View::of(&client).await?.with_etcd_ids(global).await;
        print_json(&view.with_reports(global).await.json())?;
    } else {
        let Addresses { peer, client } = addresses;
        let text = if has_run {
            format!("member {} serves peers at {peer} and clients at {client}", id.0)
        } else {
            format!("member {} is expected at {peer}, and records its client address when it starts", id.0)
        };
        print(text.as_bytes())?;
    }
    Ok(ExitCode::SUCCESS)
}

pub(crate) async fn leader(args: LeaderArgs, global: &GlobalArgs) -> Result<ExitCode, Failure> {
    refuse_two_clusters(global).await?;
    let args = match args.command {
        LeaderCommand::Transfer(args) => args,
        LeaderCommand::Lease(args) => return lease(args, global).await,
    };
    let client = client(global, process_seed())?;
    let to = match &args.to {
        Some(member) => Some(names::resolve(member, &client, global).await?),
        None => None,
    };
    let leader = client.transfer_leader(to).await?;
    if let Some(to) = to.filter(|to| *to != leader) {
        return Err(Failure::NotDone(format!(
            "member {} was elected instead of member {}; try again",
            leader.0, to.0
        )));
    }
    if global.json {
        print_json(&json!({ "leader": json_id(leader.0) }))?;
    } else {
        print(format!("member {} leads", leader.0).as_bytes())?;
    }
    Ok(ExitCode::SUCCESS)
}

async fn lease(args: LeaderLeaseArgs, global: &GlobalArgs) -> Result<ExitCode, Failure> {
    let client = client(global, process_seed())?;
    let changed = match args.command {
        LeaderLeaseCommand::Show => client.membership().await,
        LeaderLeaseCommand::Off => client.set_lease(None).await,
        LeaderLeaseCommand::On(on) => {
            let lease = Lease { duration_ms: on.duration_ms, drift_ppm: on.drift_ppm };
            client.set_lease(Some(lease)).await
        }
    };
    let membership = match changed {
        // The setting was the same before.
        Err(error) if is_nothing(&error) => client.membership().await?,
        changed => changed?,
    };
    let lease = membership.configuration.lease;
    if global.json {
        print_json(&json!({ "lease": lease_json(lease) }))?;
    } else {
        print(lease_text(lease).as_bytes())?;
    }
    Ok(ExitCode::SUCCESS)
}

#[cfg(test)]
mod tests;
