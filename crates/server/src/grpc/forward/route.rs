//! Where requests for the primary go now.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status};
use understudy_api::error::{Reason, RpcError, UnknownWhy};
use understudy_api::internal::forwarding_client::ForwardingClient;
use understudy_api::internal::{self, ConfirmPositionRequest};
use understudy_database::reads::{Includes, PrimaryLink};
use understudy_member::view::NodeView;
use understudy_net::dial::describe;
use understudy_net::member_channel::is_turned_away;
use understudy_net::{Dialer, MemberChannel, Tuning};
use understudy_telemetry::instruments::Instruments;
use understudy_types::text::causes;
use understudy_types::{Lsn, NodeName, Position, TimelineId, WatchExt, WatchReceiverExt};

use super::pipelines::Pipelines;
use super::{Kind, no_answer};
use crate::grpc::kv::READ_DEADLINE;

/// The cluster state tells of a failover, so pings need only find dead connections. They may wait behind large commits.
const TUNING: Tuning = Tuning { ping_timeout: Duration::from_secs(5), ..Tuning::PEER };
/// How long a stopping node waits for the answers to what it has forwarded.
const LAST_ANSWERS_WAIT: Duration = Duration::from_secs(2);

#[derive(Clone)]
pub enum Route {
    /// The setting is off, or this node is not a member.
    Off,
    /// No node has opened the present timeline.
    None,
    /// This node is the primary of the timeline.
    Here(TimelineId),
    Primary(Arc<Link>),
}

impl Route {
    /// Follows the view of this node until `stop`. Unlike the view, the result changes only with the route. It is off unless
    /// `is_on` holds.
    pub fn follow(
        mut view: watch::Receiver<Arc<NodeView>>,
        is_on: fn(&NodeView) -> bool,
        dialer: Dialer,
        stop: &CancellationToken,
    ) -> watch::Receiver<Self> {
        let (routes, route) = watch::channel(Self::Off);
        let stop = stop.clone();
        tokio::spawn(async move {
            loop {
                let view_now = view.get_and_update();
                routes.send_if_modified(|route| route.update(&view_now, is_on(&view_now), &dialer));
                // The view holds the engine, which must not stay open because of this task.
                drop(view_now);
                if !matches!(stop.run_until_cancelled(view.changed()).await, Some(Ok(()))) {
                    break;
                }
            }
            drop(view);

            // The end of the channel gives up every forwarded request, and leaves the outcome of a write unknown.
            if routes.with(|route| matches!(route, Self::Primary(_))) {
                tokio::time::timeout(LAST_ANSWERS_WAIT, routes.closed()).await.ok();
            }
        });
        route
    }

    /// Returns whether the route has changed.
    fn update(&mut self, view: &NodeView, is_on: bool, dialer: &Dialer) -> bool {
        let other = view.open_primary().filter(|id| *id != view.me);
        let other = other.and_then(|id| view.cluster.members.get_key_value(&id));
        let next = match (view.primary_of, other) {
            _ if !is_on => Self::Off,
            (Some(timeline), _) => Self::Here(timeline),
            (None, None) => Self::None,
            (None, Some((id, member))) => {
                let timeline = view.cluster.timeline();
                if matches!(self, Self::Primary(link) if link.timeline() == timeline && link.address == member.address)
                {
                    return false;
                }
                let (system_id, node_id) = (view.cluster.system_id.get(), view.me.get());
                let forwarder = internal::Forwarder { system_id, node_id, timeline: timeline.get() };
                let dialer = dialer.to_member(*id, &member.name);
                Link::new(&dialer, &member.name, &member.address, forwarder).map_or(Self::None, Self::Primary)
            }
        };
        let is_same = match (&*self, &next) {
            (Self::Off, Self::Off) | (Self::None, Self::None) => true,
            (Self::Here(present), Self::Here(next)) => present == next,
            _ => false,
        };
        *self = next;
        !is_same
    }
}

/// The connections to the primary of one timeline. They are opened when they are first used.
///
/// Beats and WAL have other connections, so they never wait behind a commit. Neither do reads and keep-alives.
pub struct Link {
    pub(super) forwarder: internal::Forwarder,
    name: NodeName,
    address: String,
    reads: MemberChannel,
    writes: MemberChannel,
    pub(super) pipelines: Pipelines,
}

impl Link {
    /// `None` if the address is malformed.
    fn new(dialer: &Dialer, name: &NodeName, address: &str, forwarder: internal::Forwarder) -> Option<Arc<Self>> {
        let channel = || MemberChannel::new(dialer, address, &TUNING).ok();
        let (reads, writes) = (channel()?, channel()?);
        let pipelines = Pipelines::default();
        Some(Arc::new(Self { forwarder, name: name.clone(), address: address.to_owned(), reads, writes, pipelines }))
    }

    pub(super) fn timeline(&self) -> TimelineId {
        TimelineId::new(self.forwarder.timeline)
    }

    pub(super) fn channel(&self, kind: Kind) -> MemberChannel {
        match kind {
            Kind::Read | Kind::Repeatable => self.reads.clone(),
            Kind::Write => self.writes.clone(),
        }
    }

    /// Waits for `answer` until the deadline, or until there is a later primary: a frozen one never answers. An election
    /// alone does not end the wait, because a primary that hands over still answers. Every error has a reason.
    pub(super) async fn exchange<A>(
        &self,
        route: &watch::Receiver<Route>,
        deadline: Instant,
        answer: impl Future<Output = Result<A, Status>>,
    ) -> Result<A, Status> {
        let mut route = route.clone();
        let is_replaced = |route: &Route| match route {
            Route::Off | Route::None => false,
            Route::Here(_) => true,
            Route::Primary(link) => link.timeline() != self.timeline() || link.address != self.address,
        };
        tokio::select! {
            biased;
            answer = answer => answer.map_err(|status| self.with_reason(status)),
            _ = route.wait_for(is_replaced) => Err(lost()),
            () = sleep_until(deadline) => Err(lost()),
        }
    }

    /// Gives a reason to an error of the connection or the peer port.
    fn with_reason(&self, status: Status) -> Status {
        if !status.details().is_empty() {
            return status;
        }
        if is_turned_away(&status) || causes(&status).any(|cause| cause.is::<tonic::ConnectError>()) {
            let (name, why) = (&self.name, describe(&status));
            let message = format!("this node cannot reach the primary, {name}: {why}; try again, or ask another node");
            return RpcError::new(Reason::NoPrimary, message).into();
        }
        if status.code() == Code::OutOfRange {
            return RpcError::new(Reason::LimitExceeded, status.message()).into();
        }
        tracing::debug!(primary = %self.name, why = describe(&status), "a forwarded request got no answer");
        lost()
    }
}

/// The request may have reached the primary.
fn lost() -> Status {
    RpcError::commit_outcome_unknown(None, UnknownWhy::StepDown).into()
}

/// Asks the primary for the positions of linearizable reads.
pub struct Positions {
    pub route: watch::Receiver<Route>,
    pub instruments: Arc<Instruments>,
}

impl PrimaryLink for Positions {
    fn confirmed_position(&self, includes: Includes) -> BoxFuture<'_, Result<Position, RpcError>> {
        async move {
            let Route::Primary(link) = self.route.get() else { return Err(no_answer()) };
            self.instruments.forwarded.with(["position"]).increment();
            let mut client = ForwardingClient::new(link.channel(Kind::Read));
            let (forwarder, includes_events) = (Some(link.forwarder), includes == Includes::Events);
            let answer = client.confirm_position(ConfirmPositionRequest { forwarder, includes_events });
            match link
                .exchange(&self.route, Instant::now() + READ_DEADLINE, answer)
                .await
                .map(tonic::Response::into_inner)
            {
                Ok(answer) => Ok(Position::new(TimelineId::new(answer.timeline), Lsn::new(answer.lsn))),
                Err(status) => {
                    let refusal = RpcError::from_status(&status).filter(|error| !error.reason.may_have_taken_effect());
                    Err(refusal.unwrap_or_else(no_answer))
                }
            }
        }
        .boxed()
    }
}
