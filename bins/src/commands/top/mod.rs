//! `raftkv top`: the prefixes and clients that cause the most load. One member is asked, and collects it from the others.

mod view;

use std::process::ExitCode;
use std::time::Duration;

use console::Term;
use etcd::proto::raftkvpb::usage_client::UsageClient;
use etcd::proto::raftkvpb::{TopRequest, TopResponse, top_request};
use raft::clock::{self, Clock, RealClock};
use tokio::task::JoinSet;

use crate::cli::{GlobalArgs, Sort, TopArgs};
use crate::commands::diagnosis::{self, nobody_answers};
use crate::commands::login::{channel, log_in, with_token};
use crate::failure::Failure;
use crate::output::{print, print_json, terminal, write};

const REFRESH: Duration = Duration::from_secs(1);

/// The next endpoint is asked too after this time. A member waits a second for the others.
const NEXT_ENDPOINT_AFTER: Duration = Duration::from_millis(1200);

/// The lines of the screen that are not rows of the two tables.
const OTHER_LINES: u32 = 9;

pub(crate) async fn top(args: &TopArgs, global: &GlobalArgs) -> Result<ExitCode, Failure> {
    let (screen, mut global) = (Term::stdout(), global.clone());
    let is_live = screen.is_term() && !args.once && !global.json;
    let request = || {
        let fitting = is_live.then(|| (u32::from(screen.size().0).saturating_sub(OTHER_LINES) / 2).max(1));
        request(args, args.rows.or(fitting))
    };
    let first = ask(&mut global, request()).await?;
    if !is_live {
        if global.json {
            print_json(&view::json(&first))
        } else {
            print(view::text(&first).trim_end().as_bytes())
        }?;
        return Ok(ExitCode::SUCCESS);
    }
    let (mut text, mut due) = (view::text(&first), RealClock.now() + REFRESH);
    loop {
        draw(&screen, &text)?;
        RealClock.sleep_until(due).await;
        due = RealClock.now() + REFRESH;
        text = match ask(&mut global, request()).await {
            Ok(top) => view::text(&top),
            Err(failure) => {
                // The token may have ended.
                if let Ok(token) = log_in(&global).await {
                    global.token = token;
                }
                format!("trying again: {}", terminal::message(&failure.to_string()))
            }
        };
    }
}

fn request(args: &TopArgs, rows: Option<u32>) -> TopRequest {
    let order = match args.sort {
        Sort::Requests => top_request::Order::Requests,
        Sort::Bytes => top_request::Order::Bytes,
        Sort::Watchers => top_request::Order::Watchers,
        Sort::Stored => top_request::Order::Stored,
    };
    TopRequest { order: order.into(), depth: args.depth.unwrap_or(0), rows_max: rows.unwrap_or(0) }
}

/// Overwrites the screen line by line, which does not flicker. It changes no mode, so Ctrl-C leaves nothing to restore.
fn draw(screen: &Term, text: &str) -> Result<(), Failure> {
    let (height, width) = screen.size();
    let mut frame = "\x1b[H".to_owned();
    for line in text.lines().take(usize::from(height).saturating_sub(1)) {
        frame += &console::truncate_str(line, usize::from(width).saturating_sub(1), "…");
        frame += "\x1b[K\n";
    }
    write(&[frame.as_bytes(), b"\x1b[J"])
}

/// Returns the first answer of an endpoint. That endpoint is asked first the next time.
async fn ask(global: &mut GlobalArgs, request: TopRequest) -> Result<TopResponse, Failure> {
    let (mut asking, mut refusal) = (JoinSet::new(), None);
    let mut endpoints = global.endpoints.clone().into_iter().enumerate();
    loop {
        if let Some((index, endpoint)) = endpoints.next() {
            let mut client = UsageClient::new(channel(global, &endpoint, global.timeout)?);
            let (request, timeout) = (with_token(global, request), global.timeout);
            asking.spawn(
                async move { (index, clock::timeout(&RealClock, timeout, client.top(request)).await) },
            );
        }
        match clock::timeout(&RealClock, NEXT_ENDPOINT_AFTER, asking.join_next()).await {
            Ok(Some(Ok((index, Ok(Ok(top)))))) => {
                global.endpoints.rotate_left(index);
                return Ok(top.into_inner());
            }
            Ok(Some(Ok((index, Ok(Err(status)))))) => {
                let old = "runs an older release, which counts no load";
                refusal = diagnosis::refusal(&global.endpoints[index], &status, old).or(refusal);
            }
            Ok(Some(Ok((index, Err(clock::Elapsed))))) => {
                refusal = refusal.or(Some(diagnosis::too_slow(&global.endpoints[index])));
            }
            Ok(None) => {
                return Err(Failure::NotDone(refusal.unwrap_or_else(|| nobody_answers(&global.endpoints))));
            }
            Ok(Some(_)) | Err(clock::Elapsed) => {}
        }
    }
}
