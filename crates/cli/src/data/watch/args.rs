//! The arguments of `understudy watch`.

use clap::Args;
use understudy_types::{Position, ReplicationName};

use crate::args::{KeyArgs, parse_position};
use crate::exit::UsageError;

#[derive(Debug, Args)]
#[command(after_help = "\
Each change is one line that begins with the position of its commit. To continue later, give --from the last
position of which you have processed all lines. With -o json, each commit is one line, and a line without
changes tells how far the watch has come.

With --slot, the cluster remembers the position. What is written to standard output is confirmed about once a
second, and at the end. After a crash or a closed pipe, the next watch repeats what was not confirmed.

Examples:
  understudy watch config/
  understudy slot create search --prefix shop/ && understudy watch --slot search -o json")]
pub struct WatchArgs {
    /// Watch the keys that begin with this; '' for all keys
    #[arg(required_unless_present_any = ["slot", "prefix_flag"])]
    pub prefix: Option<String>,
    /// Accepted before or after PREFIX, as for scan and delete
    #[arg(long = "prefix", value_name = "PREFIX", num_args = 0..=1, conflicts_with = "slot")]
    pub prefix_flag: Option<Option<String>>,
    /// Watch the keys of this logical slot, and continue where its last watch has ended
    #[arg(long, value_name = "NAME", conflicts_with_all = ["prefix", "from", "previous", "hex_key"])]
    pub slot: Option<ReplicationName>,
    /// Begin after this position, as this or another command has printed it [default: now]
    #[arg(long, value_name = "POSITION", value_parser = parse_position)]
    pub from: Option<Position>,
    /// Also print the value that each change has replaced
    #[arg(long)]
    pub previous: bool,
    /// Exit after this number of commits [default: no limit]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub limit: Option<u64>,
    #[command(flatten)]
    pub keys: KeyArgs,
}

impl WatchArgs {
    pub fn one_prefix(&self) -> Result<String, UsageError> {
        let prefix = self.prefix.clone().xor(self.prefix_flag.clone().flatten());
        prefix.ok_or_else(|| UsageError("give one prefix; '' means all keys".to_owned()))
    }
}
