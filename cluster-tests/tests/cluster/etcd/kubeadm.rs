//! kubeadm's check of an external etcd.

use anyhow::{Result, ensure};
use cluster_tests::cluster::{Cluster, WAIT_MAX};
use cluster_tests::requires;
use serde_json::json;
use tokio::process::Command;
use tokio::time::timeout;

use super::port::alone;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs kube-apiserver"]
async fn kubeadm_accepts_the_reported_version() -> Result<()> {
    let api_server = requires::tool("kubeadm", "UNDERSTUDY_KUBE_APISERVER")?;
    let cluster = Cluster::start(&alone()?).await?;
    let api = "kubeadm.k8s.io/v1beta4";
    // The address is only validated. With a fixed version, kubeadm does not ask the internet for the latest one.
    let init = json!({
        "apiVersion": api, "kind": "InitConfiguration", "localAPIEndpoint": { "advertiseAddress": "192.0.2.1" },
        "nodeRegistration": { "name": "localhost", "criSocket": format!("unix://{}/absent", cluster.dir().display()) },
    });
    let etcd = json!({ "external": { "endpoints": cluster.etcd_urls() } });
    let control =
        json!({ "apiVersion": api, "kind": "ClusterConfiguration", "kubernetesVersion": "1.34.0", "etcd": etcd });
    let config = cluster.dir().join("kubeadm.yaml");
    std::fs::write(&config, format!("{init}\n---\n{control}\n"))?;

    // This machine is no Kubernetes node, so the other checks fail. All failures are therefore only warnings.
    for (version, is_refused) in [("", false), ("3.1.0", true)] {
        cluster.client("n1", WAIT_MAX).set_settings(&[("etcd_version", version)]).await?;
        let mut kubeadm = Command::new(api_server.with_file_name("kubeadm"));
        kubeadm.args(["init", "phase", "preflight", "--dry-run", "--ignore-preflight-errors=all", "--config"]);
        kubeadm.arg(&config).env_clear().env("KUBEADM_INIT_DRYRUN_DIR", cluster.dir()).kill_on_drop(true);
        let output = timeout(WAIT_MAX, kubeadm.output()).await??;
        let warnings = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "{warnings}");
        ensure!(warnings.contains("ExternalEtcdVersion") == is_refused, "{version:?}: {warnings}");
    }
    cluster.finish().await
}
