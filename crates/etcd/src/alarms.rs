//! etcd's alarms. An operator raises and clears them, and `NOSPACE` also follows the disk of the primary.

use std::collections::BTreeSet;
use std::sync::Arc;

use tonic::Status;
use understudy_admin::Admin;
use understudy_etcd_api::etcdserverpb::alarm_request::AlarmAction;
use understudy_etcd_api::etcdserverpb::{AlarmMember, AlarmRequest, AlarmType};
use understudy_member::view::NodeView;
use understudy_rules::access::Caller;
use understudy_rules::settings::etcd::{self, Alarm, AlarmKind};

use crate::backend::Backend;
use crate::error::{EtcdError, translate};
use crate::leader::leader_without_space;

/// An alarm means that the cluster refuses writes, so the full disk of a standby is none.
fn of_full_disk(view: &NodeView) -> Option<Alarm> {
    Some(Alarm { kind: AlarmKind::NoSpace, member_id: leader_without_space(view)?.get() })
}

pub(crate) fn current(view: &NodeView) -> BTreeSet<Alarm> {
    let mut alarms = etcd::alarms(&view.cluster.settings);
    alarms.extend(of_full_disk(view));
    alarms
}

impl Backend {
    /// Refuses a write while an operator's alarm forbids it. With a full disk, the primary decides.
    pub(crate) fn check_alarms(&self, adds_data: impl FnOnce() -> bool) -> Result<(), EtcdError> {
        let raised = etcd::alarms(&self.database().view().cluster.settings);
        if raised.iter().any(|alarm| alarm.kind == AlarmKind::Corrupt) {
            Err(EtcdError::Corrupt)
        } else if !raised.is_empty() && adds_data() {
            Err(EtcdError::NoSpace)
        } else {
            Ok(())
        }
    }
}

/// Returns the alarms that the request has listed, raised or cleared.
pub(crate) async fn handle(
    admin: &Admin,
    caller: &Caller,
    view: Arc<NodeView>,
    request: &AlarmRequest,
) -> Result<Vec<AlarmMember>, Status> {
    let kind = match request.alarm() {
        AlarmType::None => None,
        AlarmType::Nospace => Some(AlarmKind::NoSpace),
        AlarmType::Corrupt => Some(AlarmKind::Corrupt),
    };
    if request.action() == AlarmAction::Get {
        let wanted = current(&view).into_iter().filter(|alarm| kind.is_none_or(|kind| kind == alarm.kind));
        return Ok(wanted.map(to_wire).collect());
    }

    let raises = request.action() == AlarmAction::Activate;
    let is_automatic = of_full_disk(&view).is_some_and(|automatic| kind.is_none_or(|kind| kind == automatic.kind));
    // A view holds the engine, which a seed may have to replace meanwhile.
    drop(view);

    // This node may not know of an alarm yet, so clearing one always goes through Raft.
    if let Some(kind) = kind {
        let alarm = Alarm { kind, member_id: request.member_id };
        let was_raised = admin.set_etcd_alarm(caller, alarm, raises).await.map_err(translate)?;
        if raises || was_raised {
            return Ok(vec![to_wire(alarm)]);
        }
    }

    if is_automatic && !raises {
        Err(Status::failed_precondition(
            "the alarm ends automatically; free some space on the disk of the primary, or enlarge it",
        ))
    } else {
        Ok(Vec::new())
    }
}

fn to_wire(Alarm { kind, member_id }: Alarm) -> AlarmMember {
    let alarm = match kind {
        AlarmKind::NoSpace => AlarmType::Nospace,
        AlarmKind::Corrupt => AlarmType::Corrupt,
    };
    AlarmMember { member_id, alarm: alarm.into() }
}
