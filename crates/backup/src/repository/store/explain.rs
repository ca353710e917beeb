//! Turns the errors of `object_store` into messages without secrets. The library gives the response of a server only as text.

use std::io;

use understudy_types::Cloud;
use understudy_types::text::{causes, cut, with_causes, without_credentials};

use crate::problem::Problem;

/// The maximum length of a reason that comes from the object store.
const REASON_CHARS_MAX: usize = 300;
const METADATA_ADDRESS: &str = "169.254.169.254";
/// Azure reports the outcome of a deletion with a sentence instead of a code.
const NO_BUCKET: [&str; 3] = ["NoSuchBucket", "ContainerNotFound", "container does not exist"];
/// The variants of the error do not tell this for a list, a deletion in Azure, or a request for a token.
const DENIED: [&str; 4] = ["code: 401", "code: 403", "performing token request", "InvalidAuthenticationInfo"];
/// How S3 and Azure refuse to read an object in an archive tier. Google has no such tier.
const OFFLINE: [&str; 3] = ["InvalidObjectState", "BlobArchived", "BlobBeingRehydrated"];
/// How Azure and S3 put off one deletion of a batch that succeeds as a whole.
const PUT_OFF: [&str; 5] = ["(code: 429)", "(code: 500)", "(code: 503)", "(code: SlowDown)", "(code: InternalError)"];
/// Some servers send this code with status 400, and a proxy sends the status without a code.
const NOT_IMPLEMENTED: [&str; 2] = ["<Code>NotImplemented</Code>", "501 Not Implemented"];

pub(super) fn is_not_implemented(error: &object_store::Error) -> bool {
    mentions(&with_causes(error), &NOT_IMPLEMENTED)
}

pub(super) fn is_deletion_throttled(error: &object_store::Error) -> bool {
    mentions(&with_causes(error), &PUT_OFF)
}

pub(super) fn is_offline(error: &object_store::Error) -> bool {
    mentions(&with_causes(error), &OFFLINE)
}

/// A missing bucket has the same HTTP status as a missing object.
pub(super) fn is_missing_object(error: &object_store::Error) -> bool {
    matches!(error, object_store::Error::NotFound { source, .. } if !mentions(&source.to_string(), &NO_BUCKET))
}

/// Whether the credentials lack a permission. A token service that fails does not count.
pub(super) fn is_denied(error: &object_store::Error) -> bool {
    let of_directory = causes(error).find_map(|cause| cause.downcast_ref::<io::Error>());
    of_directory.is_some_and(|cause| cause.kind() == io::ErrorKind::PermissionDenied)
        || with_causes(error).contains("code: 403")
}

/// Explains an error in one line. For a request to a cloud, it adds advice for what operators usually get wrong.
pub(super) fn explain(error: &object_store::Error, cloud: Option<Cloud>) -> Problem {
    let text = without_credentials(&with_causes(error));
    if let Some(cloud) = cloud
        && text.contains(METADATA_ADDRESS)
    {
        return Problem::of_cause(format!("there are no credentials: set {} for the server", credentials(cloud)));
    }

    if let Some(cause) = causes(error).find_map(|cause| cause.downcast_ref::<io::Error>()) {
        let reason = match cloud {
            Some(_) => format!("cannot reach {}: {cause}", server(&text).unwrap_or("the server")),
            None => cause.to_string(),
        };
        return Problem { text: cut(&reason, REASON_CHARS_MAX), cause: Some(without_secrets(&cause.to_string())) };
    }

    let advice = match cloud {
        Some(cloud) if mentions(&text, &NO_BUCKET) => {
            format!("; create the {}, or correct the URL", cloud.bucket_noun())
        }
        Some(cloud) if mentions(&text, &DENIED) => {
            format!("; check {}, and the permissions on the {}", credentials(cloud), cloud.bucket_noun())
        }
        Some(_) | None => String::new(),
    };
    // The outer errors name the request.
    let cause = causes(error).last().map(|innermost| without_secrets(&innermost.to_string()));
    Problem { text: format!("{}{advice}", cut(&answer(&text), REASON_CHARS_MAX)), cause }
}

fn without_secrets(cause: &str) -> String {
    cut(&answer(&without_credentials(cause)), REASON_CHARS_MAX)
}

fn mentions(text: &str, phrases: &[&str]) -> bool {
    phrases.iter().any(|phrase| text.contains(phrase))
}

fn credentials(cloud: Cloud) -> &'static str {
    match cloud {
        Cloud::S3 => "AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY",
        Cloud::Azure => "AZURE_STORAGE_ACCOUNT_KEY or AZURE_STORAGE_SAS_TOKEN",
        Cloud::Google => "GOOGLE_APPLICATION_CREDENTIALS or GOOGLE_SERVICE_ACCOUNT_KEY",
    }
}

/// The first part of the URL of the request. `object_store` leaves out a URL with a SAS token.
fn server(text: &str) -> Option<&str> {
    let url = text.split(' ').find(|word| word.starts_with("http://") || word.starts_with("https://"))?;
    Some(url.match_indices('/').nth(2).map_or(url, |(end, _)| &url[..end]))
}

/// Of a response in XML, only the code and the first line of the message remain: other parts may contain the signature of the
/// request. Any response ends before the signature of a SAS token, because the error page of a proxy may repeat the URL.
fn answer(text: &str) -> String {
    let part = |name: &str| {
        let (_, rest) = text.split_once(&format!("<{name}>"))?;
        rest.split_once(&format!("</{name}>"))?.0.lines().next()
    };
    let answer = match (part("Code"), part("Message")) {
        (Some(code), Some(message)) => format!("the server answers {code}: {message}"),
        (Some(code), None) => format!("the server answers {code}"),
        (None, _) => text.split_whitespace().collect::<Vec<_>>().join(" "),
    };

    let signature = ["sig=", "sig%3"].iter().filter_map(|start| answer.find(start)).min();
    answer[..signature.unwrap_or(answer.len())].to_owned()
}
