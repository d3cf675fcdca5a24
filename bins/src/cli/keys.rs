//! Arguments of the commands that read and write keys.

use clap::Args;
use kv::command::LeaseId;

pub(super) const TXN_HELP: &str = r#"Example, which creates the key "lock" unless it exists:

  echo '{"compares": [{"key": "lock", "version": 0}],
         "success": [{"put": {"key": "lock", "value": "me"}}],
         "failure": [{"range": {"key": "lock"}}]}' | raftkv txn

If all compares hold, the operations in "success" are executed, otherwise those in "failure".
  compare:    "key", and one of "value", "version", "create_revision", "mod_revision" and "lease";
              "relation" is "=" (default), "!=", ">" or "<"
  operation:  {"put": {"key": "a", "value": "1"}}, {"delete": RANGE}, {"range": RANGE}, or {"txn": ..}
              with another transaction; a put can also have "lease", and a put or delete "prev_kv": true
  RANGE:      {"key": "a"}, {"key": "a", "end": "b"} (b excluded) or {"prefix": "a"}
Bytes that are not UTF-8 are given in base64, as "key_base64", "value_base64" and so on.
Exit code: 0 if the compares held, 1 if not."#;

#[derive(Debug, Args)]
pub(crate) struct PutArgs {
    /// The key
    pub(crate) key: String,
    /// The value; read from stdin if omitted
    pub(crate) value: Option<String>,
    /// Also print the previous value
    #[arg(long)]
    pub(crate) prev_kv: bool,
    /// Remove the key when this lease ends
    #[arg(long, value_name = "ID")]
    pub(crate) lease: Option<LeaseId>,
    #[command(flatten)]
    pub(crate) write: WriteArgs,
}

/// Options of writes.
#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct WriteArgs {
    /// Use a session: the command is retried when a node fails, and still applied exactly once
    #[arg(long)]
    pub(crate) exactly_once: bool,
}

#[derive(Debug, Args)]
pub(crate) struct GetArgs {
    /// The key
    pub(crate) key: String,
    /// Print exactly the bytes of the value, without a newline after them
    #[arg(long, conflicts_with = "json")]
    pub(crate) raw: bool,
    #[command(flatten)]
    pub(crate) read: ReadArgs,
}

/// Options of reads.
#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct ReadArgs {
    /// Read at this revision
    #[arg(long)]
    pub(crate) revision: Option<u64>,
    /// Let any node answer from its own state, which may be stale
    #[arg(long, conflicts_with = "any")]
    pub(crate) serializable: bool,
    /// Let any member answer a linearizable read; it first asks the leader for the commit index
    #[arg(long)]
    pub(crate) any: bool,
}

#[derive(Debug, Args)]
pub(crate) struct DelArgs {
    /// The key, or the first key
    pub(crate) key: String,
    /// Remove all keys from KEY up to but not including this one
    #[arg(conflicts_with = "prefix")]
    pub(crate) end: Option<String>,
    /// Remove all keys that begin with KEY
    #[arg(long)]
    pub(crate) prefix: bool,
    /// Also print the deleted pairs
    #[arg(long)]
    pub(crate) prev_kv: bool,
    #[command(flatten)]
    pub(crate) write: WriteArgs,
}

#[derive(Debug, Args)]
pub(crate) struct RangeArgs {
    /// The first key; all keys if omitted
    pub(crate) start: Option<String>,
    /// The first key after the range
    #[arg(conflicts_with = "prefix")]
    pub(crate) end: Option<String>,
    /// All keys that begin with START
    #[arg(long)]
    pub(crate) prefix: bool,
    /// Print at most this many pairs
    #[arg(long, default_value_t = 0, hide_default_value = true)]
    pub(crate) limit: u64,
    /// Print keys only
    #[arg(long)]
    pub(crate) keys_only: bool,
    /// Print only the number of keys
    #[arg(long)]
    pub(crate) count_only: bool,
    #[command(flatten)]
    pub(crate) read: ReadArgs,
}

#[derive(Debug, Args)]
#[command(after_help = TXN_HELP)]
pub(crate) struct TxnArgs {
    #[command(flatten)]
    pub(crate) write: WriteArgs,
}

#[derive(Debug, Args)]
pub(crate) struct CompactArgs {
    /// The oldest revision to keep
    pub(crate) revision: u64,
}
