//! The rows of the comparison: what each measures, on which systems, and its goal.

use std::fmt;

use clap::ValueEnum;
use serde::Serialize;

use crate::deployment::Fault;
use crate::meter::Measurement;

/// The clients of all rows that do not name another number.
pub const CLIENTS: usize = 64;
pub const CLIENTS_MAX: usize = 256;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum System {
    Understudy,
    /// The server of --baseline
    Baseline,
    Postgres,
    Etcd,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Row {
    /// The median latency of one client's commits
    Latency,
    /// Commits of 64 clients
    Commits,
    /// Commits of 256 clients
    ManyCommits,
    /// Linearizable reads of 64 clients
    Reads,
    /// Many commits in flight on one stream
    StreamCommits,
    /// Many linearizable reads in flight on one stream
    StreamReads,
    /// From SIGSTOP of the primary to the next write
    Freeze,
    /// etcd's API: puts of 64 clients
    EtcdPuts,
    /// etcd's API: Kubernetes' update transactions of 64 clients
    EtcdUpdates,
    /// etcd's API: linearizable ranges of 64 clients
    EtcdRanges,
    /// etcd's API: from a put to its event on every node
    EtcdWatch,
    /// etcd's API: a paged list of all keys
    EtcdList,
    /// etcd's API: from SIGKILL of the primary to the next write
    EtcdKill,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Workload {
    Commits { connections: usize, clients: usize },
    Reads { connections: usize, clients: usize },
    EtcdPuts,
    EtcdUpdates,
    EtcdRanges,
    EtcdWatch,
    EtcdList,
    Pause(Fault),
}

/// The least rate or the longest time of Understudy.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Goal {
    /// A multiple of that system's rate.
    Rate(f64, System),
    /// A multiple of that system's time.
    Time(f64, System),
    Milliseconds(f64),
}

impl Row {
    pub fn what(self) -> &'static str {
        match self {
            Self::Latency => "1 client, median latency of a commit, ms",
            Self::Commits => "64 clients, commits a second",
            Self::ManyCommits => "256 clients, commits a second",
            Self::Reads => "64 clients, linearizable reads a second",
            Self::StreamCommits => "one stream, commits a second",
            Self::StreamReads => "one stream, linearizable reads a second",
            Self::Freeze => "from SIGSTOP of the primary to the next write, ms",
            Self::EtcdPuts => "64 clients, puts a second",
            Self::EtcdUpdates => "64 clients, Kubernetes' updates a second",
            Self::EtcdRanges => "64 clients, linearizable ranges a second",
            Self::EtcdWatch => "from a put to its event on every node, median, ms",
            Self::EtcdList => "a list of all keys in pages of 500, ms",
            Self::EtcdKill => "from SIGKILL of the primary to the next write, ms",
        }
    }

    pub fn goal(self) -> Goal {
        match self {
            Self::Latency => Goal::Time(0.6, System::Postgres),
            Self::Commits => Goal::Rate(2.5, System::Postgres),
            Self::ManyCommits => Goal::Rate(3.5, System::Postgres),
            Self::Reads => Goal::Rate(4.0, System::Etcd),
            Self::StreamCommits => Goal::Rate(10.0, System::Postgres),
            Self::StreamReads => Goal::Rate(2.0, System::Postgres),
            Self::Freeze => Goal::Milliseconds(400.0),
            Self::EtcdPuts | Self::EtcdUpdates | Self::EtcdRanges => Goal::Rate(3.0, System::Etcd),
            Self::EtcdWatch | Self::EtcdList => Goal::Time(1.0, System::Etcd),
            Self::EtcdKill => Goal::Time(0.1, System::Etcd),
        }
    }

    /// The rate, or the median time in milliseconds.
    pub fn figure(self, measurement: &Measurement) -> f64 {
        match self.goal() {
            Goal::Rate(..) => measurement.figures.per_second,
            Goal::Time(..) | Goal::Milliseconds(_) => measurement.figures.p50_us / 1e3,
        }
    }

    pub fn uses_etcd_api(self) -> bool {
        self >= Self::EtcdPuts
    }

    pub fn changes_the_primary(self) -> bool {
        matches!(self, Self::Freeze | Self::EtcdKill)
    }

    pub fn applies_to(self, system: System) -> bool {
        match system {
            System::Understudy | System::Baseline => true,
            System::Postgres => !self.uses_etcd_api() && !self.changes_the_primary(),
            System::Etcd => !matches!(self, Self::StreamCommits | Self::StreamReads),
        }
    }

    /// A stream has `in_flight` calls. It is compared with 64 clients of PostgreSQL.
    pub fn workload(self, system: System, in_flight: usize) -> Workload {
        let (connections, clients) = match self {
            Self::Latency => (1, 1),
            Self::ManyCommits => (CLIENTS_MAX, CLIENTS_MAX),
            Self::StreamCommits | Self::StreamReads if system != System::Postgres => (1, in_flight),
            Self::Commits | Self::Reads | Self::StreamCommits | Self::StreamReads => (CLIENTS, CLIENTS),
            Self::Freeze => return Workload::Pause(Fault::Freeze),
            Self::EtcdPuts => return Workload::EtcdPuts,
            Self::EtcdUpdates => return Workload::EtcdUpdates,
            Self::EtcdRanges => return Workload::EtcdRanges,
            Self::EtcdWatch => return Workload::EtcdWatch,
            Self::EtcdList => return Workload::EtcdList,
            Self::EtcdKill => return Workload::Pause(Fault::Kill),
        };
        if matches!(self, Self::Reads | Self::StreamReads) {
            Workload::Reads { connections, clients }
        } else {
            Workload::Commits { connections, clients }
        }
    }
}

impl fmt::Display for System {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Understudy => "Understudy",
            Self::Baseline => "baseline",
            Self::Postgres => "PostgreSQL",
            Self::Etcd => "etcd",
        })
    }
}

impl fmt::Display for Goal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Rate(factor, system) => write!(f, "at least {factor} times {system}"),
            Self::Time(factor, system) => write!(f, "at most {factor} times {system}"),
            Self::Milliseconds(most) => write!(f, "at most {most} ms"),
        }
    }
}
