//! The form of every call: a POST with a JSON object, answered by a JSON object.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::{FromRequest, Request};
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, timeout};
use tonic::{Code, Status};
use understudy_api::error::{Reason, RpcError};
use understudy_front::credentials::credentials;
use understudy_rules::access::{Caller, Credentials};
use understudy_types::text::cut;

use super::Console;
use crate::http::json;

/// The keys of one page of the browser fit.
const BODY_BYTES_MAX: usize = 128 << 10;
const BODY_TIMEOUT: Duration = Duration::from_secs(5);
const READ_TIMEOUT: Duration = Duration::from_secs(5);
const JSON: &str = "application/json";

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Nothing {}

pub struct Call<T = Nothing> {
    pub console: Arc<Console>,
    pub from: Credentials,
    pub caller: Caller,
    pub arguments: T,
}

impl<T: DeserializeOwned> FromRequest<Arc<Console>> for Call<T> {
    type Rejection = Failure;

    async fn from_request(request: Request, console: &Arc<Console>) -> Result<Self, Failure> {
        // A form of another site cannot send this type, and a script must ask first.
        let kind = request.headers().get(header::CONTENT_TYPE).and_then(|kind| kind.to_str().ok());
        if kind.and_then(|kind| kind.split(';').next()) != Some(JSON) {
            return Err(RpcError::invalid_argument("the call has no JSON; set content-type: application/json").into());
        }
        let from = credentials(&console.logins, &console.logins.view(), &request);
        let from = from.ok_or_else(|| RpcError::internal("the caller of the request was not determined"))?;
        let Ok(Ok(body)) = timeout(BODY_TIMEOUT, axum::body::to_bytes(request.into_body(), BODY_BYTES_MAX)).await
        else {
            let why = format!("cannot read the call; send at most {BODY_BYTES_MAX} bytes within {BODY_TIMEOUT:?}");
            return Err(RpcError::invalid_argument(why).into());
        };
        let arguments = serde_json::from_slice(&body).map_err(|error| {
            RpcError::invalid_argument(format!("the call is malformed: {}", cut(&error.to_string(), 200)))
        })?;
        Ok(Self { console: Arc::clone(console), caller: Caller::Client(from.clone()), from, arguments })
    }
}

pub fn read_deadline() -> Instant {
    Instant::now() + READ_TIMEOUT
}

pub type Answer = Result<Response, Failure>;

/// Protobuf messages have the same JSON as in the output of the command line.
pub fn answer(body: &impl Serialize) -> Answer {
    let body = serde_json::to_vec(body).map_err(|error| RpcError::internal(error.to_string()))?;
    Ok(([(header::CONTENT_TYPE, JSON)], body).into_response())
}

pub struct Failure(pub RpcError);

impl From<RpcError> for Failure {
    fn from(error: RpcError) -> Self {
        Self(error)
    }
}

impl From<Status> for Failure {
    /// Some released errors have no reason.
    fn from(status: Status) -> Self {
        Self(RpcError::from_status(&status).unwrap_or_else(|| RpcError::new(Reason::Refused, status.message())))
    }
}

impl IntoResponse for Failure {
    fn into_response(self) -> Response {
        let statuses = [
            (Code::InvalidArgument, StatusCode::BAD_REQUEST),
            (Code::Unauthenticated, StatusCode::UNAUTHORIZED),
            (Code::PermissionDenied, StatusCode::FORBIDDEN),
            (Code::FailedPrecondition, StatusCode::CONFLICT),
            (Code::ResourceExhausted, StatusCode::TOO_MANY_REQUESTS),
        ];
        let status = statuses.into_iter().find(|(code, _)| *code == self.0.code());
        let status = status.map_or(StatusCode::SERVICE_UNAVAILABLE, |(_, status)| status);
        let body = serde_json::json!({ "reason": self.0.reason.as_str(), "message": self.0.message });
        let mut response = json(status, &body);
        if status == StatusCode::UNAUTHORIZED {
            response.headers_mut().insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
        }
        response
    }
}
