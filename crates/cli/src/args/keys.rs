//! The arguments that select keys.

use clap::Args;
use clap::builder::NonEmptyStringValueParser;

#[derive(Debug, Clone, Copy, Args)]
pub struct KeyArgs {
    /// Keys are hexadecimal digits, two per byte, for keys that are not text
    #[arg(long)]
    pub hex_key: bool,
}

/// A range of keys.
#[derive(Debug, Args)]
pub struct RangeArgs {
    /// Only keys that begin with this
    #[arg(long, conflicts_with_all = ["start", "end"])]
    pub prefix: Option<String>,
    /// First key
    #[arg(long)]
    pub start: Option<String>,
    /// End of the range; this key is not included
    #[arg(long)]
    pub end: Option<String>,
    #[command(flatten)]
    pub keys: KeyArgs,
}

pub const KEY_FLAGS: [&str; 4] = ["prefix", "key", "start", "end"];

/// The keys of a slot or a subscription.
#[derive(Debug, Args)]
pub struct KeySetArgs {
    /// The keys that begin with this; '' for all keys; may be repeated
    #[arg(long)]
    pub prefix: Vec<String>,
    /// One key; may be repeated
    #[arg(long, value_parser = NonEmptyStringValueParser::new())]
    pub key: Vec<String>,
    /// First key of a range
    #[arg(long, value_name = "KEY")]
    pub start: Option<String>,
    /// End of the range; this key is not included
    #[arg(long, value_name = "KEY")]
    pub end: Option<String>,
    #[command(flatten)]
    pub keys: KeyArgs,
}
