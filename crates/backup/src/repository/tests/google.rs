//! The repository in a mock of the XML API of Google Cloud Storage.

use std::collections::BTreeMap;
use std::process::Command;

use parking_lot::Mutex;
use understudy_testkit::requires::program;
use understudy_testkit::wait::until;
use url::form_urlencoded;

use super::s3::{failures, open};
use super::s3_faults::{serve, serve_bodies};
use super::*;

const TOKEN: (&str, &str) = ("GOOGLE_BEARER_TOKEN", "a-token");
/// So few that most lists have several pages.
const OBJECTS_PER_PAGE: usize = 2;

type Answer = (u16, Vec<u8>);
type Query = BTreeMap<String, String>;

/// The bucket `backups`.
#[derive(Default)]
struct Mock {
    objects: BTreeMap<String, Vec<u8>>,
    /// The parts by their number, for each object that is being uploaded.
    uploads: BTreeMap<String, BTreeMap<u32, Vec<u8>>>,
}

fn error(status: u16, code: &str) -> Answer {
    (status, format!("<Error><Code>{code}</Code></Error>").into())
}

impl Mock {
    fn answer(&mut self, head: &str, body: Vec<u8>) -> Answer {
        let words: Vec<&str> = head.split(' ').collect();
        let (path, query) = words[1].split_once('?').unwrap_or((words[1], ""));
        let query: Query = form_urlencoded::parse(query.as_bytes()).into_owned().collect();
        let (path, _) = form_urlencoded::parse(path.as_bytes()).next().expect("a path");

        if !head.contains(&format!("authorization: Bearer {}\r\n", TOKEN.1)) {
            return error(401, "AuthenticationRequired");
        }
        let Some(name) = path.strip_prefix("/backups") else { return error(404, "NoSuchBucket") };
        let Some(name) = name.strip_prefix('/') else { return self.list(&query) };
        if query.contains_key("uploads") || query.contains_key("uploadId") {
            return self.upload(words[0], name, &query, body);
        }

        let must_be_new = head.contains("x-goog-if-generation-match: 0\r\n");
        match (words[0], self.objects.get(name)) {
            ("PUT", Some(_)) if must_be_new => return error(412, "PreconditionFailed"),
            ("PUT", _) => self.objects.insert(name.to_owned(), body),
            (_, None) => return error(404, "NoSuchKey"),
            ("DELETE", Some(_)) => self.objects.remove(name),
            (_, Some(content)) => return (200, content.clone()),
        };
        (200, Vec::new())
    }

    fn upload(&mut self, method: &str, name: &str, query: &Query, body: Vec<u8>) -> Answer {
        if query.contains_key("uploads") {
            self.uploads.insert(name.to_owned(), BTreeMap::new());
            return (200, "<Result><UploadId>1</UploadId></Result>".into());
        }

        let Some(mut parts) = self.uploads.remove(name) else { return error(404, "NoSuchUpload") };
        if method == "PUT" {
            parts.insert(query["partNumber"].parse().expect("a number"), body);
            self.uploads.insert(name.to_owned(), parts);
        } else if method == "POST" {
            self.objects.insert(name.to_owned(), parts.into_values().collect::<Vec<_>>().concat());
        }
        (200, "<Result><ETag>1</ETag></Result>".into())
    }

    fn list(&self, query: &Query) -> Answer {
        let after = query.get("continuation-token").or(query.get("start-after"));
        let is_wanted = |name: &String| name.starts_with(&query["prefix"]) && Some(name) > after;

        let mut page = String::new();
        let wanted = self.objects.iter().filter(|(name, _)| is_wanted(name));
        for ((name, content), count) in wanted.zip(1..=OBJECTS_PER_PAGE) {
            let time = "<LastModified>2026-12-17T07:15:00Z</LastModified>";
            page += &format!("<Contents><Key>{name}</Key><Size>{}</Size>{time}</Contents>", content.len());
            if count == OBJECTS_PER_PAGE {
                page += &format!("<NextContinuationToken>{name}</NextContinuationToken>");
            }
        }
        (200, format!("<ListBucketResult>{page}</ListBucketResult>").into())
    }
}

/// The bucket `backups` at `endpoint`, with a token. `more` comes last, so it replaces other variables.
pub fn bucket(endpoint: &str, more: &[(&str, &str)]) -> Result<Repository, RepositoryError> {
    open("gs://backups", [("GOOGLE_BASE_URL", endpoint), TOKEN].iter().chain(more).copied())
}

#[tokio::test]
async fn a_bucket_with_the_api_of_google_is_a_repository() {
    let mock = Arc::new(Mutex::new(Mock::default()));
    let served = Arc::clone(&mock);
    let endpoint = serve_bodies(move |head, body| served.lock().answer(head, body)).await;
    let ignored = [("GOOGLE_BUCKET", "other"), ("GOOGLE_APPLICATION_CREDENTIALS", "/no/such/file")];
    let repository = bucket(&format!("{endpoint}/"), &ignored).expect("valid");

    let files = tempfile::tempdir().expect("a directory");
    // One of its uploads fails, because the file has changed.
    behaves(&repository, files.path()).await;
    until("the failed upload to be aborted", async || mock.lock().uploads.is_empty()).await;

    for refused in failures(&open("gs://missing", [("GOOGLE_BASE_URL", &*endpoint), TOKEN]).expect("valid")).await {
        assert!(refused.ends_with("NoSuchBucket; create the bucket, or correct the URL"), "{refused}");
    }
    for refused in failures(&bucket(&endpoint, &[(TOKEN.0, "secret")]).expect("valid")).await {
        assert!(refused.contains("check GOOGLE_APPLICATION_CREDENTIALS"), "{refused}");
        assert!(!refused.contains("secret"), "{refused}");
    }
}

#[tokio::test]
async fn nothing_is_stored_in_a_bucket_that_ignores_generations() {
    let store = bucket(&serve(|_| 200).await, &[]).expect("valid").store;
    let refused = store.create("segment", Bytes::new()).await.expect_err("refused").to_string();
    assert!(refused.contains("ignores x-goog-if-generation-match"), "{refused}");
}

#[tokio::test]
#[ignore = "needs openssl"]
async fn the_key_of_a_service_account_signs_its_own_token() {
    program("openssl", "version").unwrap();
    let pem = Command::new("openssl").args(["genpkey", "-algorithm", "RSA"]).output().expect("a key").stdout;
    let key = serde_json::json!({
        "type": "service_account",
        "client_email": "tests@example.com",
        "private_key_id": "1",
        "private_key": String::from_utf8(pem).expect("text"),
    });
    let file = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(&file, key.to_string()).expect("written");

    // A JSON web token begins with `{"` in Base64.
    let endpoint = serve_bodies(|head, _| (if head.contains("Bearer eyJ") { 200 } else { 401 }, Vec::new())).await;
    for credential in [
        ("GOOGLE_SERVICE_ACCOUNT_KEY", key.to_string()),
        ("GOOGLE_APPLICATION_CREDENTIALS", file.path().display().to_string()),
    ] {
        let repository = open("gs://backups", [("GOOGLE_BASE_URL", endpoint.clone()), credential]).expect("valid");
        assert!(repository.store.exists("object").await.expect("an answer"));
    }
}
