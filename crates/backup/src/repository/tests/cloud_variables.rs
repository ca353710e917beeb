//! No value of an `AZURE_*` or `GOOGLE_*` variable makes a request panic, or appears in a message. All requests go to a server on
//! loopback.

use super::azure::container;
use super::google::bucket;
use super::s3::{failures, open};
use super::s3_faults::serve;

fn assert_refused(url: &str, name: &str, value: &str) {
    let refused = open(url, [(name, value)]).expect_err("refused before any request").to_string();
    assert!(refused.contains(&format!(": {name} ")), "{name}={value}: {refused}");
    assert!(!refused.contains("secret"), "{refused}");
}

#[test]
fn a_malformed_variable_of_azure_is_refused_by_its_name() {
    for (name, value) in [
        ("AZURE_STORAGE_ACCOUNT_NAME", "secret/"),
        ("AZURE_STORAGE_ACCOUNT_KEY", "secret!"),
        ("AZURE_STORAGE_ACCOUNT_KEY", ""),
        ("AZURE_STORAGE_SAS_TOKEN", "secret"),
        ("AZURE_STORAGE_SAS_TOKEN", "https://127.0.0.1/backups?sp=r&sig=secret"),
        ("AZURE_STORAGE_ENCRYPTION_KEY", "secretAA"),
        ("AZURE_STORAGE_ENDPOINT", "secret:1"),
        ("AZURE_STORAGE_ENDPOINT", "http://127.0.0.1/?sig=secret"),
        ("AZURE_AUTHORITY_HOST", "secret"),
        ("AZURE_TENANT_ID", "a secret"),
        ("AZURE_FEDERATED_TOKEN_FILE", "/"),
        ("AZURE_ALLOW_HTTP", "secret"),
        ("AZURE_MSI_ENDPOINT", "secret"),
        ("IDENTITY_ENDPOINT", "secret"),
        ("IDENTITY_HEADER", "secret\n"),
    ] {
        assert_refused("az://backups", name, value);
    }

    let refused = open("az://backups", [("AZURE_STORAGE_TOKEN", "token")]).expect_err("refused").to_string();
    assert!(refused.contains("AZURE_STORAGE_ACCOUNT_NAME is not set"), "{refused}");
}

#[test]
fn a_malformed_variable_of_google_is_refused_by_its_name() {
    for (name, value) in [
        ("GOOGLE_BASE_URL", "secret:1"),
        ("GOOGLE_BEARER_TOKEN", "secret\n"),
        ("GOOGLE_APPLICATION_CREDENTIALS", r#"{"private_key": "secret"}"#),
        ("GOOGLE_SERVICE_ACCOUNT", "/"),
        ("GCE_METADATA_HOST", "a secret"),
        ("GCE_METADATA_IP", ""),
    ] {
        assert_refused("gs://backups", name, value);
    }

    let file = tempfile::NamedTempFile::new().expect("a file");
    let without_pem = r#"{"client_email": "a", "private_key_id": "1", "private_key": "secret"}"#;
    for key in ["secret", "\"secret\"", r#"{"type": "external_account"}"#, without_pem] {
        std::fs::write(&file, key).expect("written");
        assert_refused("gs://backups", "GOOGLE_SERVICE_ACCOUNT_KEY", key);
        assert_refused("gs://backups", "GOOGLE_APPLICATION_CREDENTIALS", file.path().to_str().expect("text"));
    }
}

#[tokio::test]
async fn any_value_of_a_variable_is_refused_or_reaches_the_server() {
    let endpoint = serve(|_| 403).await;
    let (long, longest_sas) = ("a".repeat(70_000), format!("sig={}", "/".repeat(2_040)));
    let values = ["", "a\n", "ä", "a b", "0", "AAAA", "sig=%00%0A#", "sig=%FF", &long, &longest_sas];
    let names = "AZURE_STORAGE_ACCOUNT_NAME AZURE_STORAGE_ACCOUNT_KEY AZURE_STORAGE_SAS_TOKEN AZURE_STORAGE_TOKEN \
                 AZURE_STORAGE_ENCRYPTION_KEY AZURE_DEFAULT_CONTENT_TYPE AZURE_USER_AGENT \
                 GOOGLE_BEARER_TOKEN GOOGLE_SERVICE_ACCOUNT_KEY GOOGLE_DEFAULT_CONTENT_TYPE GOOGLE_USER_AGENT";

    for name in names.split(' ') {
        for value in values {
            // Loading the certificates of the system would take most of the time.
            let opened = if name.starts_with("AZURE_") {
                container(&endpoint, &[("AZURE_DISABLE_SYSTEM_CERTIFICATES", "true"), (name, value)])
            } else {
                bucket(&endpoint, &[("GOOGLE_DISABLE_SYSTEM_CERTIFICATES", "true"), (name, value)])
            };
            match opened {
                Ok(repository) => drop(failures(&repository).await),
                Err(refused) => assert!(refused.to_string().contains(name), "{refused}"),
            }
        }
    }
}
