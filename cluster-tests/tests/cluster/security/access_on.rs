//! Access control is turned on in a running cluster.

use std::cell::Cell;

use anyhow::{Context, Result, ensure};
use cluster_tests::cluster::{Cluster, Options, WAIT_MAX};
use cluster_tests::view::{View, member};
use cluster_tests::{ports, process};
use understudy_api::status::is_heard;
use understudy_api::v1;
use understudy_client::{Client, Commit, Security};

const PASSWORD: &str = "only for this test";

#[tokio::test(flavor = "multi_thread")]
async fn an_application_loses_no_write_while_the_cluster_gets_users() -> Result<()> {
    let http = format!("127.0.0.1:{}", ports::free(1)?[0]);
    let options = Options::default().node("n1", &["--http-listen", &http, "--allow-shell-commands=false"]);
    let (mut cluster, certificates) = Cluster::start_with_tls(&options).await?;
    let (security, (cert, key)) = (Security::new().ca(certificates.ca_file()), certificates.user("admin")?);
    let connect = |endpoints, security| Client::connect_with(endpoints, Default::default(), security);
    let as_admin = security.clone().certificate(&cert, &key);
    let admin = connect(vec![cluster.address("n1").to_owned()], as_admin).await?;
    // The application has its password before the cluster has its user.
    let app = connect(cluster.endpoints(), security.clone().password("app", PASSWORD)).await?;
    let stranger = connect(cluster.endpoints(), security).await?;

    let written = Cell::new(0_u64);
    let writing = async {
        loop {
            app.commit(
                Commit::new().put(format!("key/{}", written.get()), "").if_absent(format!("key/{}", written.get())),
            )
            .await?;
            written.set(written.get() + 1);
        }
    };
    let changing = async {
        for (name, role) in [("admin", "admin"), ("app", "readwrite")] {
            let (name, password, roles) = (name.to_owned(), PASSWORD.to_owned(), vec![role.to_owned()]);
            admin.add_user(v1::AddUserRequest { name, password, roles, ..Default::default() }).await?;
        }
        cluster.stop_node("n3").await?;
        let is_down =
            |view: &View| (member(view.answer("n1")?, "n3")?.state() == v1::MemberState::Unreachable).then_some(());
        cluster.wait_for("n1 to miss n3", WAIT_MAX, is_down).await?;
        let refusal = admin.enable_access(true).await.err().context("n3 would have stayed open")?;
        ensure!(refusal.to_string().contains("all members must run"), "{refusal}");
        cluster.start_node("n3")?;
        cluster.wait_settled().await?;
        let is_up = |view: &View| is_heard(member(view.answer("n1")?, "n3")?).then_some(());
        cluster.wait_for("n1 to hear n3", WAIT_MAX, is_up).await?;
        admin.enable_access(true).await?;

        let (primary, before) = (cluster.wait_settled().await?, written.get());
        cluster.kill9(&primary)?;
        cluster.wait_for("more writes", WAIT_MAX, |_| (written.get() > before + 20).then_some(())).await?;
        cluster.start_node(&primary)?;
        cluster.wait_settled().await.map(drop)
    };
    let outcome: Result<()> = tokio::select! { failed = writing => failed, changed = changing => changed };
    outcome?;
    for number in 0..written.get() {
        ensure!(app.get(format!("key/{number}")).await?.found.is_some(), "key {number} is lost");
    }
    ensure!(stranger.get("key/0").await.is_err());

    let command = [("archive_command".to_owned(), "true".to_owned())].into();
    let refusal = admin.set_settings(v1::SetSettingsRequest { settings: command, ..Default::default() }).await;
    ensure!(refusal.as_ref().is_err_and(|error| error.to_string().contains("allow_shell_commands")), "{refusal:?}");

    admin.login("app", PASSWORD).await?;
    let is_audited = |_: &View| cluster.log("n1").contains("audit: login user=\"app\"").then_some(());
    cluster.wait_for("the login in the audit log", WAIT_MAX, is_audited).await?;
    let mut curl = std::process::Command::new("curl");
    curl.args(["--silent", "--noproxy", "*", &format!("https://{http}/metrics")]);
    let metrics =
        process::run(curl.arg("--cacert").arg(certificates.ca_file()).arg("--cert").arg(cert).arg("--key").arg(key))?;
    let value = |name: &str| metrics.lines().find_map(|line| line.strip_prefix(name)?.trim().parse::<f64>().ok());
    let days_left = value("understudy_tls_expiry_time_seconds")
        .map(|at| (at - understudy_types::unix_ms() as f64 / 1e3) / 86_400.0);
    ensure!(days_left.is_some_and(|days| (364.0..=365.0).contains(&days)), "{days_left:?}");
    ensure!(
        value("understudy_tls_failing") == Some(0.0) && value("understudy_logins_total{outcome=\"ok\"}") >= Some(1.0),
        "{metrics}"
    );
    cluster.finish().await
}
