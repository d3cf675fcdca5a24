//! The one loop of a member's process.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::Supervisor;
use super::decide::TwinVerdict;
use super::error::{Failure, PrepareError};
use super::intent::Intent;
use super::monitor::Ending;
use super::prepare::prepare;
use super::program::{Program, StopCause};
use crate::node::{Environment, NodeOptions, StopReason};

/// Runs a member until `stop` completes, its node fails, or it is removed for good. With self-healing, a removed member that is still
/// listed is followed by a new one.
///
/// # Errors
/// The member does not start, or halts after a split brain. Its files stay in place.
pub async fn run<P: Program>(
    intent: Intent,
    mut options: NodeOptions,
    environment: &Environment,
    program: &P,
    stop: impl Future<Output = ()>,
) -> Result<Arc<StopReason>, Failure<P::Error>> {
    let mut stop = pin!(stop);
    // A verdict on the files that are read here must never reach a volume that is mounted over them later.
    let _pin = environment.disk.pin_dir(&options.data_dir);
    let supervisor = tokio::select! {
        biased;
        () = &mut stop => return Ok(stopped_early()),
        prepared = Box::pin(prepare(intent, &mut options, environment, program)) => prepared.map_err(Failure::Prepare)?,
    };
    tokio::select! {
        biased;
        () = &mut stop => return Ok(stopped_early()),
        checked = Box::pin(supervisor.refuse_start_beside_twin()) => checked?,
    }
    program.prepared(&options);
    loop {
        supervisor.voter_target.election_hold.set(true);
        let node = tokio::select! {
            biased;
            () = &mut stop => return Ok(stopped_early()),
            started = Box::pin(start(&supervisor, &options, program)) => started?,
        };
        let raft = P::raft(&node).clone();
        let verdict = tokio::select! {
            biased;
            verdict = Box::pin(supervisor.search_before_leading(&raft)) => verdict,
            () = &mut stop => return Ok(program.shut_down(node, StopCause::Requested).await),
        };
        if !matches!(verdict, TwinVerdict::Start) {
            drop(raft);
            let reason = program.shut_down(node, StopCause::Departure).await;
            Box::pin(supervisor.follow_verdict(verdict)).await?;
            return Ok(reason);
        }
        program.started(&node);
        let ending = tokio::select! {
            biased;
            ending = supervisor.watch(&raft, Some(P::leader(&node)), program.serve(&node)) => ending,
            () = &mut stop => return Ok(program.shut_down(node, StopCause::Requested).await),
        };
        let departure = match ending {
            Ending::Stopped(reason) => return Ok(reason),
            Ending::Departs(departure) => departure,
        };
        let mut departing =
            pin!(supervisor.depart(departure, raft, program.shut_down(node, StopCause::Departure)));
        let starts_again = tokio::select! {
            biased;
            starts_again = &mut departing => starts_again?,
            () = &mut stop => {
                supervisor.is_stopping.store(true, Ordering::Relaxed);
                departing.await?
            }
        };
        if !starts_again {
            return Ok(Arc::new(StopReason::Removed));
        }
        if supervisor.is_stopping() {
            return Ok(stopped_early());
        }
    }
}

async fn start<P: Program>(
    supervisor: &Supervisor,
    options: &NodeOptions,
    program: &P,
) -> Result<P::Node, Failure<P::Error>> {
    let start_node = |options| async {
        program.start(options, Arc::clone(&supervisor.voter_target)).await.map_err(Failure::Node)
    };
    if supervisor.heals() {
        supervisor.discover(options, start_node).await
    } else {
        supervisor.check_before_start().await?;
        let starting = start_node(options.clone());
        let Some(list) = supervisor.founders_list.clone() else { return starting.await };
        tokio::select! {
            biased;
            started = starting => started,
            () = list.until_changed(supervisor) => Err(Failure::Prepare(PrepareError::PartialList)),
        }
    }
}

fn stopped_early() -> Arc<StopReason> {
    tracing::info!("stopped before the node was up");
    Arc::new(StopReason::Shutdown)
}
