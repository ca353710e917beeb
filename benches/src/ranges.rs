//! The time and the peak memory of concurrent large ranges, on one node of Understudy and one of etcd.

use std::path::PathBuf;
use std::time::Instant;

use anyhow::{Result, ensure};
use clap::Parser;
use cluster_tests::cluster::{self, Cluster};
use cluster_tests::etcd::RealEtcd;
use futures::future::try_join_all;
use understudy_etcd_api::etcdserverpb::kv_client::KvClient;
use understudy_etcd_api::etcdserverpb::{PutRequest, RangeRequest};

use crate::usage::{CpuMeter, memory_mib};

const READERS: usize = 4;
const ROUNDS: usize = 3;
const VALUE_BYTES: usize = 200_000;

#[derive(Debug, Parser)]
pub struct Options {
    #[arg(long, value_name = "FILE")]
    server: PathBuf,
    #[arg(long, value_name = "FILE")]
    etcd: PathBuf,
    /// The size of the range.
    #[arg(long, default_value_t = 500)]
    megabytes: usize,
}

pub async fn main(options: &Options) -> Result<()> {
    let keys = options.megabytes * 1_000_000 / VALUE_BYTES;
    println!("{READERS} concurrent ranges of {keys} random values of {VALUE_BYTES} bytes\n");
    println!(
        "| system | round | seconds | CPU seconds of the server | peak MiB since its start |\n|---|---|---|---|---|"
    );

    let node = cluster::Options {
        names: vec!["n1".to_owned()],
        binary: Some(options.server.clone()),
        segment_size: None,
        disk_reserve: None,
        arguments: vec!["--memory=512MiB".to_owned()],
        ..cluster::Options::default()
    };
    let cluster = Cluster::start(&node.etcd()?).await?;
    measure("Understudy", &cluster.etcd_url("n1"), cluster.process_ids()["n1"], keys).await?;
    cluster.finish().await?;

    let dir = tempfile::tempdir()?;
    let etcd = RealEtcd::start_binary(&options.etcd, dir.path(), 1, &[]).await?;
    measure("etcd", &etcd.urls()[0], etcd.servers[0].id(), keys).await
}

async fn measure(system: &str, url: &str, process: u32, keys: usize) -> Result<()> {
    let mut kv = KvClient::connect(url.to_owned()).await?;
    for number in 0..keys {
        let mut value = vec![0; VALUE_BYTES];
        fastrand::fill(&mut value);
        kv.put(PutRequest { key: format!("k{number:06}").into(), value: value.into(), ..Default::default() }).await?;
    }
    println!("| {system} | after the load | | | {} |", memory_mib(&[process]));

    for round in 1..=ROUNDS {
        let mut cpu = CpuMeter::start(vec![process]);
        let began = Instant::now();
        for read in try_join_all((0..READERS).map(|_| tokio::spawn(read_all(url.to_owned())))).await? {
            ensure!(read? == keys, "an answer of {system} lacks keys");
        }

        let seconds = began.elapsed().as_secs_f64();
        let cpu_seconds = cpu.lap().as_secs_f64();
        println!("| {system} | {round} | {seconds:.2} | {cpu_seconds:.2} | {} |", memory_mib(&[process]));
    }
    Ok(())
}

async fn read_all(url: String) -> Result<usize> {
    let mut kv = KvClient::connect(url).await?.max_decoding_message_size(usize::MAX);
    let request = RangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() };
    Ok(kv.range(request).await?.into_inner().kvs.len())
}
