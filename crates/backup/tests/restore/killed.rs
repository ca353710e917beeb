//! The process is killed again and again while it restores. Started once more, it continues until the restore is complete.

use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::process::Stdio;
use std::sync::Arc;
use std::task::{Context, Wake, Waker};

use parking_lot::Mutex;
use tokio::sync::watch;
use understudy_backup::new_cluster;
use understudy_backup::restore::{Request, RestoreProgress, Target, TargetAction, restore};
use understudy_testkit::isolation::this_test;

use crate::cluster::copy_of;
use crate::cluster::{Cluster, content_of};

const DIR: &str = "UNDERSTUDY_RESTORE_TEST_DIR";
const REQUEST: &str = "UNDERSTUDY_RESTORE_TEST_REQUEST";
const REPORTS: &str = "UNDERSTUDY_RESTORE_TEST_REPORTS";
const KILL_ME: &str = "kill me";

/// Polls a future on the thread that wakes it. The future so sees every value of a watch, and can hold up its sender.
struct Inline(Mutex<Pin<Box<dyn Future<Output = ()> + Send>>>);

impl Wake for Inline {
    fn wake(self: Arc<Self>) {
        let waker = Waker::from(Arc::clone(&self));
        assert!(self.0.lock().as_mut().poll(&mut Context::from_waker(&waker)).is_pending());
    }
}

/// The process to kill.
///
/// After the given number of progress reports, it asks to be killed and continues. It does not pass the next report, so a kill that
/// comes late still meets an unfinished restore.
async fn child() {
    let [dir, request, reports] = [DIR, REQUEST, REPORTS].map(|name| std::env::var(name).unwrap());
    let (url, target) = serde_json::from_str(&request).unwrap();
    let request = Request { target, ..copy_of(url) };
    let reports: usize = reports.parse().unwrap();
    let (progress, mut seen) = watch::channel(RestoreProgress::default());
    let counting = async move {
        for _ in 0..reports {
            seen.changed().await.unwrap();
        }
        println!("\n{KILL_ME}");
        seen.changed().await.unwrap();
        // The input ends only if the test has ended.
        std::io::stdin().read_line(&mut String::new()).unwrap();
    };
    Arc::new(Inline(Mutex::new(Box::pin(tokio::task::unconstrained(counting))))).wake();
    restore(&request, TargetAction::Promote, &PathBuf::from(dir), &progress).await.unwrap();
    // Dropping the sender would wake the count.
    std::mem::forget(progress);
}

/// Starts the child and kills it after `reports` reports of its progress. Returns whether the restore was complete before.
fn run_and_kill(dir: &Path, request: &str, reports: usize) -> bool {
    let mut child = this_test()
        .envs([(REQUEST, request), (REPORTS, &reports.to_string())])
        .env(DIR, dir)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut output = BufReader::new(child.stdout.take().unwrap()).lines();
    let asked = output.any(|line| line.unwrap() == KILL_ME);
    if asked {
        child.kill().unwrap();
    }
    assert!(child.wait().unwrap().success() || asked, "the child failed");
    !dir.join("restoring").exists()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_that_is_killed_at_any_moment_continues() {
    if std::env::var_os(DIR).is_some() {
        return child().await;
    }

    let mut cluster = Cluster::start().await;
    let value = |number: u32| Some(format!("{number} {}", "x".repeat(300_000)));
    for number in 0..60 {
        match number {
            10 => drop(cluster.back_up().await),
            20 | 35 => {
                cluster.make_safe().await;
                cluster.fail_over().await;
            }
            _ => {}
        }
        cluster.move_clock(1);
        cluster.commit(&format!("key-{}", number % 17), value(number), None).await;
    }
    cluster.make_safe().await;
    cluster.archive().await;
    let last = cluster.made[45].position.lsn;
    let text = serde_json::to_string(&(cluster.url(), Target::Lsn(last))).unwrap();

    let dir = tempfile::tempdir().unwrap();
    let mut kills = 0;
    while !run_and_kill(dir.path(), &text, 1 + kills) {
        kills += 1;
    }
    assert!(kills >= 5, "killed {kills} times");
    let restored = new_cluster::find(dir.path()).unwrap().unwrap();
    assert_eq!(restored.end, cluster.made[45].position);
    let expected = cluster.content(&cluster.timelines(), |made| made.position.lsn <= last);
    let found = content_of(dir.path().to_owned(), restored.system_id, restored.history).await;
    assert!(found == expected);
}
