//! Collects the metrics for a scrape: the same values as `status`, read at that moment, and the [`Instruments`].
//!
//! Nothing is kept between scrapes, so a removed member does not appear in the next one. To add a gauge, add a line to
//! [`table`] and a call to the function here that has the value.

mod archive;
mod slots;
mod store;
mod subscriptions;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, UNIX_EPOCH};

use tokio::sync::watch;
use understudy_admin::status::{
    NOT_WRITABLE, archive_status, async_lag_status, member_statuses, not_writable, prepared_status, recent_elections,
    recovery_status, replication_of, too_few_connected,
};
use understudy_admin::tasks::BackupState;
use understudy_api::{convert, v1};
use understudy_database::slots::slot_reports;
use understudy_engine::{Engine, Role};
use understudy_member::agent::upstream::Upstream;
use understudy_member::audit;
use understudy_member::exposure::Exposure;
use understudy_member::mesh::confirmer::Confirmer;
use understudy_member::tasks::{Task, TaskProblems};
use understudy_member::view::NodeView;
use understudy_net::listen::ConnectionLimiter;
use understudy_net::tls::ServerTls;
use understudy_rules::health::assess::Handicap;
use understudy_rules::health::silence::timeout_in_effect_ms;
use understudy_rules::members::verification::Verdict;
use understudy_subscriber::Workers;
use understudy_telemetry::process::{open_files, resident_bytes};
use understudy_types::{NodeId, WatchExt};

use crate::probes::Condition;
use understudy_telemetry::exposition::Exposition;
use understudy_telemetry::instruments::Instruments;
use understudy_telemetry::{Telemetry, table};

const ROLES: [&str; 5] = ["starting", "standby", "sealed", "primary", "witness"];

/// Reads everything that a scrape or a probe shows.
#[derive(Clone)]
pub struct Collector {
    name: String,
    view: watch::Receiver<Arc<NodeView>>,
    confirmer: Confirmer,
    telemetry: Telemetry,
    limiters: [Arc<ConnectionLimiter>; 2],
    upstream: Arc<Upstream>,
    backups: watch::Receiver<BackupState>,
    problems: TaskProblems,
    workers: Workers,
    hot_standby: bool,
    tls: Option<ServerTls>,
    exposure: Exposure,
}

pub struct CollectorParts {
    /// Published by the agent.
    pub view: watch::Receiver<Arc<NodeView>>,
    pub confirmer: Confirmer,
    pub telemetry: Telemetry,
    /// The connections of the gRPC port.
    pub limiters: [Arc<ConnectionLimiter>; 2],
    pub upstream: Arc<Upstream>,
    pub backups: watch::Receiver<BackupState>,
    pub problems: TaskProblems,
    pub workers: Workers,
    pub hot_standby: bool,
    pub tls: Option<ServerTls>,
    pub exposure: Exposure,
}

impl Collector {
    /// `name` is the name of this node.
    pub fn new(name: String, parts: CollectorParts) -> Self {
        let CollectorParts {
            view,
            confirmer,
            telemetry,
            limiters,
            upstream,
            backups,
            problems,
            workers,
            hot_standby,
            tls,
            exposure,
        } = parts;
        Self {
            name,
            view,
            confirmer,
            telemetry,
            limiters,
            upstream,
            backups,
            problems,
            workers,
            hot_standby,
            tls,
            exposure,
        }
    }

    pub fn workers(&self) -> Workers {
        self.workers.clone()
    }

    pub fn instruments(&self) -> &Instruments {
        self.telemetry.instruments()
    }

    pub fn serves_only_probes(&self) -> bool {
        self.exposure.serves_only_probes(&self.view.get())
    }

    /// For probes: the role as in `understudy_role`, the current timeline, and the condition of the node.
    pub fn condition(&self) -> (&'static str, u32, Condition) {
        let view = self.view.get();
        (
            role(&view),
            view.cluster.timeline().get(),
            Condition::of(&view, &self.upstream, self.confirmer.is_confirmed(), self.hot_standby),
        )
    }

    /// The response to a scrape. Blocks, because it reads files in `/proc`.
    pub fn metrics(&self) -> String {
        let view = self.view.get();
        let mut out = Exposition::default();
        let id = view.me.to_string();
        out.count(&table::INFO, &[env!("CARGO_PKG_VERSION"), &self.name, &id], 1);
        cluster(&mut out, &view, &self.upstream, self.confirmer.is_confirmed());
        members(&mut out, &member_statuses(&view));
        let lease = view.primary_of.is_some_and(|timeline| self.confirmer.holds_lease(timeline));
        out.count(&table::READ_LEASE, &[], lease.into());
        if let Some(replication) = replication_of(&view, &self.upstream) {
            standbys(&mut out, &replication.standbys);
        }
        if let Some(engine) = &view.engine {
            wal(&mut out, engine);
            transactions(&mut out, engine);
            if let Some(stats) = engine.store().stats() {
                store::collect(&mut out, &stats);
            }
        }
        if let Some(consumers) = self.instruments().slot_consumers.get() {
            slots::collect(&mut out, &slot_reports(&view, consumers));
        }
        subscriptions::collect(&mut out, &self.workers.report());
        if let Some(lag) = async_lag_status(&view).filter(|_| view.primary_of.is_some()) {
            out.count(&table::ASYNC_LAG, &[], lag.lag_bytes);
            out.count(&table::ASYNC_LAG_HELD, &[], lag.held_commits);
        }
        if let Some(status) = archive_status(&view) {
            archive::archive(&mut out, &status);
            archive::repository(&mut out, &view);
        }
        if let Some(status) = recovery_status(&view).filter(|status| !status.paused) {
            if let Some(time) = status.last_commit_time {
                out.count(&table::RECOVERY_TIME, &[], u64::try_from(time.seconds).unwrap_or_default());
            }
            out.count(&table::RECOVERY_FAILING, &[], (!status.problem.is_empty()).into());
        }
        out.count(&table::ARCHIVE_COMMAND, &[], (!view.cluster.settings.archive_command.is_empty()).into());
        let backups = self.backups.get();
        if let Some(newest) = backups.newest {
            out.count(&table::BACKUP_TIME, &[], u64::try_from(newest.timestamp()).unwrap_or_default());
        }
        out.count(&table::BACKUP_FAILURES, &[], backups.failures);
        let problems = self.problems.all();
        for task in Task::ALL {
            out.count(&table::TASK_FAILING, &[task.as_str()], problems.contains_key(&task).into());
        }
        if let Some(stages) = self.telemetry.stages() {
            for (node, lsn) in stages.sent() {
                if let Some(name) = member_name(&view, node).filter(|_| view.primary_of.is_some()) {
                    out.count(&table::STANDBY_SENT, &[name], lsn.get());
                }
            }
        }
        counters_and_histograms(&mut out, self.telemetry.instruments());
        self.limiters.iter().for_each(|limiters| connections(&mut out, limiters));
        if let Some(tls) = &self.tls {
            out.count(&table::TLS_EXPIRY, &[], u64::try_from(tls.expires_at_ms() / 1000).unwrap_or_default());
            out.count(&table::TLS_FAILING, &[], tls.problem().is_some().into());
        }
        process(&mut out, &self.telemetry);
        out.render()
    }
}

fn role(view: &NodeView) -> &'static str {
    match view.engine.as_ref().map(Engine::role) {
        None if view.is_witness() => "witness",
        None => "starting",
        Some(Role::Standby) => "standby",
        Some(Role::Sealed { .. }) => "sealed",
        Some(Role::Primary { .. }) => "primary",
    }
}

fn member_name(view: &NodeView, node: NodeId) -> Option<&str> {
    view.cluster.members.get(&node).map(|member| member.name.as_str())
}

fn cluster(out: &mut Exposition, view: &NodeView, upstream: &Upstream, confirmed_here: bool) {
    let cluster = &view.cluster;
    out.one_of(&table::ROLE, &ROLES, Some(role(view)));
    out.count(&table::TIMELINE, &[], cluster.timeline().get().into());
    out.count(&table::RECENT_ELECTIONS, &[], recent_elections(cluster) as u64);
    out.count(&table::GENERATION, &[], cluster.generation.get());
    out.count(&table::ELECTION_OPEN, &[], cluster.election.is_some().into());
    out.count(&table::FAILOVER_PAUSED, &[], (!cluster.settings.automatic_failover).into());
    let timeout = Duration::from_millis(timeout_in_effect_ms(cluster, &view.health));
    out.set(&table::PRIMARY_TIMEOUT, &[], timeout.as_secs_f64());
    let reason = not_writable(view, confirmed_here).map(|(word, _)| word);
    let reason = reason.or_else(|| too_few_connected(view, upstream).map(|_| "too_few_standbys"));
    out.count(&table::WRITABLE, &[], reason.is_none().into());
    out.one_of(&table::NOT_WRITABLE, &NOT_WRITABLE, reason);
    out.count(&table::RAFT_LEADER, &[], view.leadership.is_leader.into());
    out.count(&table::RAFT_HAS_LEADER, &[], view.leadership.leader.is_some().into());
    out.count(&table::RAFT_TERM, &[], view.leadership.term);
    out.count(&table::RAFT_APPLIED_INDEX, &[], view.leadership.last_applied);
    out.count(&table::SYNC_STANDBYS, &[], cluster.sync.members.len() as u64);
    out.count(&table::SYNC_ACKS, &[], cluster.sync.acks.into());

    let verified_ms = cluster.verification.as_ref().map_or(0, |last| last.time_ms);
    out.count(&table::VERIFY_TIME, &[], u64::try_from(verified_ms / 1_000).unwrap_or_default());
    let suspects = Verdict::of(cluster).map(|verdict| verdict.suspects).unwrap_or_default();
    for (node, member) in &cluster.members {
        out.count(&table::VERIFY_DIFFERS, &[member.name.as_str()], suspects.contains(node).into());
    }
}

/// All values of a protobuf enum except the unspecified one.
fn values<E: TryFrom<i32>>() -> impl Iterator<Item = E> {
    (1..).map_while(|number| E::try_from(number).ok())
}

fn members(out: &mut Exposition, members: &[v1::MemberStatus]) {
    for member in members {
        let name = member.name.as_str();
        for state in values::<v1::MemberState>() {
            out.count(&table::MEMBER_STATE, &[name, &state.to_string()], (member.state() == state).into());
        }
        for state in values::<v1::SyncState>() {
            out.count(&table::MEMBER_SYNC_STATE, &[name, &state.to_string()], (member.sync_state() == state).into());
        }
        out.count(&table::MEMBER_NON_VOTER, &[name], member.non_voter.into());
        let Some(heard_ago) = member.heard_ago.and_then(convert::duration) else { continue };
        out.set(&table::MEMBER_HEARD, &[name], heard_ago.as_secs_f64());
        if member.history_held_from_lsn > 0 {
            out.count(&table::MEMBER_HISTORY_HELD, &[name], member.history_held_from_lsn);
        }
        out.count(&table::MEMBER_DAMAGED, &[name], member.damaged.into());
        for handicap in Handicap::ALL.map(Handicap::name) {
            let has = member.handicaps.iter().any(|found| found.name == handicap);
            out.count(&table::MEMBER_HANDICAP, &[name, handicap], has.into());
        }
        if let Some(usage) = &member.usage {
            store::collect_usage(out, name, usage);
        }
        if let Some(seed) = &member.seed {
            for (part, bytes) in [("total", seed.bytes_total), ("done", seed.bytes_done), ("reused", seed.bytes_reused)]
            {
                out.count(&table::MEMBER_SEED, &[name, part], bytes);
            }
        }
        let positions = [
            ("appended", member.write_lsn),
            ("flushed", member.flush_lsn),
            ("safe", member.safe_lsn),
            ("applied", member.apply_lsn),
        ];
        for (position, lsn) in positions {
            out.count(&table::MEMBER_POSITION, &[name, position], lsn);
        }
        out.count(&table::MEMBER_LAG, &[name], member.lag_bytes);
        for (metric, time) in
            [(&table::MEMBER_APPLY_DELAY, member.apply_delay), (&table::MEMBER_DATA_AGE, member.data_age)]
        {
            if let Some(time) = time.and_then(convert::duration) {
                out.set(metric, &[name], time.as_secs_f64());
            }
        }
        if let Some(free_bytes) = member.disk_free_bytes {
            out.count(&table::MEMBER_DISK_FREE, &[name], free_bytes);
            out.count(&table::MEMBER_DISK_RESERVE, &[name], member.disk_reserve_bytes);
        }
        let flush_stuck = member.flush_stuck.and_then(convert::duration).unwrap_or_default();
        out.set(&table::MEMBER_FLUSH_STUCK, &[name], flush_stuck.as_secs_f64());
    }
}

/// The state of each standby as shown by `understudy replication`. Only on the primary.
fn standbys(out: &mut Exposition, standbys: &[v1::StandbyStatus]) {
    for standby in standbys {
        let name = standby.name.as_str();
        let lags = [
            ("write", standby.write_lag_bytes, standby.write_lag),
            ("flush", standby.flush_lag_bytes, standby.flush_lag),
            ("apply", standby.apply_lag_bytes, standby.apply_lag),
        ];
        for (position, bytes, time) in lags {
            out.count(&table::STANDBY_LAG_BYTES, &[name, position], bytes);
            if let Some(time) = time.and_then(convert::duration) {
                out.set(&table::STANDBY_LAG_SECONDS, &[name, position], time.as_secs_f64());
            }
        }
        out.count(&table::STANDBY_CONNECTED, &[name], standby.connected.into());
    }
}

fn wal(out: &mut Exposition, engine: &Engine) {
    let wal = engine.wal();
    let positions = [
        ("appended", wal.end().lsn),
        ("written", wal.written().get()),
        ("flushed", wal.flushed().get()),
        ("safe", engine.safe().get()),
        ("applied", engine.visible().get().lsn),
    ];
    for (position, lsn) in positions {
        out.count(&table::WAL_POSITION, &[position], lsn.get());
    }
    out.count(&table::WAL_UNWRITTEN, &[], wal.unwritten_bytes());
    out.count(&table::WAL_MEMORY, &[], wal.memory_bytes() as u64);
    out.set(&table::WAL_SYNC_AGE, &[], wal.oldest_sync_age().unwrap_or_default().as_secs_f64());
    let kept = engine.retention();
    out.count(&table::WAL_OLDEST, &[], kept.oldest.get());
    out.count(&table::WAL_KEPT, &[], kept.wal_bytes);
    out.count(&table::CHECKPOINT_POSITION, &[], kept.checkpoint_lsn.get());
    if let Some(at_us) = kept.checkpoint_at_us {
        out.set(&table::CHECKPOINT_TIME, &[], at_us as f64 / 1e6);
    }
    let waiting = engine.waiting();
    out.count(&table::COMMITS_WAITING, &[], waiting.total);
    out.set(&table::COMMITS_OLDEST, &[], waiting.oldest().as_secs_f64());
}

fn transactions(out: &mut Exposition, engine: &Engine) {
    let stats = engine.txn_stats();
    for (metric, count) in [
        (&table::TRANSACTIONS, stats.transactions),
        (&table::FAILED_COMPARES, stats.failed_compares),
        (&table::EXPIRED_KEYS, stats.expired_keys),
        (&table::EXPIRED_LEASES, stats.expired_leases),
        (&table::KEEP_ALIVES, stats.keep_alives),
        (&table::LOCK_CONFLICTS, stats.lock_conflicts),
    ] {
        out.count(metric, &[], count);
    }
    if let Some(prepared) = prepared_status(engine) {
        let age = prepared.oldest_age.and_then(convert::duration).unwrap_or_default();
        out.count(&table::PREPARED, &[], prepared.count);
        out.set(&table::PREPARED_OLDEST, &[], age.as_secs_f64());
    }
}

fn counters_and_histograms(out: &mut Exposition, instruments: &Instruments) {
    out.histogram(&table::WAL_FSYNC, &[], &instruments.fsync);
    for (stage, histogram) in instruments.stages.all() {
        out.histogram(&table::COMMIT_STAGE, &[stage], histogram);
    }
    instruments.commit.each(|labels, histogram| out.histogram(&table::COMMIT_SECONDS, labels, histogram));
    instruments.commits.each(|labels, counter| out.count(&table::COMMITS, labels, counter.get()));
    instruments.read.each(|labels, histogram| out.histogram(&table::READ_SECONDS, labels, histogram));
    let in_flight = instruments.in_flight.load(std::sync::atomic::Ordering::Relaxed);
    out.count(&table::COMMITS_IN_FLIGHT, &[], in_flight);
    instruments.requests.each(|method, code, count| {
        out.count(&table::GRPC_REQUESTS, &[method, &code.to_string()], count);
    });
    out.count(&table::WATCHES, &[], instruments.watches.load(Ordering::Relaxed));
    out.count(&table::WATCH_CHANGES, &[], instruments.watch_changes.get());
    instruments.watches_failed.each(|labels, counter| out.count(&table::WATCHES_FAILED, labels, counter.get()));
    for kind in ["write", "read", "position"] {
        out.count(&table::FORWARDED, &[kind], instruments.forwarded.with([kind]).get());
    }
    out.count(&table::FORWARD_RETRIES, &[], instruments.forward_retries.get());
    out.count(&table::SCAN_CONFLICTS, &[], instruments.scan_conflicts.get());
    out.count(&table::ANSWERS_REFUSED, &[], instruments.answers_refused.get());
    out.count(&table::HTTP_REFUSED, &[], instruments.http_refused.get());
    for (metric, label, counter) in [
        (&table::LOGINS, "ok", &audit::COUNTS.logins),
        (&table::LOGINS, "failed", &audit::COUNTS.failed_logins),
        (&table::REFUSALS, "unauthenticated", &audit::COUNTS.unauthenticated),
        (&table::REFUSALS, "permission_denied", &audit::COUNTS.permission_denied),
        (&table::REFUSALS, "rate_limited", &audit::COUNTS.rate_limited),
    ] {
        out.count(metric, &[label], counter.load(Ordering::Relaxed));
    }
    out.count(&table::LOG_DROPPED, &[], understudy_telemetry::log::dropped_lines());
    out.count(&table::TRACE_DROPPED, &["mark"], instruments.marks_dropped.get());
    out.count(&table::TRACE_DROPPED, &["span"], instruments.spans_dropped.get());
    out.count(&table::TRACE_EXPORTS, &["ok"], instruments.exports_ok.get());
    out.count(&table::TRACE_EXPORTS, &["failed"], instruments.exports_failed.get());
}

fn connections(out: &mut Exposition, limiters: &ConnectionLimiter) {
    let (open, operators) = limiters.taken();
    out.count(&table::GRPC_CONNECTIONS, &[limiters.name()], open as u64);
    out.count(&table::GRPC_CONNECTIONS_MAX, &[limiters.name()], limiters.max() as u64);
    if limiters.name() == "client" {
        out.count(&table::GRPC_CONNECTIONS, &["operator"], operators as u64);
    }
    for (why, count) in limiters.closed() {
        out.count(&table::GRPC_REFUSED, &[limiters.name(), why], count);
    }
}

fn process(out: &mut Exposition, telemetry: &Telemetry) {
    let started = telemetry.started().duration_since(UNIX_EPOCH).unwrap_or_default();
    out.set(&table::PROCESS_START, &[], started.as_secs_f64());
    if let Some(bytes) = resident_bytes() {
        out.count(&table::PROCESS_MEMORY, &[], bytes);
    }
    if let Some(open) = open_files() {
        out.count(&table::PROCESS_FDS, &[], open);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn process_metrics_are_collected() {
        let mut out = Exposition::default();
        process(&mut out, &Telemetry::off());
        assert!(resident_bytes().is_some_and(|bytes| bytes > 1 << 20), "{:?}", resident_bytes());
        let text = out.render();
        for name in [table::PROCESS_START.name, table::PROCESS_MEMORY.name, table::PROCESS_FDS.name] {
            assert!(text.contains(&format!("\n{name} ")), "{name} is not in\n{text}");
        }
    }
}
