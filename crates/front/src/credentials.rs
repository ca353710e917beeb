//! What a request on the client port or the HTTP port shows about its sender.

use http::Request;
use http::header::AUTHORIZATION;
use understudy_database::access::Logins;
use understudy_member::view::NodeView;
use understudy_net::listen::Remote;
use understudy_net::tls::Subject;
use understudy_rules::access::{Credentials, Name};

/// Names a user without a proof, for host rules with the method `trust`.
const USER_HEADER: &str = "understudy-user";

/// `None` if the connection is unknown.
pub fn credentials<B>(logins: &Logins, view: &NodeView, request: &Request<B>) -> Option<Credentials> {
    let remote = Remote::of(request.extensions())?;
    let parse = |text: &str| text.parse::<Name>().ok();

    let certified = match &remote.subject {
        Some(Subject::User(name)) => parse(name),
        // A member is no user.
        Some(Subject::Member(_)) | None => None,
    };
    Some(Credentials {
        login: authorization(request, "Bearer").map(|token| logins.verify_token(view, token)),
        certified,
        claimed: request.headers().get(USER_HEADER).and_then(|name| parse(name.to_str().ok()?)),
        ..Credentials::anonymous(remote.address.ip(), remote.is_tls)
    })
}

/// The value of the header `authorization`, if it has this scheme.
pub fn authorization<'a, B>(request: &'a Request<B>, scheme: &str) -> Option<&'a str> {
    let (given, value) = request.headers().get(AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    given.eq_ignore_ascii_case(scheme).then(|| value.trim())
}
