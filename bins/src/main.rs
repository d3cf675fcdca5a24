//! `raftkv`: the server, a cluster of three on one machine, the client commands, and a benchmark.
//!
//! Results go to stdout; errors and logs to stderr. With `--json`, errors go to stdout too, as `{"error", "outcome"}`.
//! All commands use the same exit codes: 0 success, 1 negative answer, 2 error (nothing was done), 3 unknown outcome.

mod cli;
mod commands;
mod config;
mod environment;
mod etcd_settings;
mod failure;
mod logging;
mod net;
mod output;
mod owner;
mod serve;
mod source;
mod tls;
mod umask;
mod version;

use std::ffi::OsString;
use std::path::Path;
use std::process::ExitCode;

use clap::{CommandFactory, Parser};

use cli::{Cli, Command, GlobalArgs};
use commands::{
    diagnosis, keys, lease, local, login, manual, member, snapshot, status, undo, upgrade, wal, watch,
};
use failure::{Failure, NEGATIVE, NOT_DONE, UNKNOWN};
pub(crate) use logging::log;
use output::terminal;

async fn run(command: Command, global: &mut GlobalArgs) -> Result<ExitCode, Failure> {
    if !matches!(command, Command::Local(_) | Command::Serve(_)) {
        log(global.log_format.unwrap_or_default(), "warn");
    }
    if !command.needs_cluster() {
        return dispatch(command, global).await;
    }
    global.remove_schemes().map_err(Failure::NotDone)?;
    login::ask_for_password(global, &command)?;
    let login = login::log_in(global).await;
    let has_logged_in = global.user.is_some() && login.is_ok();
    let result = match login {
        Ok(token) => {
            global.token = token;
            dispatch(command, global).await
        }
        // Nobody can log in without a leader, and the status that explains this needs no user.
        Err(Failure::Client(error)) if matches!(command, Command::Status) => {
            tracing::warn!("going on without a user: {error}");
            dispatch(command, global).await
        }
        Err(failure) => Err(failure),
    };
    match result {
        // The login has found authentication disabled. A new standby gets the users of its source a moment after its start.
        Err(Failure::Client(error)) if has_logged_in && failure::lacks_user(&error) => Err(Failure::NotDone(
            "authentication was enabled while this command ran; run it again".to_owned(),
        )),
        Err(Failure::Client(error)) => Err(diagnosis::explain(error, global).await),
        result => result,
    }
}

async fn dispatch(command: Command, global: &GlobalArgs) -> Result<ExitCode, Failure> {
    match command {
        Command::Local(args) => local::local(args, global).await,
        Command::Serve(args) => serve::serve(*args, global).await,
        Command::Put(args) => keys::put(args, global).await,
        Command::Get(args) => keys::get(args, global).await,
        Command::Del(args) => keys::del(args, global).await,
        Command::Range(args) => keys::range(args, global).await,
        Command::Txn(args) => keys::txn(args, global).await,
        Command::Watch(args) => watch::watch(args, global).await,
        Command::Compact(args) => keys::compact(args, global).await,
        Command::Undo(args) => undo::undo(args, global).await,
        Command::Status => status::status(global).await,
        Command::Top(args) => commands::top::top(&args, global).await,
        Command::Why(args) => commands::why::why(args, global).await,
        Command::Member(args) => member::member(args, global).await,
        Command::Leader(args) => member::leader(args, global).await,
        Command::Lease(args) => lease::lease(args, global).await,
        Command::Upgrade(args) => upgrade::upgrade(args, global).await,
        Command::Adopt(args) => commands::adopt::adopt(&args, global.json).await,
        Command::Migrate(args) => commands::migrate::migrate(&args, global.json).await,
        Command::Cut(args) => commands::switch::cut(&args, global).await,
        Command::Promote(args) => commands::switch::promote(&args, global).await,
        Command::Manual(args) => manual::manual(&args),
        Command::Wal(args) => wal::wal(args, global),
        Command::Snapshot(args) => snapshot::snapshot(args, global).await,
        Command::Conflict(args) => commands::conflict::conflict(&args, global).await,
        Command::Recover(args) => commands::recover::recover(&args, global.json).await,
        Command::Check(args) => commands::check::check(&args, global.json),
        Command::Bench(args) => commands::bench::bench(args, global).await,
    }
}

/// Prints an error: as one line on stderr, or with `--json` as a document on stdout.
fn report(message: &str, code: u8, json: bool) -> ExitCode {
    // If the output is full or closed, the exit code still reports the outcome.
    if json {
        let outcome = match code {
            NEGATIVE => "negative",
            UNKNOWN => "unknown",
            _ => "not_done",
        };
        let _ = output::print_json(&serde_json::json!({ "error": message, "outcome": outcome }));
    } else {
        logging::write_line(format!("raftkv: {}\n", terminal::message(message)).as_bytes());
    }
    ExitCode::from(code)
}

/// The arguments of this process. A server also takes etcd's environment variables, and its flags with one dash.
/// Under the name `etcd`, this program is a server.
fn arguments() -> Vec<OsString> {
    let mut args: Vec<OsString> = std::env::args_os().collect();
    let is_etcd = args.first().is_some_and(|program| Path::new(program).file_name() == Some("etcd".as_ref()));
    // A subcommand still works, because commands that start nodes run this program with one.
    if is_etcd && args.get(1).is_none_or(|arg| arg.as_encoded_bytes().starts_with(b"-")) {
        args.insert(1, "serve".into());
    }
    if args.get(1).is_none_or(|arg| arg != "serve") {
        return args;
    }
    let variables = std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)));
    cli::as_for_etcd(args, variables, &cli::serve_command())
}

/// Parses the arguments of this process.
fn parse() -> Result<Cli, clap::Error> {
    let args = arguments();
    cli::refuse_proxies(&args)?;
    Cli::try_parse_from(&args).map_err(|error| {
        if !error.use_stderr() {
            return error;
        }
        // The usage names each option that is set, as if it were required. Leave out those from the environment.
        let mut command = Cli::command();
        for option in ["endpoints", "user"] {
            command = command.mut_arg(option, |arg| arg.env(None::<&str>));
        }
        command.try_get_matches_from(args).err().unwrap_or(error)
    })
}

fn main() -> ExitCode {
    environment::remove_empty_variables();
    let code = run_program();
    logging::finish();
    code
}

fn run_program() -> ExitCode {
    let Cli { command, mut global } = match parse() {
        Ok(cli) => cli,
        // The arguments could not be parsed, so look for `--json` by hand.
        Err(error) if error.use_stderr() && std::env::args_os().any(|arg| arg == "--json") => {
            let message = error.to_string();
            return report(message.trim_start_matches("error: ").trim_end(), NOT_DONE, true);
        }
        Err(error) => error.exit(),
    };
    // Man pages and completions are for all users.
    if !matches!(command, Command::Manual(_)) {
        umask::restrict();
    }
    etcd::set_commit(version::COMMIT);
    serve::allocator::keep_memory_small();
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => return report(&format!("cannot start: {error}"), NOT_DONE, global.json),
    };
    let only_reads = command.only_reads();
    let result = runtime.block_on(run(command, &mut global)).map_err(|failure| match failure {
        // The output may have failed after the command has acted.
        Failure::Output(_) if !only_reads => {
            Failure::PartlyDone(format!("{failure}; the command may have been done"))
        }
        other => other,
    });
    // Do not wait for a thread that may still be reading stdin.
    runtime.shutdown_background();
    result.unwrap_or_else(|failure| report(&failure.to_string(), failure.exit_code(), global.json))
}
