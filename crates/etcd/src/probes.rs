//! `/version`, `/health` and `/metrics`. They need no user, and answer from what this node knows at that moment.

use http::header::CONTENT_TYPE;
use http::{Response, StatusCode, Uri};
use serde_json::json;
use tonic::body::Body;
use understudy_rules::settings::etcd::{cluster_version, version};
use understudy_telemetry::collect::resident_bytes;

use crate::backend::Backend;
use crate::gateway::json_response;
use crate::leader::{leader, leader_without_space};

/// Returns `None` for any other path.
pub(crate) fn answer(backend: &Backend, uri: &Uri) -> Option<Response<Body>> {
    let view = backend.database().view();
    let settings = &view.cluster.settings;
    let (status, body) = match uri.path() {
        "/version" => {
            (StatusCode::OK, json!({ "etcdserver": version(settings), "etcdcluster": cluster_version(settings) }))
        }
        "/health" => match trouble(backend, uri.query().unwrap_or_default()) {
            None => (StatusCode::OK, json!({ "health": "true", "reason": "" })),
            Some(reason) => (StatusCode::SERVICE_UNAVAILABLE, json!({ "health": "false", "reason": reason })),
        },
        "/metrics" => return metrics(backend),
        _ => return None,
    };
    Some(json_response(status, &body))
}

/// The one metric that `etcdctl check datascale` reads. It sends no user, and access control keeps metrics from strangers.
fn metrics(backend: &Backend) -> Option<Response<Body>> {
    let view = backend.database().view();
    let bytes = resident_bytes().filter(|_| view.knows_users() && !view.cluster.access.enabled)?;
    let text = format!("# The other metrics are on the HTTP port.\nprocess_resident_memory_bytes {bytes}\n");
    Response::builder().header(CONTENT_TYPE, "text/plain; version=0.0.4").body(Body::new(text)).ok()
}

fn trouble(backend: &Backend, query: &str) -> Option<&'static str> {
    let view = backend.database().view();
    let has = |parameter: &str| query.split('&').any(|given| given == parameter);
    let is_handicapped = view.health.of(view.me).and_then(|own| own.gravest(|effects| effects.no_clients)).is_some();
    if leader_without_space(&view).is_some() && !has("exclude=NOSPACE") {
        Some("ALARM NOSPACE")
    } else if leader(&view).is_none() && !has("serializable=true") {
        Some("RAFT NO LEADER")
    } else if is_handicapped || backend.revisions().is_err() {
        Some("RANGE ERROR: this node cannot answer reads; see understudy status")
    } else {
        None
    }
}
