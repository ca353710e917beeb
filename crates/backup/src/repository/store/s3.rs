//! Configures the client of an S3 bucket from the `AWS_*` variables.
//!
//! `object_store` panics at the first request if a value does not fit into a URL or a header, and a panic ends a server. Every
//! value is therefore checked here. Errors name the variable but never show its value, which may be a secret.

use std::time::Duration;

use http::HeaderValue;
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey as Key};
use object_store::{BackoffConfig, ClientConfigKey, ClientOptions, RetryConfig};
use url::Url;

use super::REQUEST_TIMEOUT;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// These two limits keep the URL of every request below 64 KiB, the maximum of the HTTP client.
const VALUE_BYTES_MAX: usize = 2 << 10;
const TOKEN_BYTES_MAX: usize = 16 << 10;
const DURATION_MAX: Duration = Duration::from_secs(365 * 24 * 3_600);
/// The sizes that HTTP/2 allows.
const FRAME_BYTES: std::ops::Range<u32> = 1 << 14..1 << 24;

/// The error says which variable is wrong.
pub(super) fn configure(
    bucket: &str,
    environment: impl Iterator<Item = (String, String)>,
) -> Result<AmazonS3Builder, String> {
    let variables: Vec<(Key, String, String)> = environment
        .filter(|(name, _)| name.starts_with("AWS_"))
        .filter_map(|(name, value)| Some((name.to_ascii_lowercase().parse().ok()?, name, value)))
        .collect();
    let has_keys = variables.iter().any(|(key, ..)| *key == Key::AccessKeyId);
    // `Store` limits the time of a request, because it knows how much data is sent.
    let mut client = ClientOptions::new().with_timeout_disabled().with_connect_timeout(CONNECT_TIMEOUT);
    let mut builder = AmazonS3Builder::new().with_bucket_name(bucket).with_retry(RetryConfig {
        backoff: BackoffConfig { max_backoff: Duration::from_secs(2), ..BackoffConfig::default() },
        max_retries: 4,
        retry_timeout: REQUEST_TIMEOUT,
    });
    for (key, name, value) in variables {
        // The URL names the bucket, and static keys replace all other sources of credentials.
        if key == Key::Bucket || (has_keys && CREDENTIAL_SOURCES.contains(&key)) {
            continue;
        }
        check(key, &value).map_err(|why| format!("{name} {why}; correct the variable, and start the process again"))?;
        // The AWS tools accept such an endpoint without another variable.
        if matches!(key, Key::Endpoint | Key::S3Endpoint) && value.starts_with("http://") {
            client = client.with_allow_http(true);
        }
        if let Key::Client(key) = key {
            client = client.with_config(key, value);
        } else {
            builder = builder.with_config(key, value);
        }
    }
    Ok(builder.with_client_options(client))
}

const CREDENTIAL_SOURCES: [Key; 8] = [
    Key::MetadataEndpoint,
    Key::ContainerCredentialsRelativeUri,
    Key::ContainerCredentialsFullUri,
    Key::ContainerAuthorizationTokenFile,
    Key::WebIdentityTokenFile,
    Key::RoleArn,
    Key::RoleSessionName,
    Key::StsEndpoint,
];

/// The error continues a sentence that begins with the name of the variable.
#[expect(clippy::wildcard_enum_match_arm, reason = "the keys of object_store are not exhaustive")]
fn check(key: Key, value: &str) -> Result<(), &'static str> {
    use ClientConfigKey::*;
    let require = |is_valid: bool, why| if is_valid { Ok(()) } else { Err(why) };
    match key {
        // These never become part of a request.
        Key::SecretAccessKey | Key::Client(ProxyCaCertificate | ProxyExcludes) => Ok(()),
        Key::Token => check_text(value, TOKEN_BYTES_MAX),
        Key::Endpoint
        | Key::S3Endpoint
        | Key::StsEndpoint
        | Key::MetadataEndpoint
        | Key::ContainerCredentialsFullUri => require(is_url(value), "is not a URL such as https://HOST:PORT"),
        Key::ContainerCredentialsRelativeUri => {
            require(value.starts_with('/') && is_url(&format!("http://host{value}")), "is not the path of a URL")
        }
        Key::Region | Key::DefaultRegion => {
            let is_name = value.chars().all(|char| char.is_ascii_alphanumeric() || "-_.".contains(char));
            require(is_name && is_url(&format!("https://s3.{value}.host")), "is not a region such as eu-west-1")
        }
        Key::WebIdentityTokenFile | Key::ContainerAuthorizationTokenFile => {
            // `object_store` reports a file that cannot be read.
            let Ok(file) = std::fs::metadata(value) else { return Ok(()) };
            require(file.is_file() && file.len() <= TOKEN_BYTES_MAX as u64, "does not name a file with a token")?;
            let is_header = || HeaderValue::from_bytes(&std::fs::read(value).unwrap_or_default()).is_ok();
            let why = "names a file that contains a line break or another control character";
            require(key == Key::WebIdentityTokenFile || is_header(), why)
        }
        Key::Client(
            Timeout | ConnectTimeout | ReadTimeout | PoolIdleTimeout | Http2KeepAliveInterval | Http2KeepAliveTimeout,
        ) => {
            let is_valid = humantime::parse_duration(value).is_ok_and(|duration| duration <= DURATION_MAX);
            require(is_valid, "is not a duration of at most a year, such as 30s")
        }
        Key::Client(Http2MaxFrameSize) => {
            let is_valid = value.parse().is_ok_and(|bytes| FRAME_BYTES.contains(&bytes));
            require(is_valid, "is not a number from 16384 to 16777215")
        }
        _ => check_text(value, VALUE_BYTES_MAX),
    }
}

fn check_text(value: &str, bytes_max: usize) -> Result<(), &'static str> {
    if value.len() > bytes_max {
        return Err("is too long");
    }
    let is_printable = value.bytes().all(|byte| matches!(byte, b' '..=b'~'));
    if is_printable { Ok(()) } else { Err("contains a line break or another character that is not printable ASCII") }
}

/// Each request passes through both parsers, which accept different texts.
fn is_url(value: &str) -> bool {
    let has_host = |uri: http::Uri| matches!(uri.scheme_str(), Some("http" | "https")) && uri.host() > Some("");
    check_text(value, VALUE_BYTES_MAX).is_ok()
        && !value.contains('#')
        && value.parse().is_ok_and(has_host)
        && Url::parse(value).is_ok()
}
