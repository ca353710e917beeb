//! The arguments of `txn`, `incr` and `prepare`.

use std::path::PathBuf;

use clap::Args;
use understudy_types::GlobalId;

use crate::args::{KeyArgs, Ttl, WriteArgs};

const GRAMMAR: &str = "\
A transaction is a list of steps. Each key and each value is one argument.

Steps:
  get KEY
  get-prefix PREFIX [limit N] [reverse] [keys-only]
  count-prefix PREFIX
  put KEY VALUE [ttl DURATION | lease ID | keep-expiry] [previous]
  delete KEY [previous]
  delete-prefix PREFIX [limit N] [previous]
  incr KEY [BY] [ttl DURATION]
  if COMPARE [and COMPARE]... then STEP... [else STEP...] [end]

Compares, with the relations eq ne lt le gt ge, or = != < <= > >=:
  exists KEY                   missing KEY
  value KEY RELATION TEXT      number KEY RELATION N
  version KEY RELATION POS     created KEY RELATION LSN
  writes KEY RELATION N        lease KEY RELATION ID
  count-prefix PREFIX RELATION N

Every compare has a form with -prefix, and every -prefix PREFIX has a form -range START END.
The exit code is 3 if the transaction is one \"if\" whose compares do not hold.

Examples:
  understudy txn put a 1 put b 2 delete c
  understudy txn if number stock gt 0 then incr stock -1 put order/17 paid else get stock
  echo '[\"put\", \"logo\", {\"base64\": \"iVBORw==\"}]' | understudy txn --file -";

#[derive(Debug, Args)]
#[command(after_help = GRAMMAR)]
pub struct TxnArgs {
    /// The compares and steps; write -- before them if a key or a value begins with -
    #[arg(value_name = "WORD", required_unless_present = "file")]
    pub words: Vec<String>,
    /// Read the words from a JSON array in a file, or on standard input with -
    #[arg(long, value_name = "PATH", conflicts_with = "words")]
    pub file: Option<PathBuf>,
    /// Allow a step that deletes all keys
    #[arg(long)]
    pub yes: bool,
    #[command(flatten)]
    pub keys: KeyArgs,
    #[command(flatten)]
    pub write: WriteArgs,
}

#[derive(Debug, Args)]
pub struct IncrArgs {
    /// The key of the counter; a missing key counts as 0
    pub key: String,
    /// What to add; may be negative
    #[arg(default_value_t = 1)]
    pub by: i64,
    /// If this creates the key, delete it after this time
    #[arg(long, value_name = "DURATION")]
    pub ttl: Option<Ttl>,
    #[command(flatten)]
    pub keys: KeyArgs,
    #[command(flatten)]
    pub write: WriteArgs,
}

#[derive(Debug, Args)]
#[command(after_help = "\
`understudy txn --help` lists the compares and steps. If the compares do not hold, nothing is prepared, and
the exit code is 3.

Example:
  understudy prepare transfer-1 if number account/ada ge 30 then incr account/ada -30
  understudy prepared commit transfer-1")]
pub struct PrepareArgs {
    /// A name of 1 to 199 bytes that no other prepared transaction has
    pub global_id: GlobalId,
    #[command(flatten)]
    pub txn: TxnArgs,
}
