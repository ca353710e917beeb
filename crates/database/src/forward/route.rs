//! Where a request for the primary goes now.
//!
//! The route is a function of the node's view, and no task keeps a copy of it. A request that has waited for something in the
//! view, such as the end of the node's start, therefore never finds an older route.

use std::sync::Arc;

use tokio::time::Instant;
use understudy_member::view::NodeView;
use understudy_rules::access::Caller;
use understudy_rules::state::{ClusterState, Member};
use understudy_rules::writes::Flow;
use understudy_types::{NodeId, SystemId, TimelineId};

/// Whether a request may go to another node, and wait through a failover.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Forwarding {
    /// For the requests of this server, and for those that have made their one hop.
    Never,
    /// The client looks for the primary itself, so a standby also refuses its linearizable reads.
    Declined,
    /// While `forward_to_primary` is on.
    IfEnabled,
    Always,
}

impl Forwarding {
    pub(super) fn applies(self, view: &NodeView) -> bool {
        match self {
            Self::Never | Self::Declined => false,
            Self::IfEnabled => view.forwards(),
            Self::Always => view.can_forward(),
        }
    }
}

#[derive(Debug, Clone, PartialEq)]
pub(super) enum Route {
    /// The request is not forwarded, or this node is not a member.
    Off,
    /// No node has opened the present timeline, or this node has long been cut off from the one that has.
    None,
    /// This node is the primary of the timeline.
    Here(TimelineId),
    Primary(Primary),
}

impl Route {
    pub fn of(view: &NodeView, forwarding: Forwarding) -> Self {
        if !forwarding.applies(view) {
            return Self::Off;
        }

        // An attempt would only make the outcome of a write unknown.
        let may_answer = |primary: &NodeId| !view.health.is_cut_off() || view.health.runs(*primary);
        match (view.primary_of, view.open_primary().filter(may_answer)) {
            (Some(timeline), _) => Self::Here(timeline),
            (None, Some(id)) if id != view.me => Self::Primary(Primary { id, cluster: Arc::clone(&view.cluster) }),
            (None, _) => Self::None,
        }
    }
}

/// Another node, as the primary of one timeline and at one address. Unlike a view, it does not keep the engine open.
#[derive(Debug, Clone)]
pub struct Primary {
    id: NodeId,
    cluster: Arc<ClusterState>,
}

impl Primary {
    pub fn id(&self) -> NodeId {
        self.id
    }

    pub fn member(&self) -> &Member {
        self.cluster.members.get(&self.id).expect("an open primary is a member")
    }

    pub fn timeline(&self) -> TimelineId {
        self.cluster.timeline()
    }

    pub fn system_id(&self) -> SystemId {
        self.cluster.system_id
    }

    pub fn hop<'a>(&'a self, caller: &'a Caller, deadline: Instant) -> Hop<'a> {
        Hop { primary: self, caller, deadline, flow: Flow::Server }
    }
}

impl PartialEq for Primary {
    fn eq(&self, other: &Self) -> bool {
        self.timeline() == other.timeline() && self.member().address == other.member().address
    }
}

/// One attempt at another node, in the name of a client.
#[derive(Clone, Copy)]
pub struct Hop<'a> {
    pub primary: &'a Primary,
    pub caller: &'a Caller,
    pub deadline: Instant,
    /// Only writes name their connection.
    pub flow: Flow,
}
