//! `understudy import etcd` with a real etcd as its source.

mod scenes;

use anyhow::Result;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd, etcd-client"]
async fn an_import_follows_etcd_through_a_compaction_and_a_failover_on_both_sides() -> Result<()> {
    with_etcd_client!(scenes::follow().await)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd, etcd-client"]
async fn an_import_of_a_prefix_logs_in_over_tls_and_replaces_keys_only_on_request() -> Result<()> {
    with_etcd_client!(scenes::import_prefix().await)
}
