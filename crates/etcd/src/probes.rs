//! `/version`, `/health`, `/livez` and `/readyz`. They need no user, and answer from what this node knows at that moment.

use http::header::CONTENT_TYPE;
use http::{Response, StatusCode, Uri};
use serde_json::json;
use tonic::body::Body;
use understudy_member::view::NodeView;
use understudy_rules::settings::etcd::{AlarmKind, cluster_version, version};

use crate::alarms;
use crate::backend::Backend;
use crate::gateway::json_response;
use crate::leader::leader;

const NO_READS: &str = "this node cannot answer reads; see understudy status";

/// etcd's name of a check, and why it fails.
type Check = (&'static str, Option<&'static str>);

/// Returns `None` for any other path.
pub(crate) fn answer(backend: &Backend, uri: &Uri) -> Option<Response<Body>> {
    let view = backend.database().view();
    let settings = &view.cluster.settings;
    let (status, body) = match uri.path() {
        "/version" => {
            (StatusCode::OK, json!({ "etcdserver": version(settings), "etcdcluster": cluster_version(settings) }))
        }
        "/health" => match trouble(backend, &view, uri) {
            None => (StatusCode::OK, json!({ "health": "true", "reason": "" })),
            Some(reason) => (StatusCode::SERVICE_UNAVAILABLE, json!({ "health": "false", "reason": reason })),
        },
        _ => return checks(backend, &view, uri),
    };
    Some(json_response(status, &body))
}

fn has_parameter(uri: &Uri, parameter: &str) -> bool {
    uri.query().unwrap_or_default().split('&').any(|given| given == parameter)
}

fn is_excluded(uri: &Uri, name: &str) -> bool {
    has_parameter(uri, &format!("exclude={name}"))
}

fn can_read(backend: &Backend, view: &NodeView) -> bool {
    let handicap = view.health.of(view.me).and_then(|own| own.gravest(|effects| effects.no_clients));
    handicap.is_none() && backend.revisions().is_ok()
}

fn trouble(backend: &Backend, view: &NodeView, uri: &Uri) -> Option<String> {
    if let Some(alarm) = alarms::current(view).iter().find(|alarm| !is_excluded(uri, alarm.kind.as_str())) {
        Some(format!("ALARM {}", alarm.kind.as_str()))
    } else if leader(view).is_none() && !has_parameter(uri, "serializable=true") {
        Some("RAFT NO LEADER".to_owned())
    } else {
        (!can_read(backend, view)).then(|| format!("RANGE ERROR: {NO_READS}"))
    }
}

/// `/livez` and `/readyz`, and their single checks such as `/readyz/linearizable_read`.
fn checks(backend: &Backend, view: &NodeView, uri: &Uri) -> Option<Response<Body>> {
    let path = uri.path().strip_prefix('/')?;
    let (probe, only) = path.split_once('/').map_or((path, None), |(probe, check)| (probe, Some(check)));
    let mut checks = match probe {
        // A supervisor restarts what is not live. That would not help a witness, or a node that is being seeded.
        "livez" => vec![("serializable_read", None)],
        "readyz" => readiness(backend, view),
        _ => return None,
    };
    checks.retain(|(name, _)| only.is_none_or(|only| only == *name));
    if checks.is_empty() {
        return None;
    }
    checks.retain(|(name, _)| !is_excluded(uri, name));

    let line = |(name, problem): &Check| match problem {
        None => format!("[+]{name} ok\n"),
        Some(problem) => format!("[-]{name} failed: {problem}\n"),
    };
    let lines: String = checks.iter().map(line).collect();
    let is_verbose = uri.query().unwrap_or_default().split('&').any(|given| given.split('=').next() == Some("verbose"));
    let (status, text) = match checks.iter().all(|(_, problem)| problem.is_none()) {
        true if is_verbose => (StatusCode::OK, lines + "ok\n"),
        true => (StatusCode::OK, "ok\n".to_owned()),
        false => (StatusCode::SERVICE_UNAVAILABLE, lines),
    };
    Response::builder().status(status).header(CONTENT_TYPE, "text/plain; charset=utf-8").body(Body::new(text)).ok()
}

fn readiness(backend: &Backend, view: &NodeView) -> Vec<Check> {
    let is_corrupt = alarms::current(view).iter().any(|alarm| alarm.kind == AlarmKind::Corrupt);
    let no_reads = (!can_read(backend, view)).then_some(NO_READS);
    let no_leader = leader(view).is_none().then_some("etcdserver: no leader");
    let delayed = view.is_delayed().then_some("this node is a delayed standby");
    vec![
        ("data_corruption", is_corrupt.then_some("alarm activated: CORRUPT")),
        ("serializable_read", no_reads),
        ("linearizable_read", no_leader.or(delayed).or(no_reads)),
    ]
}
