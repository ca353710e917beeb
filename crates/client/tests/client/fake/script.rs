//! Lets a test record and answer the calls of every service, also of those that the fake nodes do not implement.

use std::convert::Infallible;
use std::future::{Ready, ready};
use std::sync::Arc;
use std::task::{Context, Poll};

use parking_lot::Mutex;
use tokio::sync::watch;
use tonic::body::Body;
use tonic::codegen::{BoxFuture, Service, http};
use tonic::server::Grpc;
use tonic::service::Routes;
use tonic::{Request, Response, Status};
use understudy_api::codec::Codec;
use understudy_api::v1;
use understudy_types::WatchExt;

use super::{Cluster, World};

const STATUS_PATH: &str = "/understudy.v1.Cluster/Status";

pub enum Reply {
    /// One message in which every field has its default. It fits every call, also one that returns a stream.
    Empty,
    Fail(Status),
    /// [`Reply::Empty`] after [`Cluster::release_calls`].
    Hold,
}

/// What a node knows when it answers a status request.
#[derive(Clone, Copy)]
pub struct Moment {
    pub node: usize,
    /// The number of status requests to this node, including this one.
    pub status_requests: usize,
    /// The number of other calls to all nodes.
    pub calls: usize,
}

#[derive(Clone, Copy)]
pub struct Script {
    /// Answers every call except a status request. It gets the node, and the number of earlier calls to all nodes.
    pub reply: fn(usize, usize) -> Reply,
    /// Changes or refuses the status that a node would report.
    pub status: fn(Moment, &mut v1::StatusResponse) -> Result<(), Status>,
}

#[derive(Default)]
pub(super) struct Scripted {
    script: Option<Script>,
    /// The node and the method of each call that the script has answered.
    calls: Vec<(usize, String)>,
    held_calls: watch::Sender<usize>,
    is_released: watch::Sender<bool>,
}

impl Cluster {
    pub fn follow_script(&self, script: Script) {
        self.lock().scripted.script = Some(script);
    }

    /// The node and the method of each call that the script has answered, in order of arrival.
    pub fn scripted_calls(&self) -> Vec<(usize, String)> {
        self.lock().scripted.calls.clone()
    }

    /// The number of calls that have got [`Reply::Hold`].
    pub fn held_calls(&self) -> watch::Receiver<usize> {
        self.lock().scripted.held_calls.subscribe()
    }

    pub fn release_calls(&self) {
        self.lock().scripted.is_released.send_replace(true);
    }
}

impl World {
    pub(super) fn scripted_status(
        &self,
        node: usize,
        mut status: v1::StatusResponse,
    ) -> Result<v1::StatusResponse, Status> {
        if let Some(script) = self.scripted.script {
            let status_requests = self.nodes[node].status_requests;
            (script.status)(Moment { node, status_requests, calls: self.scripted.calls.len() }, &mut status)?;
        }
        Ok(status)
    }
}

impl Scripted {
    /// `None` if the services of the node answer the call.
    fn reply(&mut self, node: usize, path: &str) -> Option<Reply> {
        let script = self.script.filter(|_| path != STATUS_PATH)?;
        let reply = (script.reply)(node, self.calls.len());

        let (_, method) = path.rsplit_once('/').expect("the path of a call");
        self.calls.push((node, method.to_owned()));
        if matches!(reply, Reply::Hold) && !self.is_released.get() {
            self.held_calls.send_modify(|count| *count += 1);
        }
        Some(reply)
    }
}

/// The services of a node, behind the script.
#[derive(Clone)]
pub(super) struct Port {
    pub me: usize,
    pub world: Arc<Mutex<World>>,
    pub services: Routes,
}

impl Service<http::Request<Body>> for Port {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<Self::Response, Infallible>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let mut world = self.world.lock();
        let reply = world.scripted.reply(self.me, request.uri().path());
        let mut is_released = world.scripted.is_released.subscribe();
        drop(world);

        let Some(reply) = reply else { return Box::pin(self.services.call(request)) };
        Box::pin(async move {
            let answer = match reply {
                Reply::Empty => Ok(()),
                Reply::Fail(status) => Err(status),
                Reply::Hold => is_released.wait_for(|it| *it).await.map(drop).map_err(|_| Status::unavailable("ended")),
            };
            Ok(Grpc::new(Codec::<(), ()>::default()).unary(Answer(answer), request).await)
        })
    }
}

/// In protobuf, `()` is the message without fields.
struct Answer(Result<(), Status>);

impl Service<Request<()>> for Answer {
    type Response = Response<()>;
    type Error = Status;
    type Future = Ready<Result<Response<()>, Status>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Status>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Request<()>) -> Self::Future {
        ready(self.0.clone().map(Response::new))
    }
}
