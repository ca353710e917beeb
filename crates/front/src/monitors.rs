//! Lets only monitors read the metrics.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::{StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use understudy_api::error::{Reason, RpcError};
use understudy_database::access::Logins;
use understudy_rules::access::{Caller, Credentials, Need};
use zeroize::Zeroizing;

use crate::credentials::{authorization, credentials};

pub async fn monitors_only(State(logins): State<Arc<Logins>>, request: Request, next: Next) -> Response {
    let (from, basic) = (credentials(&logins, &logins.view(), &request), basic(&request));
    match authorize(&logins, from, basic).await {
        Ok(()) => next.run(request).await,
        Err(error) => refusal(&error),
    }
}

/// `basic` is the result of [`basic`].
pub async fn authorize(
    logins: &Logins,
    from: Option<Credentials>,
    basic: Option<(String, Zeroizing<String>)>,
) -> Result<(), RpcError> {
    let mut from = from.ok_or_else(|| RpcError::internal("the caller of the request was not determined"))?;
    let access = Arc::clone(logins.view().access());
    if let Some((user, password)) = basic.filter(|_| access.enabled) {
        from.claimed = user.parse().ok();
        // A certificate or the method `trust` needs no password.
        if from.authenticate(&access, false).is_err() {
            from.login = Some(Ok(logins.check_password(&from, &user, password).await?));
        }
    }
    logins.view().authorize(&Caller::Client(from), "reading the metrics", Need::Monitor).map(drop)
}

/// The user and password of HTTP's Basic scheme. The first colon ends the name, so one within the name is written `%3A`.
pub fn basic<B>(request: &Request<B>) -> Option<(String, Zeroizing<String>)> {
    let decoded = Zeroizing::new(BASE64.decode(authorization(request, "Basic")?).ok()?);
    let (user, password) = str::from_utf8(&decoded).ok()?.split_once(':')?;
    Some((user.replace("%3A", ":"), Zeroizing::new(password.to_owned())))
}

pub fn refusal(error: &RpcError) -> Response {
    let text = format!("{error}\n");
    if error.reason == Reason::Unauthenticated {
        let challenge = [(header::WWW_AUTHENTICATE, r#"Basic realm="understudy", charset="UTF-8""#)];
        return (StatusCode::UNAUTHORIZED, challenge, text).into_response();
    }
    let statuses =
        [(Reason::PermissionDenied, StatusCode::FORBIDDEN), (Reason::RateLimited, StatusCode::TOO_MANY_REQUESTS)];
    let status = statuses.into_iter().find(|(reason, _)| *reason == error.reason);
    (status.map_or(StatusCode::SERVICE_UNAVAILABLE, |(_, status)| status), text).into_response()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_name_has_escaped_colons() {
        let value = format!("Basic {}", BASE64.encode("system%3Amonitor:a:b%3A"));
        let request = http::Request::builder().header(header::AUTHORIZATION, value).body(()).expect("a request");

        let (user, password) = basic(&request).expect("a login");
        assert_eq!(user, "system:monitor");
        assert_eq!(password.as_str(), "a:b%3A");
    }
}
