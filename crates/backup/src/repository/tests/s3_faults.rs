//! Buckets that are slow, fail, or bend the protocol.

use std::sync::atomic::Ordering;

use futures::future::try_join_all;
use parking_lot::Mutex;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpListener;

use super::s3::CREDENTIALS;
use super::*;

/// Serves HTTP on loopback, and returns the URL. `status` gets the first line of each request.
pub async fn serve(status: impl Fn(&str) -> u16 + Send + 'static) -> String {
    serve_bodies(move |head, _| (status(head.lines().next().unwrap_or_default()), Vec::new())).await
}

/// Like [`serve`]. `answer` gets the head and the body of each request, and returns a status and a body.
pub async fn serve_bodies(mut answer: impl FnMut(&str, Vec<u8>) -> (u16, Vec<u8>) + Send + 'static) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let url = format!("http://{}", listener.local_addr().expect("an address"));
    tokio::spawn(async move {
        while let Ok((connection, _)) = listener.accept().await {
            let (mut connection, mut head) = (BufReader::new(connection), String::new());
            while connection.read_line(&mut head).await.is_ok_and(|count| count > 2) {}
            let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
            let mut body = vec![0; length.unwrap_or(0)];
            if head.is_empty() || connection.read_exact(&mut body).await.is_err() {
                continue;
            }

            let (status, body) = answer(&head, body);
            let headers = "etag: \"1\"\r\nlast-modified: Thu, 17 Dec 2026 07:15:00 GMT\r\nconnection: close";
            let start = format!("HTTP/1.1 {status} Status\r\n{headers}\r\ncontent-length: {}\r\n\r\n", body.len());
            let body = if head.starts_with("HEAD") { &[] } else { &body[..] };
            drop(connection.write_all(&[start.as_bytes(), body].concat()).await);
        }
    });
    url
}

/// The bucket `backups` at `endpoint`, with static keys. `more` comes last, so it replaces other variables.
pub fn bucket(endpoint: &str, more: &[(&str, &str)]) -> Result<Store, RepositoryError> {
    let variables = CREDENTIALS.into_iter().chain([("AWS_ENDPOINT_URL", endpoint)]).chain(more.iter().copied());
    Store::open("s3://backups", variables.map(|(name, value)| (name.to_owned(), value.to_owned())))
}

#[tokio::test]
async fn only_an_offline_object_is_a_fault_of_one_entry() {
    for (status, code, is_offline) in
        [(403, "InvalidObjectState", true), (409, "BlobArchived", true), (403, "InvalidAccessKeyId", false)]
    {
        let endpoint = serve_bodies(move |_, _| (status, format!("<Error><Code>{code}</Code></Error>").into())).await;
        let variables = CREDENTIALS.into_iter().chain([("AWS_ENDPOINT_URL", endpoint.as_str())]);
        let repository = super::s3::open("s3://backups", variables).expect("valid");

        let error = repository.store.read("object").await.expect_err("not read");
        assert!(error.is_unread(), "{error}");
        assert_eq!(repository.is_fault_of_entry(&error), is_offline, "{error}");
        assert_eq!(error.to_string().contains("AWS_ACCESS_KEY_ID"), !is_offline, "{error}");
    }
}

#[tokio::test]
async fn nothing_is_stored_in_a_bucket_that_ignores_conditional_writes() {
    let requests = Arc::new(Mutex::new(Vec::new()));
    let seen = Arc::clone(&requests);
    let endpoint = serve(move |request| {
        seen.lock().push(request.to_owned());
        200
    });
    let store = bucket(&endpoint.await, &[("AWS_BUCKET", "other"), ("AWS_BUCKET_NAME", "other")]).expect("valid");
    let refused = store.create("segment", Bytes::new()).await.expect_err("refused").to_string();
    assert!(refused.contains("ignores If-None-Match"), "{refused}");
    assert_eq!(*requests.lock(), ["PUT /backups/conditional-write-test HTTP/1.1"; 2]);
}

#[tokio::test]
async fn a_bucket_that_does_not_implement_a_request_is_asked_once_and_quoted() {
    const XML: &str = "<Error><Code>NotImplemented</Code><Message>No such header.</Message></Error>";
    const LACK: &str = "lacks conditional writes (If-None-Match)";
    for (status, body, quoted) in [(501, XML, "No such header"), (400, XML, "No such header"), (501, "", "501")] {
        let requests = Arc::new(Mutex::new(0));
        let counted = Arc::clone(&requests);
        let endpoint = serve_bodies(move |_, _| {
            *counted.lock() += 1;
            (status, body.into())
        });
        let store = bucket(&endpoint.await, &[]).expect("valid");

        let conditional = store.create("segment", Bytes::new()).await.expect_err("refused").to_string();
        assert!(conditional.contains(quoted), "{conditional}");
        assert!(conditional.contains(LACK), "{conditional}");
        let plain = store.replace_raw("note", Bytes::new()).await.expect_err("refused").to_string();
        assert!(plain.contains(quoted), "{plain}");
        assert!(!plain.contains(LACK), "{plain}");
        assert_eq!(*requests.lock(), 2);
    }
}

#[tokio::test]
async fn a_conflict_does_not_mean_that_the_object_exists() {
    let conflicts = Mutex::new(0..2);
    let endpoint = serve(move |request| match request.split(' ').collect::<Vec<_>>()[..2] {
        ["PUT", "/backups/conditional-write-test"] => 412,
        ["HEAD", "/backups/conditional-write-test"] => 200,
        ["PUT", "/backups/later"] if conflicts.lock().next().is_none() => 200,
        ["PUT", _] => 409,
        _ => 404,
    });
    let mut store = bucket(&endpoint.await, &[]).expect("valid");
    assert!(store.create("later", Bytes::new()).await.expect("created"));
    store.timeout = Duration::from_secs(6);
    let refused = store.create("never", Bytes::new()).await.expect_err("not stored").to_string();
    assert!(refused.contains("keeps reporting a conflict"), "{refused}");
}

#[tokio::test(start_paused = true)]
async fn concurrent_uploads_share_a_slow_link_without_timing_out() {
    if understudy_testkit::isolation::has_passed_in_own_process() {
        return;
    }

    let (inner, repository) = in_memory();
    inner.set(Fault::Slow);
    let (store, part) = (&repository.store, Bytes::from(vec![0; 8 << 20]));
    let large = async |name: u32| {
        let mut upload = store.upload(&format!("large/{name}")).await?;
        for _ in 0..4 {
            upload.put(part.clone()).await?;
        }
        upload.finish(32 << 20).await.map_err(RepositoryError::from)
    };
    let small = async |name: u32| store.create(&format!("small/{name}"), part.clone()).await;
    tokio::try_join!(try_join_all((0..4).map(large)), try_join_all((0..4).map(small))).expect("stored");
    inner.set(Fault::Hangs);
    assert!(small(9).await.expect_err("late").to_string().contains("no answer within 62s"));
}

#[tokio::test(start_paused = true)]
async fn an_upload_that_failed_in_an_outage_is_aborted_after_it() {
    let (inner, repository) = in_memory();
    let mut upload = repository.store.upload("large").await.expect("begun");
    inner.set(Fault::Refused);
    upload.put(Bytes::from_static(b"part")).await.expect("on its way");
    upload.finish(4).await.expect_err("away");
    tokio::time::sleep(Duration::from_secs(600)).await;
    assert_eq!(inner.uploads.load(Ordering::Relaxed), 1);
    inner.set(Fault::None);
    tokio::time::sleep(Duration::from_secs(600)).await;
    assert_eq!(inner.uploads.load(Ordering::Relaxed), 0);
}

#[tokio::test]
async fn throttling_is_waited_out_also_inside_a_batch() {
    let mut answers = vec![(503, ""), (429, ""), (500, ""), (503, ""), (503, "")];
    answers.push((200, "<Error><Key>a</Key><Code>SlowDown</Code><Message>Later.</Message></Error>"));
    answers.push((200, "<Deleted><Key>a</Key></Deleted>"));
    let endpoint = serve_bodies(move |_, _| {
        let (status, result) = answers.remove(0);
        (status, format!("<DeleteResult>{result}</DeleteResult>").into())
    });
    bucket(&endpoint.await, &[]).expect("valid").remove("a").await.expect("removed");
}

#[tokio::test]
async fn a_list_begins_after_its_offset_although_the_server_ignores_that() {
    let rest = "<Size>1</Size><LastModified>2026-12-17T07:15:00Z</LastModified>";
    let objects = ["a", "b", "c"].map(|name| format!("<Contents><Key>dir/{name}</Key>{rest}</Contents>")).concat();
    let endpoint = serve_bodies(move |_, _| (200, format!("<ListBucketResult>{objects}</ListBucketResult>").into()));
    let listed = bucket(&endpoint.await, &[]).expect("valid").list("dir", Some("b")).await.expect("listed");
    assert_eq!(listed.into_iter().map(|object| object.name).collect::<Vec<_>>(), ["c"]);
}

#[tokio::test]
async fn an_upload_that_cannot_be_completed_succeeds_if_the_object_is_there() {
    let (inner, repository) = in_memory();
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("file");
    std::fs::write(&path, noise(1, 9 << 20)).expect("written");
    let digest = hash_file(&path, Algorithm::Sha256, &Default::default()).expect("hashed").finish();
    inner.set(Fault::AnswerLost);
    assert_eq!(repository.put_object(digest, &path).await.expect("stored"), PutOutcome::Identical);
}

#[tokio::test(start_paused = true)]
async fn a_broken_connection_costs_the_transfer_of_one_object() {
    let (inner, repository) = in_memory();
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("file");
    for bytes in [1_000, 9 << 20] {
        let content = noise(1, bytes);
        std::fs::write(&path, &content).unwrap();
        let digest = hash_file(&path, Algorithm::Sha256, &Default::default()).unwrap().finish();
        inner.set(Fault::Resets(2));
        assert_eq!(repository.put_object(digest, &path).await.unwrap(), PutOutcome::Created);
        inner.set(Fault::Resets(2));
        repository.check_object(digest).await.unwrap();
        inner.set(Fault::Resets(2));
        repository.get_object(digest, &path).await.unwrap();
        assert!(std::fs::read(&path).unwrap() == content);
    }

    inner.set(Fault::Resets(2));
    repository.put_segment(T1, "a", "content".into()).await.unwrap();
    inner.set(Fault::Resets(2));
    assert_eq!(repository.get_segment(T1, "a").await.unwrap().unwrap(), "content");

    inner.set(Fault::Resets(u32::MAX));
    let error = repository.get_segment(T1, "a").await.unwrap_err();
    assert!(matches!(error, RepositoryError::Store { .. }), "{error}");
}

#[tokio::test(start_paused = true)]
async fn a_silent_connection_is_replaced_if_the_bucket_answers() {
    let (inner, repository) = in_memory();
    repository.put_segment(T1, "a", "content".into()).await.unwrap();
    inner.set(Fault::Hangs);
    let mut reading = std::pin::pin!(repository.get_segment(T1, "a"));
    assert!(futures::FutureExt::now_or_never(&mut reading).is_none());
    inner.set(Fault::None);
    assert_eq!(reading.await.unwrap().unwrap(), "content");
}

#[tokio::test]
async fn requests_that_get_the_same_answer_have_one_cause_without_secrets() {
    let xml =
        "<Error><Code>AccessDenied</Code><Message>no</Message><SignatureProvided>hunter2</SignatureProvided></Error>";
    for (body, expected) in [(xml, "the server answers AccessDenied: no"), ("go away ?sig=hunter2", "go away ?")] {
        let endpoint = serve_bodies(move |_, _| (403, body.into())).await;
        let store = bucket(&endpoint, &[]).unwrap();

        let first = store.replace("a", Bytes::new()).await.unwrap_err().problem();
        let second = store.replace("b", Bytes::new()).await.unwrap_err().problem();

        assert_ne!(first.text, second.text);
        assert_eq!(first.cause, second.cause);
        assert!(first.cause.as_ref().is_some_and(|cause| cause.ends_with(expected)), "{first:?}");
    }
}
