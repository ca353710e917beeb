//! The messages about backups.

use bytes::Bytes;
use tonic::Status;
use understudy_api::convert::{duration, timestamp_from_micros};
use understudy_api::error::{CAUSE, Reason, RpcError};
use understudy_api::v1;
use understudy_backup::base_backup::BackupError;
use understudy_backup::base_backup::create::TransferProgress;
use understudy_backup::base_backup::expire::{ExpiryReport, ExpiryRule};
use understudy_backup::base_backup::transfer::Piece;
use understudy_backup::repository::{BackupManifest, access_text, history_text};
use understudy_backup::wal_copy::{StreamHeader, WalCopyError};
use understudy_rules::access::Access;
use understudy_wal::{Chunk, WalError};

pub fn expiry_rule(request: v1::ExpireBackupsRequest) -> ExpiryRule {
    ExpiryRule {
        keep: usize::try_from(request.keep).ok().filter(|keep| *keep > 0),
        older_than: request.older_than.and_then(duration),
    }
}

pub fn expired_backups(expired: ExpiryReport) -> v1::ExpireBackupsResponse {
    let ExpiryReport { backups: removed, files, bytes, segments, pending_bytes, unreadable } = expired;
    v1::ExpireBackupsResponse { removed, files, bytes, segments, pending_bytes, unreadable }
}

/// The answer to a client whose backup, verification or expiry failed.
pub fn refusal(error: &BackupError) -> RpcError {
    let reason = match error {
        BackupError::Unknown { .. } | BackupError::NoBackups { .. } => Reason::InvalidArgument,
        BackupError::Malformed { .. } | BackupError::Sender(_) | BackupError::Disappeared { .. } => Reason::Internal,
        BackupError::Checkpoint(_)
        | BackupError::Repository(_)
        | BackupError::DamagedWal { .. }
        | BackupError::OffHistory { .. }
        | BackupError::NotMember
        | BackupError::ClientGone
        | BackupError::Unreadable { .. }
        | BackupError::SlowRepository { .. }
        | BackupError::Io { .. } => Reason::NotReady,
    };

    let problem = error.problem();
    let refusal = RpcError::new(reason, problem.text);
    match problem.cause {
        Some(cause) => refusal.with(CAUSE, cause),
        None => refusal,
    }
}

pub fn copy_refusal(error: WalCopyError) -> Status {
    let reason = match error {
        WalCopyError::Diverged { .. } | WalCopyError::Wal(WalError::NotARecordEnd { .. }) => Reason::InvalidArgument,
        // Another node may have it.
        WalCopyError::Removed { .. } | WalCopyError::UnknownTimeline { .. } | WalCopyError::ClientGone => {
            Reason::NotReady
        }
        WalCopyError::Repository(_)
        | WalCopyError::Wal(_)
        | WalCopyError::Io { .. }
        | WalCopyError::BadHeader { .. }
        | WalCopyError::Locked { .. }
        | WalCopyError::Malformed(_) => Reason::Internal,
    };
    RpcError::new(reason, error.to_string()).into()
}

pub fn beginning_to_wire(beginning: &StreamHeader) -> v1::ReceiveWalResponse {
    let beginning = v1::WalBeginning {
        system_id: beginning.system_id.to_string(),
        segment_size: beginning.segment_size.get(),
        from_lsn: beginning.from.get(),
        history: history_text(&beginning.history).into(),
    };
    v1::ReceiveWalResponse { event: Some(v1::receive_wal_response::Event::Beginning(beginning)) }
}

pub fn records_to_wire(chunk: Chunk) -> v1::ReceiveWalResponse {
    let records = v1::WalRecords { start_lsn: chunk.start.get(), records: chunk.bytes };
    v1::ReceiveWalResponse { event: Some(v1::receive_wal_response::Event::Records(records)) }
}

pub fn users_to_wire(access: &Access) -> v1::ReceiveWalResponse {
    v1::ReceiveWalResponse { event: Some(v1::receive_wal_response::Event::Users(access_text(access).into())) }
}

pub fn backup_progress(progress: &TransferProgress) -> v1::BackupProgress {
    v1::BackupProgress {
        phase: progress.phase.as_str().to_owned(),
        bytes_total: progress.bytes_total,
        bytes_done: progress.bytes_done,
        bytes_reused: progress.bytes_reused,
    }
}

pub fn backup_info(manifest: &BackupManifest) -> v1::BackupInfo {
    v1::BackupInfo {
        id: manifest.id.clone(),
        label: manifest.label.clone(),
        node: manifest.node.to_string(),
        position: Some(manifest.at.into()),
        last_commit_time: Some(timestamp_from_micros(manifest.last_commit_us)),
        start_time: Some(timestamp_from_micros(manifest.started_us)),
        end_time: Some(timestamp_from_micros(manifest.finished_us)),
        files: manifest.contents().count() as u64,
        bytes: manifest.contents().map(|file| file.size).sum(),
        problem: manifest.suspicion().unwrap_or_default(),
    }
}

pub fn piece_to_wire(piece: Piece) -> v1::FetchBackupResponse {
    let event = match piece {
        Piece::File { digest, size } => {
            let sha256 = digest.map_or_else(Bytes::new, |digest| Bytes::copy_from_slice(&digest.0));
            v1::fetch_backup_response::Event::File(v1::BackupFile { sha256, size })
        }
        Piece::Chunk(chunk) => v1::fetch_backup_response::Event::Chunk(chunk),
    };
    v1::FetchBackupResponse { event: Some(event) }
}
