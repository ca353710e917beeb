//! Converts the reports and orders in heartbeats to protobuf and back.

use tonic::Status;
use understudy_api::internal;
use understudy_rules::health::observation::{
    FetchOrder, HealthReport, NodeReport, NodeRole, PassedOver, PeerReport, Seal, SeedProgress, StreamState, WalReport,
};
use understudy_rules::resources::disk::DiskSpace;
use understudy_rules::retention::archive::{ArchiveProgress, ArchiveReport, WalRange};
use understudy_types::{ClusterVersion, Generation, Incarnation, Lsn, NodeId, Position, TimelineId};

pub fn report_to_wire(report: &NodeReport) -> internal::NodeReport {
    let role = match report.role {
        NodeRole::Primary => internal::NodeRole::Primary,
        NodeRole::Standby => internal::NodeRole::Standby,
        NodeRole::Witness => internal::NodeRole::Witness,
    };
    let stream_state = match report.stream_state {
        StreamState::Startup => internal::StreamState::Startup,
        StreamState::Catchup => internal::StreamState::Catchup,
        StreamState::Streaming => internal::StreamState::Streaming,
    };
    internal::NodeReport {
        newest_version: report.newest_version.get(),
        trial_left_ms: report.trial_left_ms,
        role: role.into(),
        timeline: report.timeline.get(),
        generation: report.generation.get(),
        raft_applied: report.raft_applied,
        confirmed: report.confirmed,
        no_sync: report.no_sync,
        seal: report.seal.map(|seal| internal::Seal { timeline: seal.timeline.get(), complete: seal.complete }),
        lease_left_ms: report.lease_left_ms,
        wal: Some(wal_to_wire(&report.wal)),
        peers: Some(peers_to_wire(&report.peers)),
        health: Some(health_to_wire(&report.health)),
        archive: Some(archive_to_wire(&report.archive)),
        stream_state: stream_state.into(),
        is_relayed: report.is_relayed,
        seed: report.seed.map(|SeedProgress { source, bytes_total, bytes_done, bytes_reused }| {
            internal::SeedProgress { source: source.map(NodeId::get), bytes_total, bytes_done, bytes_reused }
        }),
        facts: report.facts.clone().into(),
        is_stopping: report.is_stopping,
        passed_over: report.passed_over.clone().map(|PassedOver { timeline, node, why }| internal::PassedOver {
            timeline: timeline.get(),
            node_id: node.get(),
            why,
        }),
        successors: match report.successors.all().next() {
            Some(_) => serde_json::to_vec(&report.successors).expect("plain data").into(),
            None => Default::default(),
        },
    }
}

/// `report` was taken out of `heartbeat`.
pub fn report_from_wire(heartbeat: &internal::Beat, report: internal::NodeReport) -> Result<NodeReport, Status> {
    let role = match report.role() {
        internal::NodeRole::Primary => NodeRole::Primary,
        internal::NodeRole::Standby => NodeRole::Standby,
        internal::NodeRole::Witness => NodeRole::Witness,
        internal::NodeRole::Unspecified => {
            let (node, role) = (NodeId::new(heartbeat.node_id), report.role);
            return Err(Status::invalid_argument(format!(
                "the heartbeat of node {node} has the unknown role {role}; it may run a newer version"
            )));
        }
    };
    let stream_state = match report.stream_state() {
        internal::StreamState::Streaming => StreamState::Streaming,
        internal::StreamState::Catchup => StreamState::Catchup,
        internal::StreamState::Startup | internal::StreamState::Unspecified => StreamState::Startup,
    };
    Ok(NodeReport {
        incarnation: Incarnation::new(heartbeat.incarnation),
        newest_version: ClusterVersion::new(report.newest_version),
        trial_left_ms: report.trial_left_ms,
        role,
        timeline: TimelineId::new(report.timeline),
        generation: Generation::new(report.generation),
        raft_applied: report.raft_applied,
        confirmed: report.confirmed,
        no_sync: report.no_sync,
        seal: report.seal.map(|seal| Seal { timeline: TimelineId::new(seal.timeline), complete: seal.complete }),
        lease_left_ms: report.lease_left_ms,
        wal: wal_from_wire(report.wal.unwrap_or_default()),
        peers: peers_from_wire(report.peers.unwrap_or_default()),
        health: health_from_wire(report.health.unwrap_or_default()),
        archive: archive_from_wire(report.archive.unwrap_or_default()),
        stream_state,
        is_relayed: report.is_relayed,
        seed: report.seed.map(|internal::SeedProgress { source, bytes_total, bytes_done, bytes_reused }| {
            SeedProgress { source: source.map(NodeId::new), bytes_total, bytes_done, bytes_reused }
        }),
        facts: report.facts.into(),
        is_stopping: report.is_stopping,
        passed_over: report.passed_over.map(|internal::PassedOver { timeline, node_id, why }| PassedOver {
            timeline: TimelineId::new(timeline),
            node: NodeId::new(node_id),
            why,
        }),
        successors: serde_json::from_slice(&report.successors).unwrap_or_default(),
    })
}

fn wal_to_wire(wal: &WalReport) -> internal::WalReport {
    internal::WalReport {
        end_timeline: wal.end.timeline.get(),
        end_lsn: wal.end.lsn.get(),
        flush_lsn: wal.flush_lsn.get(),
        apply_lsn: wal.apply_lsn.get(),
        safe_lsn: wal.safe_lsn.get(),
        needed_from: wal.needed_from.map(Lsn::get),
        scans_from: wal.scans_from.map(Lsn::get),
        received_bytes: wal.received_bytes,
        padding: wal
            .padding
            .runs()
            .map(|run| internal::PaddingRun { start_lsn: run.start.get(), end_lsn: run.end.get() })
            .collect(),
    }
}

fn wal_from_wire(wal: internal::WalReport) -> WalReport {
    WalReport {
        end: Position::new(TimelineId::new(wal.end_timeline), Lsn::new(wal.end_lsn)),
        flush_lsn: Lsn::new(wal.flush_lsn),
        apply_lsn: Lsn::new(wal.apply_lsn),
        safe_lsn: Lsn::new(wal.safe_lsn),
        needed_from: wal.needed_from.map(Lsn::new),
        scans_from: wal.scans_from.map(Lsn::new),
        received_bytes: wal.received_bytes,
        padding: wal.padding.into_iter().map(|run| Lsn::new(run.start_lsn)..Lsn::new(run.end_lsn)).collect(),
    }
}

fn archive_to_wire(report: &ArchiveReport) -> internal::ArchiveReport {
    let progress = report.progress.map(|ArchiveProgress { archive, reached, gap }| internal::ArchiveProgress {
        archive,
        reached_timeline: reached.timeline.get(),
        reached_lsn: reached.lsn.get(),
        gap_from_lsn: gap.map_or(0, |gap| gap.from.get()),
        gap_until_lsn: gap.map_or(0, |gap| gap.until.get()),
    });
    internal::ArchiveReport { oldest_lsn: report.oldest.map(Lsn::get), progress }
}

fn archive_from_wire(report: internal::ArchiveReport) -> ArchiveReport {
    let progress = report.progress.map(|progress| {
        let gap = WalRange { from: Lsn::new(progress.gap_from_lsn), until: Lsn::new(progress.gap_until_lsn) };
        ArchiveProgress {
            archive: progress.archive,
            reached: Position::new(TimelineId::new(progress.reached_timeline), Lsn::new(progress.reached_lsn)),
            gap: gap.until.is_valid().then_some(gap),
        }
    });
    ArchiveReport { oldest: report.oldest_lsn.map(Lsn::new), progress }
}

fn peers_to_wire(peers: &PeerReport) -> internal::PeerReport {
    internal::PeerReport {
        hears: peers.hears.iter().map(|node| node.get()).collect(),
        lost: peers.lost.iter().map(|node| node.get()).collect(),
        primary_heard_ms_ago: peers.primary_heard_ms_ago,
        short_timeout_ms: peers.short_timeout_ms,
        raft_leader: peers.raft_leader.map(NodeId::get),
        raft_silent: peers.raft_silent.iter().map(|node| node.get()).collect(),
    }
}

fn peers_from_wire(peers: internal::PeerReport) -> PeerReport {
    PeerReport {
        hears: peers.hears.into_iter().map(NodeId::new).collect(),
        lost: peers.lost.into_iter().map(NodeId::new).collect(),
        primary_heard_ms_ago: peers.primary_heard_ms_ago,
        short_timeout_ms: peers.short_timeout_ms,
        raft_leader: peers.raft_leader.map(NodeId::new),
        raft_silent: peers.raft_silent.into_iter().map(NodeId::new).collect(),
    }
}

fn health_to_wire(health: &HealthReport) -> internal::HealthReport {
    let DiskSpace { free_bytes, reserve_bytes, refuses_writes, refuses_wal, wal_disk_room_bytes: _ } = health.space;
    internal::HealthReport {
        damaged: health.damaged,
        damage_epoch: health.damage_epoch,
        stays_out: health.stays_out.clone(),
        failed_to_open: health.failed_to_open.map(TimelineId::get),
        could_not_fetch: health.could_not_fetch.map(TimelineId::get),
        space: Some(internal::DiskSpace { free_bytes, reserve_bytes, refuses_writes, refuses_wal }),
        flush_stuck_ms: health.flush_stuck_ms,
        apply_stuck_ms: health.apply_stuck_ms,
        raft_stuck_ms: health.raft_stuck_ms,
        directory_gone: health.directory_gone,
        has_copy: health.has_copy,
        without_standbys: health.without_standbys.map(TimelineId::get),
        unreadable: health.unreadable.clone(),
        flush_ms: health.flush_ms,
        store_rate: health.store_rate,
        slow_disk: health.slow_disk.map(TimelineId::get),
    }
}

fn health_from_wire(health: internal::HealthReport) -> HealthReport {
    let space = health.space.map_or_else(DiskSpace::default, |space| {
        let internal::DiskSpace { free_bytes, reserve_bytes, refuses_writes, refuses_wal } = space;
        DiskSpace { free_bytes, reserve_bytes, refuses_writes, refuses_wal, wal_disk_room_bytes: None }
    });
    HealthReport {
        damaged: health.damaged,
        damage_epoch: health.damage_epoch,
        stays_out: health.stays_out,
        failed_to_open: health.failed_to_open.map(TimelineId::new),
        could_not_fetch: health.could_not_fetch.map(TimelineId::new),
        space,
        flush_stuck_ms: health.flush_stuck_ms,
        apply_stuck_ms: health.apply_stuck_ms,
        raft_stuck_ms: health.raft_stuck_ms,
        directory_gone: health.directory_gone,
        has_copy: health.has_copy,
        without_standbys: health.without_standbys.map(TimelineId::new),
        unreadable: health.unreadable,
        flush_ms: health.flush_ms,
        store_rate: health.store_rate,
        slow_disk: health.slow_disk.map(TimelineId::new),
    }
}

pub fn fetch_order_to_wire(order: &FetchOrder) -> internal::FetchOrder {
    internal::FetchOrder {
        election_timeline: order.election.get(),
        winner_node_id: order.winner.get(),
        source_node_id: order.source.get(),
        until_lsn: order.until.get(),
    }
}

pub fn fetch_order_from_wire(order: &internal::FetchOrder) -> FetchOrder {
    FetchOrder {
        election: TimelineId::new(order.election_timeline),
        winner: NodeId::new(order.winner_node_id),
        source: NodeId::new(order.source_node_id),
        until: Lsn::new(order.until_lsn),
    }
}
