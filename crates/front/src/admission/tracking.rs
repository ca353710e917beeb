//! Enters each connection and each call into the [activity](understudy_database::activity) of the node.

use std::sync::Arc;

use http::header::USER_AGENT;
use http::{HeaderMap, Request};
use tokio::time::Instant;
use tonic::body::Body;
use understudy_database::activity::{Activity, OpenCall, Socket, Stage};
use understudy_net::listen::{ConnectionInfo, Outflow};
use understudy_types::text::cut;

use crate::methods::Method;

const AGENT_CHARS_MAX: usize = 32;

struct ClientSocket(Outflow);

impl Socket for ClientSocket {
    fn received_bytes(&self) -> u64 {
        self.0.received_bytes()
    }

    fn sent_bytes(&self) -> u64 {
        self.0.sent_bytes()
    }

    fn close(&self) {
        self.0.abort();
    }
}

pub(super) fn begin(
    activity: &Arc<Activity>,
    api: &'static str,
    method: &Method,
    request: &Request<Body>,
) -> Option<OpenCall> {
    let connection = request.extensions().get::<ConnectionInfo>()?;
    let session = connection.attachment(|| {
        let socket = Box::new(ClientSocket(connection.outflow()));
        activity.open(api, connection.remote().address, agent(request.headers()), socket)
    })?;
    Some(OpenCall::begin(Arc::clone(session), method.name, method.duration, Stage::Admission, Instant::now()))
}

fn agent(headers: &HeaderMap) -> String {
    let word = headers.get(USER_AGENT).and_then(|value| value.to_str().ok()?.split_whitespace().next());
    cut(word.unwrap_or_default(), AGENT_CHARS_MAX)
}
