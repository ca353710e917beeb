//! Logical dumps of real clusters.
//!
//! | situation | expected result |
//! |---|---|
//! | every node is killed once during a dump, and all keys are overwritten | the dump has the values from its beginning; loading it restores them |
//! | a dump takes longer than `history_retention` | it is complete; afterwards its position becomes unreadable |

use std::io::{BufRead, BufReader, Read};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use cluster_tests::cluster::{Cluster, Options, WAIT_MAX};
use cluster_tests::node_client::{read_options, refusal};
use cluster_tests::process::server_binary;
use understudy_api::error::Reason;
use understudy_api::v1;
use understudy_client::{Client, Commit};
use understudy_types::Position;

/// More than the buffers between a node and the reader of a dump can take, which are about 18 MiB.
const KEYS: usize = 800;
const VALUE_BYTES: usize = 64 << 10;
const RETENTION: Duration = Duration::from_secs(1);

/// The last byte of some keys makes them invalid as UTF-8.
fn key(number: usize) -> Vec<u8> {
    [format!("data/{number:04}").as_bytes(), &[u8::try_from(number % 256).expect("a byte")]].concat()
}

async fn write_all(client: &Client, letter: &str) -> Result<Position> {
    let mut position = Position::default();
    for number in 0..KEYS {
        let commit = Commit::new().put(key(number), letter.repeat(VALUE_BYTES));
        position = client.commit(commit).await?.position;
    }
    Ok(position)
}

fn understudy(cluster: &Cluster, args: &[&str]) -> Result<Command> {
    let mut command = Command::new(server_binary()?);
    command.env("UNDERSTUDY_ENDPOINTS", cluster.endpoints().join(",")).args(args);
    Ok(command)
}

/// A dump of which only the first line was read. The process waits until somebody reads on.
struct Paused {
    child: Child,
    output: BufReader<ChildStdout>,
    header: String,
    position: Position,
}

impl Paused {
    fn begin(cluster: &Cluster) -> Result<Self> {
        let mut child = understudy(cluster, &["dump", "--prefix", "data/", "--timeout", "60s"])?
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()?;
        let mut output = BufReader::new(child.stdout.take().context("a pipe")?);
        let mut header = String::new();
        output.read_line(&mut header)?;
        let fields: serde_json::Value = serde_json::from_str(&header).with_context(|| format!("header: {header}"))?;
        let number = |name: &str| fields["position"][name].as_u64().with_context(|| format!("{name} in {header}"));
        let timeline = u32::try_from(number("timeline")?)?;
        let position = v1::Position { timeline, lsn: number("lsn")? }.into();
        Ok(Self { child, output, header, position })
    }

    /// Reads the rest, and returns the whole dump.
    fn finish(mut self) -> Result<String> {
        let mut dumped = self.header;
        self.output.read_to_string(&mut dumped)?;
        let ended = self.child.wait_with_output()?;
        ensure!(ended.status.success(), "{}: {}", ended.status, String::from_utf8_lossy(&ended.stderr));
        Ok(dumped)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dump_survives_the_loss_of_every_node_and_restores_what_was_there() -> Result<()> {
    let mut cluster = Cluster::start(&Options::default()).await?;
    let client = Client::connect(cluster.endpoints(), understudy_client::Options::default()).await?;
    write_all(&client, "a").await?;
    let dump = Paused::begin(&cluster)?;
    write_all(&client, "b").await?;
    client.put("data/later", "kept").await?;
    client.delete(key(7)).await?;
    for name in cluster.names() {
        cluster.kill9(&name)?;
        client.put("other", name.clone()).await?;
        cluster.start_node(&name)?;
        cluster.wait_settled().await?;
    }
    let dumped = dump.finish()?;
    ensure!(dumped.lines().count() == KEYS + 2, "{} lines", dumped.lines().count());

    let file = cluster.dir().join("data.jsonl");
    let load = |text: &str| {
        std::fs::write(&file, text)?;
        anyhow::Ok(understudy(&cluster, &["load", &file.display().to_string()])?.output()?)
    };
    let incomplete = load(&dumped[..dumped.len() / 2])?;
    ensure!(incomplete.status.code() == Some(1), "{}: half a dump was loaded", incomplete.status);
    ensure!(client.get(key(7)).await?.found.is_none(), "half a dump was loaded");
    let loaded = load(&dumped)?;
    ensure!(loaded.status.success(), "{}", String::from_utf8_lossy(&loaded.stderr));

    let again = Paused::begin(&cluster)?.finish()?;
    let records = |dump: &str| dump.lines().skip(1).take(KEYS).map(str::to_owned).collect::<Vec<_>>();
    ensure!(records(&again) == records(&dumped), "the loaded data differs from the dump");
    ensure!(again.contains("{\"key\":\"data/later\",\"value\":\"kept\"}\n"), "another key was changed");
    cluster.finish().await
}

/// Whether a node refuses to read at `position`, because its history begins later.
async fn is_forgotten(cluster: &Cluster, position: Position) -> Result<bool> {
    let options = v1::ReadOptions { at: Some(position.into()), ..read_options(v1::Consistency::At) };
    match cluster.client("n1", WAIT_MAX).read(b"k", options).await {
        Ok(_) => Ok(false),
        Err(status) => match refusal(&status) {
            Some(error) if error.reason == Reason::PositionTooOld => Ok(true),
            _ => Err(status.into()),
        },
    }
}

/// Writes until the history no longer reaches back to `position`.
async fn write_until_forgotten(cluster: &Cluster, client: &Client, position: Position) -> Result<()> {
    let deadline = Instant::now() + WAIT_MAX;
    while !is_forgotten(cluster, position).await? {
        ensure!(Instant::now() < deadline, "position {position} can still be read");
        client.put("k", "v").await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dump_may_take_longer_than_history_is_kept() -> Result<()> {
    let cluster = Cluster::start(&Options::default()).await?;
    let client = Client::connect(cluster.endpoints(), understudy_client::Options::default()).await?;
    cluster.client("n1", WAIT_MAX).set_settings(&[("history_retention", "1s")]).await?;
    let before = write_all(&client, "a").await?;
    client.put("k", "v").await?;
    let dump = Paused::begin(&cluster)?;
    let position = dump.position;
    write_all(&client, "b").await?;
    write_until_forgotten(&cluster, &client, before).await?;
    let began = Instant::now();
    while began.elapsed() < RETENTION * 4 {
        client.put("k", "v").await?;
    }
    ensure!(!is_forgotten(&cluster, position).await?, "the dump does not keep its history");
    let dumped = dump.finish()?;
    let values = dumped.lines().filter(|line| line.contains("\"value\":\"aaaa")).count();
    ensure!(values == KEYS, "{values} of {KEYS} values are as they were when the dump began");
    write_until_forgotten(&cluster, &client, position).await?;
    cluster.finish().await
}
