//! `understudy apply` against real servers. Its unit tests cover bad files, and a kill after each step.

use std::fs;
use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use cluster_tests::cluster::{Cluster, Options, WAIT_MAX};
use cluster_tests::process::{NO_CONSENTS, server_binary};
use cluster_tests::view::View;

const UNCHANGED: &str = "no changes";

fn command(cluster: &Cluster, words: &str) -> Result<Command> {
    let mut command = Command::new(server_binary()?);
    command.args(words.split(' ')).args(["--endpoints", &cluster.endpoints().join(",")]).current_dir(cluster.dir());
    Ok(command)
}

fn expect(cluster: &Cluster, words: &str, code: i32, text: &str) -> Result<()> {
    let output = command(cluster, words)?.output()?;
    let printed = String::from_utf8([output.stdout, output.stderr].concat())?;
    ensure!(output.status.code() == Some(code), "{words}: {}: {printed}", output.status);
    ensure!(printed.contains(text), "{words}: {printed}");
    Ok(())
}

fn write(cluster: &Cluster, name: &str, text: &str) -> Result<()> {
    Ok(fs::write(cluster.dir().join(name), text)?)
}

fn one_node() -> Options {
    Options { names: vec!["n1".to_owned()], ..Options::default() }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_setting_that_stops_writes_is_rolled_back_after_an_outage() -> Result<()> {
    let mut cluster = Cluster::start(&one_node()).await?;
    write(&cluster, "bad", "cluster.sync_mode = 'required'\nusers.app.roles = ['none']")?;
    expect(&cluster, "apply bad", 2, "no role none")?;

    write(&cluster, "new", "cluster.sync_mode = 'required'\nmembers.names = ['n1', 'n2']")?;
    expect(&cluster, "apply new --timeout 3s", 1, "until these members join: n2")?;

    write(&cluster, "new", "cluster.sync_mode = 'required'")?;
    expect(&cluster, "apply new --expect-cluster 0000000000000001", 1, "nothing was done")?;
    expect(&cluster, "apply new --dry-run", 3, "from preferred to required")?;
    expect(&cluster, "apply new", 0, "from preferred to required")?;
    expect(&cluster, "apply new --dry-run", 0, UNCHANGED)?;
    expect(&cluster, "config set backup_keep=42", 0, "42")?;
    cluster.wait_for("writes to stop", WAIT_MAX, |view: &View| (!view.answer("n1")?.writable).then_some(())).await?;

    cluster.kill9("n1")?;
    write(&cluster, "old", "[cluster]")?;
    expect(&cluster, "apply old", 1, "no node answers")?;
    expect(&cluster, "apply old --prepare", 0, "nothing is prepared")?;

    cluster.start_node("n1")?;
    expect(&cluster, "apply old --timeout 1min", 0, "from required to preferred")?;
    expect(&cluster, "put key value", 0, "committed")?;
    expect(&cluster, "config get backup_keep", 0, "42")?;

    write(&cluster, "new", "cluster.archive_command = 'false %p %f'")?;
    expect(&cluster, "apply new --timeout 3s", 1, "archive")?;
    let archive = format!("cluster.archive_url = '{}/repository'", cluster.dir().display());
    fs::create_dir(cluster.dir().join("repository"))?;
    write(&cluster, "new", &archive)?;
    expect(&cluster, "apply new --timeout 1min", 0, "change archive_url")?;
    write(&cluster, "new", &format!("{archive}\ncluster.archive_encryption = true"))?;
    expect(&cluster, "apply new --timeout 3s", 1, "the archive would not work")?;
    expect(&cluster, "config get archive_encryption", 0, "off")?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_open_cluster_gets_users_and_loses_a_member_although_a_run_is_killed() -> Result<()> {
    const FILE: &str = "
        members = { names = ['n1', 'n2'], remove = ['n#'] }
        access = { enabled = true, host_rules = ['hostssl +admin all cert-password', 'hostssl app 192.0.2.0/24 password'] }
        roles.shop.grants = [{ prefix = 'shop/', read = true }]
        users.admin = { roles = ['admin'], password_file = 'wanted' }
        users.app = { roles = ['shop'], password_file = 'wanted' }";
    let (mut cluster, certificates) = Cluster::start_with_tls(&Options::default()).await?;
    fs::copy(certificates.ca_file(), cluster.dir().join("ca"))?;
    for (name, text) in [("file", FILE), ("given", "first"), ("wanted", "first")] {
        write(&cluster, name, text)?;
    }
    let anonymous = "apply file --tls-ca ca --timeout 1min";
    let as_admin = &format!("{anonymous} --user admin --password-file given");
    expect(&cluster, anonymous, 2, "lock you out")?;

    let mut killed = command(&cluster, as_admin)?.stdout(Stdio::piped()).spawn()?;
    let first = BufReader::new(killed.stdout.as_mut().context("no pipe")?).lines().next().transpose()?;
    killed.kill()?;
    killed.wait()?;
    ensure!(first.as_deref() == Some("add role shop"), "{first:?}");

    let mut concurrent = command(&cluster, as_admin)?.stdout(Stdio::null()).spawn()?;
    let outcome = expect(&cluster, as_admin, 0, "");
    ensure!(concurrent.wait()?.success());
    outcome?;
    cluster.exclude("n3");
    // The host rules allow no login of app from here, so only the server can compare its password.
    expect(&cluster, as_admin, 0, UNCHANGED)?;
    expect(&cluster, anonymous, 1, "refused")?;

    write(&cluster, "wanted", "second")?;
    expect(&cluster, as_admin, 0, "set the password of user app")?;
    expect(&cluster, as_admin, 0, UNCHANGED)?;

    write(&cluster, "given", "second")?;
    write(&cluster, "file", "members = { names = ['n3'], wait = false }")?;
    expect(&cluster, as_admin, 0, "n3 may join")?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn neither_an_outdated_password_nor_a_closed_pipe_leaves_a_cluster_open() -> Result<()> {
    const ADMIN: &str = "users.admin = { roles = ['admin'], password_file = 'password' }";
    let (cluster, certificates) = Cluster::start_with_tls(&one_node()).await?;
    fs::copy(certificates.ca_file(), cluster.dir().join("ca"))?;
    write(&cluster, "file", ADMIN)?;
    write(&cluster, "password", "first")?;
    expect(&cluster, "apply file --tls-ca ca", 0, "admin")?;

    write(&cluster, "file", &format!("{ADMIN}\naccess.enabled = true"))?;
    write(&cluster, "password", "second")?;
    let apply = "apply file --tls-ca ca --user admin --password-file password";
    for (flags, code) in [("--dry-run", 3), ("--dry-run --output json", 3), ("--timeout 1min", 0)] {
        let (_, closed) = std::io::pipe()?;
        let status = command(&cluster, &format!("{apply} {flags}"))?.stdout(closed).status()?;
        ensure!(status.code() == Some(code), "{flags}: {status}");
    }
    expect(&cluster, &format!("{apply} --dry-run"), 0, UNCHANGED)?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_late_initial_admin_closes_an_open_cluster_and_replaces_its_stored_password() -> Result<()> {
    close_after_restart_of(&["n1", "n2", "n3"]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_late_initial_admin_on_one_server_is_not_locked_out() -> Result<()> {
    close_after_restart_of(&["n1"]).await
}

async fn close_after_restart_of(restarted: &[&str]) -> Result<()> {
    const ADMIN: &str = "users.admin = { roles = ['admin'], password_file = 'password' }";
    let (mut cluster, certificates) = Cluster::start_with_tls(&Options::default()).await?;
    fs::copy(certificates.ca_file(), cluster.dir().join("ca"))?;
    write(&cluster, "file", ADMIN)?;
    write(&cluster, "password", "first")?;
    expect(&cluster, "apply file --tls-ca ca", 0, "admin")?;

    write(&cluster, "password", "second")?;
    let password = cluster.dir().join("password").display().to_string();
    for name in restarted {
        cluster.kill9(name)?;
        let launch = cluster.launch_mut(name);
        launch.arguments.extend(NO_CONSENTS.map(str::to_owned));
        launch.set_flag("--initial-admin", "admin");
        launch.set_flag("--initial-admin-password-file", &password);
        cluster.start_node(name)?;
    }
    cluster.wait_settled().await?;

    // The job `setup` of Compose reads from this whether the cluster is open.
    let as_admin = "--tls-ca ca --user admin --password-file password --timeout 1min";
    expect(&cluster, &format!("whoami {as_admin}"), 0, "access control  off")?;

    write(&cluster, "file", &format!("{ADMIN}\nusers.app.password_file = 'password'\naccess.enabled = true"))?;
    expect(&cluster, &format!("apply file {as_admin}"), 0, "set the password of user admin")?;
    expect(&cluster, &format!("apply file {as_admin}"), 0, UNCHANGED)?;
    expect(&cluster, &format!("access show {as_admin}"), 0, "access control is on")?;
    cluster.finish().await
}
