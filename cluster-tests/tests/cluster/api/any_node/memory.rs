//! A node that forwards holds no page that it has not counted (INV-WAIT).

use anyhow::{Context, Result, ensure};
use cluster_tests::cluster::{Cluster, Options};
use cluster_tests::node_client::{put_request, random_request_id};
use cluster_tests::process::memory_bytes;
use futures::future::try_join_all;
use tonic::transport::Channel;
use understudy_api::v1;
use understudy_api::v1::kv_client::KvClient;

const VALUE_BYTES: usize = 4 << 20;
const CLIENTS: usize = 40;

#[tokio::test(flavor = "multi_thread")]
async fn many_forwarded_reads_of_large_values_wait_without_their_answers() -> Result<()> {
    let names = vec!["n1".to_owned(), "n2".to_owned()];
    let options = Options { names, segment_size: Some(16 << 20), ..Options::default() };
    let flags = ["--memory", "384MiB", "--hot-standby=false", "--failover-priority", "0"];
    let cluster = Cluster::start(&options.node("n2", &flags)).await?;
    let process = *cluster.process_ids().get("n2").context("it runs")?;
    let endpoint = Channel::from_shared(format!("http://{}", cluster.address("n2")))?;
    let connect = || KvClient::new(endpoint.connect_lazy()).max_decoding_message_size(usize::MAX);

    let mut primary = KvClient::new(super::channel(&cluster, "n1")?);
    primary.commit(put_request(random_request_id(), b"large", &vec![7; VALUE_BYTES])).await?;
    let before = memory_bytes(process, "VmHWM")?;

    let read = async |number: usize| {
        let mut kv = connect();
        if number.is_multiple_of(4) {
            let found = kv.get(v1::GetRequest { key: "large".into(), ..Default::default() }).await?.into_inner();
            ensure!(found.value.is_some_and(|value| value.len() == VALUE_BYTES));
            return Ok(());
        }
        let mut pages = kv.scan(v1::ScanRequest::default()).await?.into_inner();
        ensure!(pages.message().await?.is_some_and(|page| page.entries.len() == 1));
        ensure!(pages.message().await?.is_none());
        anyhow::Ok(())
    };
    try_join_all((0..CLIENTS).map(read)).await?;

    let growth = memory_bytes(process, "VmHWM")? - before;
    ensure!(growth < (CLIENTS * VALUE_BYTES * 3 / 4) as u64, "the node grew by {growth} bytes");
    cluster.finish().await
}
