//! A cluster as an orchestrator starts it: with one certificate, its first admin, and a probe that needs no user.

use anyhow::{Result, ensure};
use cluster_tests::certificates::Certificates;
use cluster_tests::cluster::{Cluster, Options};
use cluster_tests::wait::eventually;

use crate::backup::recovery::understudy;

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_with_an_initial_admin_and_one_certificate_is_never_open() -> Result<()> {
    // INV-ACCESS.
    let mut cluster = Cluster::prepare(&Options::default())?;
    let certificates = Certificates::create(cluster.dir().join("certificates"))?;
    certificates.issue_node("public")?;
    let (cert, key) = certificates.user("shared")?;
    let files = [cert, key, certificates.node_file("public"), certificates.ca_file(), cluster.dir().join("password")];
    let [cert, key, public, ca, password] = files.map(|file| file.display().to_string());
    std::fs::write(&password, "first password\n")?;

    let names = cluster.names();
    for name in &names {
        let launch = cluster.launch_mut(name);
        launch.set_flag("--tls-cert", &cert);
        launch.set_flag("--tls-key", &key);
        launch.set_flag("--tls-member-certs", &cert);
        launch.set_flag("--tls-public-cert", &public);
        launch.set_flag("--initial-admin", "root");
        launch.set_flag("--initial-admin-password-file", &password);
    }
    let first = cluster.address(&names[0]).to_owned();
    let all = cluster.endpoints().join(",");
    let run = async |endpoints: &str, command: &[&str]| {
        understudy(&[command, &["--endpoints", endpoints, "--tls-ca", &ca]].concat()).await
    };
    let is_refused = async |command: &[&str]| {
        let outcome = run(&first, command).await;
        ensure!(outcome.as_ref().is_err_and(|error| error.to_string().contains("needs a user")), "{outcome:?}");
        Ok(())
    };

    cluster.start_node(&names[0])?;
    eventually("a refusal before the cluster exists", async || is_refused(&["status"]).await).await?;
    ensure!(run(&first, &["ping", "--settled"]).await.is_err());

    for name in &names[1..] {
        cluster.start_node(name)?;
    }
    run(&all, &["ping", "--settled", "--timeout", "60s"]).await?;
    run(&all, &["put", "key", "1", "--user", "root", "--password-file", &password]).await?;
    is_refused(&["get", "key"]).await?;

    // A member does not need the file.
    std::fs::remove_file(&password)?;
    cluster.kill9(&names[0])?;
    cluster.start_node(&names[0])?;
    run(&all, &["ping", "--settled", "--timeout", "60s"]).await?;
    is_refused(&["get", "key"]).await
}
