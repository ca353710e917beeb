//! The arguments of `understudy load`.

use std::path::PathBuf;

use clap::{Args, ValueEnum};
use understudy_types::DurabilityLevel;

use super::encoding::Encodings;

#[derive(Debug, Args)]
#[command(after_help = LOAD_HELP)]
pub struct LoadArgs {
    /// Files to load; - is standard input
    #[arg(required = true, value_name = "FILE")]
    pub files: Vec<PathBuf>,
    /// Input format; auto detects it from the content of each file
    #[arg(long, value_enum, ignore_case = true, default_value_t = Format::Auto)]
    pub format: Format,
    #[command(flatten)]
    pub encodings: Encodings,
    /// Load what is refused otherwise, because it may not be what the source had; comma separated
    #[arg(long, value_enum, value_name = "WHAT", value_delimiter = ',')]
    pub allow: Vec<Risk>,
    /// Prefix of every key; {pass} is replaced by the number of the pass, {file} by the name of the file
    #[arg(long, default_value = "")]
    pub prefix: String,
    /// Maximum number of parallel commits
    #[arg(long, value_name = "N", default_value_t = 64, value_parser = clap::value_parser!(u16).range(1..=4096))]
    pub in_flight: u16,
    /// Records per commit; a batch that is too large is refused [default: up to 1000, as many as have arrived]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=100_000))]
    pub batch: Option<u32>,
    /// Skip keys that exist already, instead of overwriting their values
    #[arg(long, conflicts_with = "batch")]
    pub if_absent: bool,
    /// Maximum number of records per second; 0 means no limit
    #[arg(long, value_name = "N", default_value_t = 0)]
    pub rate: u32,
    /// How often to load the files; 0 repeats until a signal arrives
    #[arg(long, value_name = "N", default_value_t = 1)]
    pub passes: u64,
    /// Write a JSON line to this file for each record when it is acknowledged
    #[arg(long, value_name = "PATH")]
    pub acks: Option<PathBuf>,
    /// Durability level: off, local, remote_write, on or remote_apply [default: the user's, or the cluster's]
    #[arg(long, value_name = "LEVEL")]
    pub durability: Option<DurabilityLevel>,
}

const LOAD_HELP: &str = "\
Formats:
  jsonl   objects {\"key\": \"...\", \"value\": \"...\"}, one per line, indented or in an array; a value that is not a
          string is stored as its JSON text; also the output of dump, scan -o json and etcdctl get -w json
  csv     a table with commas, semicolons or tabs, whose header names the columns key and value
  deb822  Debian control files: the key of a stanza is pkg/<Package>/<Version>/<Architecture>, with - for a missing
          field; the value is the stanza without comments
  psql, psql-csv
          what \\copy writes as text or as CSV: a header that names key and value, or just these two columns
  consul  the output of consul kv export

A record with ttl_ms expires that many milliseconds after it is loaded.

Values of --allow:
  lost-expiry    keys with a lease of etcd or a session of Consul never expire
  empty-values   NULL of psql, and the keys of etcdctl --keys-only, get an empty value
  incomplete     the output of etcdctl --limit, and a last row of psql without its line end
  header-rows    a row that looks like a header is a record

Use key_base64 or value_base64 for bytes that are not text. A file may be UTF-8 or UTF-16, and compressed by gzip,
zstd or zip. Dumps and compressed files are checked before anything is loaded, or at their end if they come through a pipe.

Existing keys are overwritten, unless --if-absent is given; other keys stay as they are. After an interruption, load the
same files again.

The load ends at the first record that is invalid or refused. Records acknowledged before that are stored, and the
summary at the end counts them exactly. SIGINT and SIGTERM end the load in the same way.

A line of --acks has key, value_crc32c, request_id, node_id, timeline, lsn, already_done and t_ms (Unix time). If
already_done is true, the position is that of an earlier attempt, which may be on an earlier timeline. node_id
is null if the commit has set a TTL.";

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Format {
    Auto,
    #[value(alias = "json", alias = "ndjson")]
    Jsonl,
    #[value(alias = "tsv")]
    Csv,
    Deb822,
    #[value(alias = "psql-text")]
    Psql,
    PsqlCsv,
    Consul,
}

/// A way in which the loaded records may differ from what their source had.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Risk {
    LostExpiry,
    EmptyValues,
    Incomplete,
    HeaderRows,
}
