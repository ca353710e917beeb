//! Runs the shell examples of the manual. Ports and paths are replaced by free ones, and `cargo` does nothing, because
//! everything is already built.

use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use cluster_tests::cluster::{Cluster, Options};
use cluster_tests::compose::workspace;
use cluster_tests::lines::blocks;
use cluster_tests::ports;
use cluster_tests::process::{FIXED_TIMEOUT, server_binary};
use cluster_tests::requires::tool;
use rustix::process::{Pid, Signal, kill_process_group};

use crate::api::commands::check_printed;
use crate::backup::archive::Archive;
use crate::backup::wal::understudy;

const POLL: Duration = Duration::from_millis(50);
/// The timeout for the examples of one section, which start containers and wait for a failover.
const LINES_TIMEOUT: Duration = Duration::from_secs(240);

const TUTORIAL: &str = "start/tutorial";
pub const DISASTERS: &str = "operate/disaster-recovery";
const START: &str = "Start three nodes";
/// A reader takes longer than the standbys of a new cluster need to join the sync list.
const SETTLE: &str =
    "until understudy status | grep -q '^may fail  any 1 node without interrupting'; do sleep 0.1; done\n";

pub fn page(name: &str) -> Result<String> {
    let path = workspace().join(format!("docs/{name}.md"));
    std::fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))
}

/// Returns all shell lines of a section of the tutorial as one script, because later examples use variables of earlier ones.
fn lines_under(heading: &str) -> Result<String> {
    let lines = blocks(&page(TUTORIAL)?, Some(heading)).concat();
    ensure!(!lines.is_empty(), "the section {heading} has no shell examples");
    Ok(lines)
}

pub fn with_free_ports(lines: &str) -> Result<String> {
    let ports = [7400, 7401, 7402, 7403, 7404, 7405, 7406, 7501, 7502, 7503, 7504, 7505, 7506];
    let replace = |lines: String, (port, free): (u16, u16)| {
        lines.replace(&format!("127.0.0.1:{port}"), &format!("127.0.0.1:{free}"))
    };
    Ok(ports.into_iter().zip(ports::free(ports.len())?).fold(lines.to_owned(), replace))
}

/// Runs the lines in a new shell in `folder` and returns its standard output. Kills the processes that the lines left
/// running.
pub async fn run_lines(lines: &str, folder: &Path, environment: Vec<(String, String)>) -> Result<String> {
    let binary = server_binary()?;
    let binary_dir = binary.parent().context("the folder of the binary")?;
    let path = format!("{}:{}", binary_dir.display(), std::env::var("PATH").unwrap_or_default());
    let (out, err) = (folder.join("printed"), folder.join("errors"));
    let mut shell = Command::new("sh");
    shell.arg("-c").arg(format!("set -e\ncargo() {{ :; }}\n{lines}")).current_dir(folder);
    shell.env("PATH", path).envs([FIXED_TIMEOUT]).envs(environment).stdin(Stdio::null()).process_group(0);
    shell.stdout(std::fs::File::create(&out)?).stderr(std::fs::File::create(&err)?);
    let mut child = shell.spawn().context("a shell")?;
    let group = Pid::from_child(&child);
    let ended = async {
        loop {
            if let Some(status) = child.try_wait()? {
                return Ok::<_, anyhow::Error>(status);
            }
            tokio::time::sleep(POLL).await;
        }
    };
    let ended = tokio::time::timeout(LINES_TIMEOUT, ended).await;
    // This fails if no process is left.
    let killed = kill_process_group(group, Signal::KILL);
    let output = || {
        let read = |path: &Path| std::fs::read_to_string(path).unwrap_or_default();
        let logs = ["a.log", "b.log", "c.log"].map(|log| read(&folder.join(log))).join("\n");
        format!("{lines}\nprinted:\n{}\n{}\n{logs}\n{killed:?}", read(&out), read(&err))
    };
    let status = ended.with_context(output)??;
    ensure!(status.success(), "{status}: {}", output());
    std::fs::read_to_string(&out).context("cannot read the output")
}

/// Starts the cluster of the tutorial, and runs `lines` on it.
pub async fn run_on_cluster(lines: &str) -> Result<String> {
    let lines = with_free_ports(&format!("{}{SETTLE}{lines}", lines_under(START)?))?;
    let folder = tempfile::tempdir()?;
    run_lines(&lines, folder.path(), Vec::new()).await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_tutorial_works() -> Result<()> {
    let text = page(TUTORIAL)?;
    let elsewhere = blocks(&text, Some(START));
    let lines: String = blocks(&text, None).into_iter().filter(|block| !elsewhere.contains(block)).collect();
    let output = run_on_cluster(&lines).await?;
    let (before, after) = output.split_once(" has stopped").with_context(|| format!("no crash in:\n{output}"))?;
    for expected in ["committed at ", "turing", "exit code 3"] {
        ensure!(before.contains(expected), "no {expected:?} before the crash in:\n{output}");
    }
    for expected in ["committed at ", "lovelace", "writable  yes"] {
        ensure!(after.contains(expected), "no {expected:?} after the crash in:\n{output}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_examples_for_daily_tasks_work() -> Result<()> {
    let lines = blocks(&page("operate/operations")?, None).concat();
    // A switchover to the node that is the primary already is refused.
    let lines = format!("understudy switchover --to a || test $? = 1\n{lines}understudy get greeting\n");
    let output = run_on_cluster(&lines.replace("understudy doctor", "understudy doctor || test $? = 3 ")).await?;
    ensure!(output.trim_end().ends_with("hello"), "{output}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_examples_for_apply_work() -> Result<()> {
    let output = run_on_cluster(&blocks(&page("operate/apply")?, None).concat()).await?;
    ensure!(output.ends_with("grant role shop to user app\nno changes\n"), "{output}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_examples_for_usage_work() -> Result<()> {
    let output = run_on_cluster(&blocks(&page("operate/usage")?, None).concat()).await?;
    ensure!(output.contains("shop/users/ "), "{output}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_examples_for_activity_and_bundles_work() -> Result<()> {
    let pages = page("operate/activity")? + &page("operate/bundle")?;
    let output = run_on_cluster(&blocks(&pages, None).concat()).await?;
    for expected in ["clients of a, b, c", "nodes/c/log.txt"] {
        ensure!(output.contains(expected), "no {expected:?} in:\n{output}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_examples_for_undo_work() -> Result<()> {
    let output = run_on_cluster(&blocks(&page("operate/undo")?, None).concat()).await?;
    check_printed(
        &output,
        &["would delete 2 keys", "2 deletes", "would restore 1 key", "left 1 alone", "paid", "shipped"],
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn the_examples_for_members_work() -> Result<()> {
    const LOSE_ALL: &str = "until understudy status | grep -q '^w '; do sleep 0.1; done\n\
        for node in a c w b; do understudy stop $node --force \
        --endpoints 127.0.0.1:7401,127.0.0.1:7402,127.0.0.1:7404,127.0.0.1:7405; done\n";
    let members = blocks(&page("operate/members")?, None).concat();
    let recover = blocks(&page(DISASTERS)?, Some("A majority is lost permanently")).concat();
    let replicas = blocks(&page("guide/scaling")?, None).concat();
    let output = run_on_cluster(&format!("{replicas}{members}{LOSE_ALL}{recover}")).await?;
    ensure!(output.trim_end().ends_with("hello"), "{output}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Python"]
async fn the_examples_for_two_machines_work() -> Result<()> {
    let text = page("operate/two-machines")?;
    let examples = blocks(&text, None);
    ensure!(examples[1..].iter().all(|example| example.lines().count() <= 4), "each task has at most four commands");

    let python = tool("Python with gRPC", "UNDERSTUDY_PYTHON")?;
    let application = workspace().join("cluster-tests/tests/cluster/manual/spare_application.py");
    let mut lines = String::new();
    for (step, example) in examples.iter().enumerate() {
        lines += example;
        if step == 0 {
            lines += &format!("mkfifo in out\n{} {} <in >out &\n", python.display(), application.display());
            lines += "exec 8>in 9<out\n";
        }
        lines += &format!("echo {step} >&8\nread -r key <&9\necho \"delivered $key\"\n");
    }
    lines += "understudy get greeting\nunderstudy members list\n";

    let output = run_lines(&with_free_ports(&lines)?, tempfile::tempdir()?.path(), Vec::new()).await?;
    let steps = ["delivered step/0", "a is the spare", "delivered step/2", "delivered step/4", "delivered step/5"];
    check_printed(&output, &[&steps[..], &["hello", "witness"]].concat())?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs grpcurl"]
async fn the_examples_for_subscriptions_work() -> Result<()> {
    let text = page("guide/subscriptions")?;
    let mut examples: Vec<String> = blocks(&text, None).into_iter().map(str::to_owned).collect();
    let grpcurl = tool("grpcurl", "UNDERSTUDY_GRPCURL")?;
    let calls = blocks(&page("guide/grpcurl")?.replace("```bash\n", "```sh\n"), Some("Subscriptions")).concat();
    examples.insert(1, calls.replace("grpcurl ", &format!("{} ", grpcurl.display())));

    let folder = tempfile::tempdir()?;
    let output = run_lines(&with_free_ports(&examples.concat())?, folder.path(), Vec::new()).await?;
    let one_way = ["copied 1 key ", "shop/apple", "shop/plum", "shop streaming", "paused", "resumed", "paid"];
    let both_ways = ["salad", "salad", "won", "\"salad\" lost this one", "\"soup\""];
    let afterwards = ["may no longer write", "applied", "dropped subscription shop", "set back 0 keys", "salad"];
    check_printed(&output, &[&one_way[..], &both_ways, &afterwards].concat())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs age, zstd"]
async fn the_examples_for_encryption_work() -> Result<()> {
    for name in ["age", "zstd"] {
        cluster_tests::requires::program(name, "--version")?;
    }
    let folder = tempfile::tempdir()?;
    let examples = blocks(&page("operate/encryption")?, None).concat();
    let lines = format!(
        "export UNDERSTUDY_DISK_RESERVE=16MiB UNDERSTUDY_ENDPOINTS=127.0.0.1:7401\nmkdir repository\n{examples}"
    );
    let verify = "understudy backup verify";
    let lines =
        lines.replacen(verify, &format!("until ls repository/*/backups/*.json; do sleep 0.1; done\n{verify}"), 1);
    let lines = lines.replace("/mnt/encrypted", &folder.path().join("repository").display().to_string());

    let output = run_lines(&with_free_ports(&lines)?, folder.path(), Vec::new()).await?;
    check_printed(&output, &["no problems", "restored", "only the keys in", "no problems", "\"format_version\""])
}

#[tokio::test(flavor = "multi_thread")]
async fn the_examples_for_several_sites_work() -> Result<()> {
    const FIRST_SITE: &str = "export UNDERSTUDY_DISK_RESERVE=16MiB UNDERSTUDY_ENDPOINTS=127.0.0.1:7401\n\
        mkdir repository\n\
        archived_id() { until test -d repository/$(cluster_id)/wal; do sleep 0.1; done; cluster_id; }\n\
        understudy server --name a --data-dir a --listen 127.0.0.1:7401 --peer-listen 127.0.0.1:7501 --wal-segment-size 1MiB \
        --initial-cluster a=127.0.0.1:7501 --archive-url file:///mnt/backups &\n\
        understudy put moves 0 --timeout 60s\n\
        until ls repository/*/wal; do sleep 0.1; done\n";
    let steps = blocks(&page("operate/sites")?, None).concat();
    let lost = blocks(&page(DISASTERS)?, Some("The first site is lost")).concat();
    let back = blocks(&page("operate/replace")?, None).concat();
    let steps = format!("{steps}{lost}{back}");
    let steps = steps.replace("--system-id $(cluster_id)", "--system-id $(archived_id)");
    let steps = steps.replace("understudy demote\n", "understudy incr moves\nunderstudy demote\n");
    let steps = steps.replace(
        "understudy unfence",
        "until understudy status | grep -q replaced; do sleep 0.1; done\nunderstudy unfence",
    );
    let folder = tempfile::tempdir()?;
    let repository = folder.path().join("repository").display().to_string();
    let lines = format!("{FIRST_SITE}{steps}understudy get moves\n").replace("/mnt/backups", &repository);

    let output = run_lines(&with_free_ports(&lines)?, folder.path(), Vec::new()).await?;
    check_printed(
        &output,
        &["nothing is lost", "nothing is lost", "does not archive", "nothing is lost", "is not fenced"],
    )?;
    ensure!(output.trim_end().ends_with("\n2"), "{output}");
    Ok(())
}

#[tokio::test]
async fn the_example_configuration_is_valid() -> Result<()> {
    let text = page("operate/deploy")?;
    let (_, rest) = text.split_once("```toml\n").context("no configuration file")?;
    let (file, _) = rest.split_once("```").context("the block has no end")?;
    let folder = tempfile::tempdir()?;
    let file = file.replace("NAME", "a").replace("HOST", "10.0.0.1").replace("/var/lib/understudy", ".");
    std::fs::write(folder.path().join("understudy.toml"), file.replace("/etc/understudy/", "certs/"))?;
    run_lines("understudy cert node a=10.0.0.1; understudy config check understudy.toml", folder.path(), Vec::new())
        .await
        .map(drop)
}

#[tokio::test]
async fn the_example_archive_command_accepts_a_repetition_and_replaces_nothing() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let script = blocks(&page("operate/archive")?, Some("archive_command")).concat().replace("/mnt/archive", "archive");
    std::fs::write(folder.path().join("archive-wal"), script)?;
    let lines = "mkdir archive; echo first > first; echo second > second\n\
        for file in first first second; do sh archive-wal $file segment >&2 && echo stored || echo refused; done\n\
        ls archive; cat archive/segment";
    let output = run_lines(lines, folder.path(), Vec::new()).await?;
    ensure!(output == "stored\nstored\nrefused\nsegment\nfirst\n", "{output}");
    Ok(())
}

/// Removes what restored clusters have archived, as the page says.
fn remove_other_clusters(repository: &Path, system_id: &str) -> Result<()> {
    for entry in std::fs::read_dir(repository)? {
        let path = entry?.path();
        if !path.ends_with(system_id) {
            std::fs::remove_dir_all(path)?;
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_examples_for_backups_work() -> Result<()> {
    let cluster = Cluster::start(&Options::default()).await?;
    let archive = Archive::begin(&cluster).await?;
    let system_id = cluster.client("n1", LINES_TIMEOUT).status().await?.system_id;
    let environment = vec![("UNDERSTUDY_ENDPOINTS".to_owned(), cluster.endpoints().join(","))];
    let text = page("operate/backup")? + &page("operate/dump")?;
    let text = text.replace("file:///mnt/backups", &archive.url());
    let text = text.replace("/mnt/usb", &cluster.dir().join("usb").display().to_string());
    let text = text.replace("/var/lib/understudy", &cluster.data_dir("n1").display().to_string());
    let text = with_free_ports(&text)?;
    let folder = tempfile::tempdir()?;
    let mut last_good_time = String::new();
    understudy(&cluster, &["put", "user/ada", "lovelace"])?;
    for block in blocks(&text, None) {
        if block.contains("understudy changes") {
            let point = understudy(&cluster, &["restore-point", "the last good moment"])?;
            point["time"].as_str().context("no time")?.clone_into(&mut last_good_time);
            understudy(&cluster, &["delete", "user/ada"])?;
        }
        archive.wait_complete(&cluster).await?;
        remove_other_clusters(&cluster.dir().join("archive"), &system_id)?;
        let lines = block.replace("2026-12-17T07:15:00Z", &last_good_time);
        let output = run_lines(&lines, folder.path(), environment.clone()).await?;
        if block.contains("--replace") {
            ensure!(output.contains("nothing is lost"), "{output}");
            let (_, new) = output.split_once("belongs to a new cluster, ").context("no new cluster")?;
            // The next example reads from the restored cluster.
            understudy(&cluster, &["unfence", &new[..16], "--force"])?;
        }
        ensure!(!block.contains("get user/ada") || output.contains("lovelace"), "{output}");
    }
    let restored = understudy(&cluster, &["get", "user/ada"])?;
    ensure!(restored["value"] == "lovelace", "{restored}");
    cluster.finish().await
}
