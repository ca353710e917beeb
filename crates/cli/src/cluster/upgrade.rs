//! `understudy finish-upgrade`, and what `status` says about an upgrade.

use understudy_api::status::is_heard;
use understudy_api::v1;
use understudy_client::Client;
use understudy_types::command_for;

use crate::output::Report;

pub async fn finish(client: &Client) -> anyhow::Result<Report> {
    let finished = client.finish_upgrade().await?;
    let version = finished.cluster_version;
    let text = if finished.already_done {
        format!("the cluster has version {version} already\n")
    } else {
        format!("the cluster has version {version} now; no member can go back to the release before\n")
    };
    Ok(Report::new(text, finished))
}

/// The cluster version, and until when the members can go back. `None` before the cluster exists.
pub(super) fn version_line(status: &v1::StatusResponse) -> Option<String> {
    let version = status.cluster_version;
    if status.system_id.is_empty() || version == 0 {
        return None;
    }
    let newest = status.members.iter().map(|member| member.newest_version).fold(status.newest_version, u32::max);
    if version >= newest {
        return Some(version.to_string());
    }

    let open = format!("{version}; members can go back to the release before until it rises to {newest}");
    if let Some(mut time) = status.version_rise_time {
        time.nanos = 0;
        return Some(format!("{open}, at {time} or with: {}", command_for(&status.system_id, "finish-upgrade")));
    }
    let is_missing = |member: &&v1::MemberStatus| member.newest_version < newest || !is_heard(member);
    let missing: Vec<&str> = status.members.iter().filter(is_missing).map(|member| member.name.as_str()).collect();
    Some(if missing.is_empty() {
        open
    } else {
        format!("{open}, which needs the new binary on {}", missing.join(", "))
    })
}
