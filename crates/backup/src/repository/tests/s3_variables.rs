//! No value of an `AWS_*` variable makes a request panic. All requests go to a server on loopback.

use super::s3_faults::{bucket, serve};
use super::*;

fn refusal(variables: &[(&str, &str)]) -> String {
    let variables = variables.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
    Store::open("s3://backups", variables).expect_err("refused before any request").to_string()
}

#[test]
fn a_malformed_address_is_refused_by_the_name_of_its_variable() {
    let long = format!("http://127.0.0.1/{}", "a".repeat(70_000));
    let urls = ["", "127.0.0.1:9000", "localhost", "http://", "http://:1", "ftp://127.0.0.1", "http://127.0.0.1:99999"];
    let more = ["http://127.0.0.1:1\n", " http://127.0.0.1", "http://[::1", "http://1.2.3.4.5", "\"http://a\"", &long];
    for name in [
        "AWS_ENDPOINT",
        "AWS_ENDPOINT_URL",
        "AWS_ENDPOINT_URL_S3",
        "AWS_ENDPOINT_URL_STS",
        "AWS_METADATA_ENDPOINT",
        "AWS_CONTAINER_CREDENTIALS_FULL_URI",
    ] {
        for value in urls.iter().chain(&more) {
            assert!(refusal(&[(name, value)]).contains(&format!("{name} is not a URL")), "{name}={value}");
        }
    }
    for (name, value) in [("AWS_REGION", "eu west"), ("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI", "/a b")] {
        assert!(refusal(&[(name, value)]).contains(name));
    }
    let token = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(&token, "secret\n").expect("written");
    let refused = refusal(&[("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", token.path().to_str().expect("text"))]);
    assert!(refused.contains("line break") && !refused.contains("secret"), "{refused}");
}

#[tokio::test]
async fn any_value_of_another_variable_is_refused_or_works() {
    let endpoint = serve(|_| 403).await;
    let long = "a".repeat(70_000);
    let values = ["", "secret\n", "ä", "a b", "0", "4294967295", "500000000000years", &long];
    let names = "ACCESS_KEY_ID SECRET_ACCESS_KEY SESSION_TOKEN REGION DEFAULT_REGION CHECKSUM_ALGORITHM CONDITIONAL_PUT \
                 COPY_IF_NOT_EXISTS SERVER_SIDE_ENCRYPTION SSE_KMS_KEY_ID REQUEST_PAYER UNSIGNED_PAYLOAD USER_AGENT \
                 DEFAULT_CONTENT_TYPE TIMEOUT CONNECT_TIMEOUT READ_TIMEOUT POOL_IDLE_TIMEOUT POOL_MAX_IDLE_PER_HOST \
                 HTTP2_MAX_FRAME_SIZE HTTP2_KEEP_ALIVE_INTERVAL HTTP2_KEEP_ALIVE_TIMEOUT ROLE_ARN";
    let mut attempts = Vec::new();
    for name in names.split(' ').map(|name| format!("AWS_{name}")) {
        for value in values {
            // Loading the certificates of the system would take most of the time.
            let store = bucket(&endpoint, &[("AWS_DISABLE_SYSTEM_CERTIFICATES", "true"), (&name, value)]);
            attempts.push(async move { store?.create("object", Bytes::new()).await });
        }
    }
    for attempt in futures::future::join_all(attempts).await {
        attempt.expect_err("the variable or the request is refused");
    }
    let refused = bucket(&endpoint, &[("AWS_SESSION_TOKEN", "secret\n")]).expect_err("refused").to_string();
    assert!(refused.contains("AWS_SESSION_TOKEN contains a line break") && !refused.contains("secret"), "{refused}");
}
