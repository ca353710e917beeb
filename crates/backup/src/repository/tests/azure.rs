//! The repository in Azurite, and in servers that answer as Azurite cannot.

use parking_lot::Mutex;
use understudy_testkit::azurite::{Azurite, KEY, SAS_TOKEN};

use super::s3::{failures, open};
use super::s3_faults::{serve, serve_bodies};
use super::*;

const WITH_KEY: (&str, &str) = ("AZURE_STORAGE_ACCOUNT_KEY", KEY);
const WITH_SAS: (&str, &str) = ("AZURE_STORAGE_SAS_TOKEN", SAS_TOKEN);

/// The container `backups` at `endpoint`, with a SAS token. `more` comes last, so it replaces other variables.
pub fn container(endpoint: &str, more: &[(&str, &str)]) -> Result<Repository, RepositoryError> {
    let variables = [("AZURE_STORAGE_ENDPOINT", endpoint), ("AZURE_STORAGE_ACCOUNT_NAME", "account"), WITH_SAS];
    open("az://backups", variables.iter().chain(more).copied())
}

#[tokio::test]
#[ignore = "needs Azurite"]
async fn a_container_in_azurite_is_a_repository() {
    let server = Azurite::start().expect("started");
    let repository = |url: &str, credential| open(url, server.variables(credential)).expect("valid");
    let files = tempfile::tempdir().expect("a directory");

    for (url, credential) in [("az://backups/key/ä b#1%20", WITH_KEY), ("az://backups/sas", WITH_SAS)] {
        let repository = repository(url, credential);
        behaves(&repository, files.path()).await;
        assert_eq!(repository.timelines().await.expect("listed").with_directory, [T1]);

        let mut upload = repository.store.upload("cancelled/object").await.expect("begun");
        for _ in 0..3 {
            upload.put(Bytes::from_static(b"part")).await.expect("sent");
        }
        drop(upload);
        assert_eq!(repository.store.list("cancelled", None).await.expect("listed"), []);
    }

    for refused in failures(&repository("az://missing", WITH_KEY)).await {
        assert!(refused.ends_with("create the container, or correct the URL"), "{refused}");
    }

    let wrong_sas = SAS_TOKEN.replace("sig=", "sig=secret");
    for credential in [(WITH_KEY.0, "secretAA"), (WITH_SAS.0, &wrong_sas)] {
        for refused in failures(&repository("az://backups", credential)).await {
            assert!(refused.contains("check AZURE_STORAGE_ACCOUNT_KEY"), "{refused}");
            assert!(!refused.contains("secret"), "{refused}");
            assert!(!refused.contains('\n'), "{refused}");
        }
    }

    let (with_key, with_sas) = (repository("az://backups", WITH_KEY), repository("az://backups", WITH_SAS));
    drop(server);
    for (repository, server) in [(with_key, "http://127.0.0.1:"), (with_sas, "the server")] {
        let away = repository.timelines().await.expect_err("away").to_string();
        assert!(away.contains(&format!(": cannot reach {server}")), "{away}");
    }
}

#[tokio::test]
async fn a_list_in_azure_begins_at_its_offset_and_continues_after_an_empty_page() {
    let endpoint = serve_bodies(|head, _| {
        let blob = |name: &str| {
            let time = "<Last-Modified>Thu, 17 Dec 2026 07:15:00 GMT</Last-Modified>";
            let content = "<Content-Length>1</Content-Length><Content-Type>text/plain</Content-Type>";
            format!("<Blob><Name>dir/{name}</Name><Properties>{time}{content}</Properties></Blob>")
        };
        let (blobs, marker) = match ["startFrom=dir%2Fb", "marker=2", "marker=3"].map(|query| head.contains(query)) {
            [true, false, false] => (blob("b") + &blob("c"), "2"),
            [false, true, false] => (String::new(), "3"),
            [false, false, true] => (blob("d"), ""),
            _ => return (400, Vec::new()),
        };
        let page = format!("<Blobs>{blobs}</Blobs><NextMarker>{marker}</NextMarker>");
        (200, format!("<EnumerationResults>{page}</EnumerationResults>").into())
    });

    let listed = container(&endpoint.await, &[]).expect("valid").store.list("dir", Some("b")).await.expect("listed");
    assert_eq!(listed.iter().map(|object| &object.name).collect::<Vec<_>>(), ["c", "d"]);
}

#[tokio::test]
async fn a_sas_token_replaces_other_credentials_and_a_container_must_support_conditional_writes() {
    let requests = Arc::new(Mutex::new(Vec::new()));
    let seen = Arc::clone(&requests);
    let endpoint = serve(move |request| {
        seen.lock().push(request.to_owned());
        201
    });
    let endpoint = endpoint.await;
    let others = [
        ("AZURE_CONTAINER_NAME", "other"),
        ("AZURE_AUTHORITY_HOST", &endpoint),
        ("AZURE_TENANT_ID", "tenant"),
        ("AZURE_CLIENT_ID", "client"),
        ("AZURE_CLIENT_SECRET", "secret"),
    ];

    let store = container(&endpoint, &others).expect("valid").store;
    let refused = store.create("segment", Bytes::new()).await.expect_err("refused").to_string();
    assert!(refused.contains("ignores If-None-Match"), "{refused}");
    let probe = format!("PUT /backups/conditional-write-test?{SAS_TOKEN} HTTP/1.1");
    assert_eq!(*requests.lock(), [probe.as_str(); 2]);
}

#[tokio::test]
async fn the_secret_of_an_application_is_exchanged_for_a_token() {
    let endpoint = serve_bodies(|head, body| match head.starts_with("POST /tenant/oauth2/") {
        true if String::from_utf8_lossy(&body).contains("client_secret=right") => {
            (200, r#"{"access_token": "granted", "expires_in": 3600}"#.into())
        }
        false if head.contains("Bearer granted") => (200, "content".into()),
        true | false => (400, Vec::new()),
    });
    let endpoint = endpoint.await;
    let read = async |secret: &str| {
        let variables = [
            ("AZURE_STORAGE_ENDPOINT", endpoint.as_str()),
            ("AZURE_AUTHORITY_HOST", &endpoint),
            ("AZURE_MSI_ENDPOINT", &endpoint),
            ("AZURE_STORAGE_ACCOUNT_NAME", "account"),
            ("AZURE_TENANT_ID", "tenant"),
            ("AZURE_CLIENT_ID", "client"),
            ("AZURE_CLIENT_SECRET", secret),
        ];
        open("az://backups", variables)?.store.read("object").await
    };

    assert_eq!(read("right").await.expect("read"), Some(Bytes::from_static(b"content")));
    let refused = read("wrong").await.expect_err("refused").to_string();
    assert!(refused.contains("; check AZURE_"), "{refused}");
}

#[tokio::test]
async fn an_error_page_that_repeats_the_url_does_not_reveal_the_sas_token() {
    let endpoint = serve_bodies(|head, _| (400, head.into())).await;
    let (_, signature) = SAS_TOKEN.split_once("sig=").expect("a signature");

    for refused in failures(&container(&endpoint, &[]).expect("valid")).await {
        assert!(refused.contains("400"), "{refused}");
        assert!(!refused.contains(&signature[..6]), "{refused}");
    }
}
