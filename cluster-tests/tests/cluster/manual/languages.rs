//! Runs the examples in Rust, Python, Go and TypeScript, and the commands on the pages for application developers.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, anyhow, ensure};
use cluster_tests::cluster::{Cluster, Options, WAIT_MAX};
use cluster_tests::compose::workspace;
use cluster_tests::lines::blocks;
use cluster_tests::process::{run, server_binary};
use cluster_tests::requires::tool;
use futures::future::try_join_all;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::process::{Child, ChildStdout};
use understudy_client::{Client, Keys, Watch};

#[expect(dead_code, reason = "the tests do not call main")]
mod counter {
    include!("../../../../crates/client/examples/counter.rs");
}

#[expect(dead_code, reason = "the tests do not call main")]
mod tour {
    include!("../../../../crates/client/examples/tour.rs");
}

/// How often each counter is incremented during one fault.
const CALLS: usize = 30;

const LARGEST_VALUE: &str = "
from follow import kv
from understudy.v1.kv_pb2 import CommitRequest, GetRequest, Operation, Put
put = Put(key=b'large', value=bytes(4 << 20))
kv.Commit(CommitRequest(request_id=b'0123456789abcdef', operations=[Operation(put=put)]), timeout=60)
# Each timeout enters the HPACK table, until the channel must send its list of addresses again.
for number in range(300):
    kv.Get(GetRequest(key=b'missing'), timeout=60 * 1.04**number)
print(len(kv.Get(GetRequest(key=b'large'), timeout=60).value))
";

/// Knows one node, has no request ids, and does not retry.
const PLAIN_COUNTER: &str = "
import grpc, sys
from understudy.v1.kv_pb2 import GetRequest, IncrementStep, Step, Txn, TxnRequest
from understudy.v1.kv_pb2_grpc import KvStub
kv = KvStub(grpc.insecure_channel(sys.argv[1]))
for _ in sys.stdin:
    kv.Txn(TxnRequest(txn=Txn(then=[Step(increment=IncrementStep(key=b'visits', by=1))])), timeout=30)
    print(kv.Get(GetRequest(key=b'visits'), timeout=30).value.decode(), flush=True)
";

pub fn page(name: &str) -> Result<String> {
    std::fs::read_to_string(workspace().join("docs").join(name)).with_context(|| format!("cannot read {name}"))
}

/// The code blocks of `text` in `language`.
fn fenced<'a>(text: &'a str, language: &str) -> Vec<&'a str> {
    text.split(&format!("```{language}\n")).skip(1).filter_map(|rest| rest.split("```").next()).collect()
}

fn files(folder: &str) -> Result<Vec<PathBuf>> {
    let entries = std::fs::read_dir(workspace().join(folder))?.map(|entry| Ok(entry?.path()));
    Ok(entries.collect::<Result<Vec<_>>>()?.into_iter().filter(|path| path.is_file()).collect())
}

/// Runs shell lines in `folder`, with `binary` on the path and the endpoints of `cluster` in the environment.
pub fn shell(lines: &str, folder: &Path, binary: &Path, cluster: &Cluster) -> Result<String> {
    let binaries = binary.parent().context("the folder of the binary")?;
    let path = format!("{}:{}", binaries.display(), std::env::var("PATH").unwrap_or_default());
    let mut shell = Command::new("sh");
    shell.args(["-e", "-c", lines]).current_dir(folder).env("PATH", path);
    run(shell.env("UNDERSTUDY_ENDPOINTS", cluster.endpoints().join(",")))
}

/// Copies the Python examples, so that the stubs can be generated beside them.
fn copy_examples(cluster: &Cluster) -> Result<PathBuf> {
    let folder = cluster.dir().join("examples/python");
    std::fs::create_dir_all(&folder)?;
    std::os::unix::fs::symlink(workspace().join("proto"), cluster.dir().join("proto"))?;
    for file in files("examples/python")? {
        std::fs::copy(&file, folder.join(file.file_name().context("a file")?))?;
    }
    Ok(folder)
}

/// An example that prints one line for each line of its input.
struct Script {
    child: Child,
    output: Lines<BufReader<ChildStdout>>,
}

impl Script {
    fn start(interpreter: &Path, script: &Path, endpoints: &str) -> Result<Self> {
        Self::run(tokio::process::Command::new(interpreter).arg(script), endpoints)
    }

    fn run(command: &mut tokio::process::Command, endpoints: &str) -> Result<Self> {
        command.arg(endpoints).stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true);
        let mut child = command.spawn()?;
        let output = BufReader::new(child.stdout.take().context("a pipe")?).lines();
        Ok(Self { child, output })
    }

    async fn send(&mut self, lines: usize) -> Result<()> {
        Ok(self.child.stdin.as_mut().context("a pipe")?.write_all("\n".repeat(lines).as_bytes()).await?)
    }

    async fn receive(&mut self) -> Result<String> {
        tokio::time::timeout(WAIT_MAX, self.output.next_line()).await??.context("the script has ended")
    }

    async fn call(&mut self) -> Result<String> {
        self.send(1).await?;
        self.receive().await
    }
}

#[test]
fn the_code_on_the_pages_is_that_of_the_examples() -> Result<()> {
    for (name, language, folder) in [
        ("guide/rust.md", "rust", "crates/client/examples"),
        ("guide/grpc.md", "python", "examples/python"),
        ("guide/grpc.md", "json", "examples/python"),
    ] {
        let examples = files(folder)?.into_iter().map(std::fs::read_to_string).collect::<Result<Vec<_>, _>>()?;
        let text = page(name)?;
        let shown = fenced(&text, language);
        ensure!(!shown.is_empty(), "{name} shows no {language}");
        for block in shown {
            ensure!(examples.iter().any(|code| code.contains(block)), "{folder} lacks this code of {name}:\n{block}");
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_tour_and_the_commands_for_writing_and_reading_work() -> Result<()> {
    let cluster = Cluster::start(&Options::default()).await?;
    let printed = |name| shell(&blocks(&page(name)?, None).concat(), cluster.dir(), &server_binary()?, &cluster);
    let written = printed("guide/writing.md")?;
    ensure!(written.contains("somebody was faster") && written.contains("made by an earlier attempt"), "{written}");
    let read = printed("guide/reading.md")?;
    // At a pipe, `get` ends its value without a line break.
    ensure!(["greengreen", "greenred", "\nred"].iter().all(|values| read.contains(values)), "{read}");
    tour::tour(&cluster.endpoints().join(",")).await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs grpcurl"]
async fn grpcurl_shows_the_reason_and_the_metadata_of_an_error() -> Result<()> {
    let grpcurl = tool("grpcurl", "UNDERSTUDY_GRPCURL")?;
    let cluster = Cluster::start(&Options::default()).await?;
    let text = page("guide/grpcurl.md")?;
    let example = fenced(&text, "console").first().and_then(|block| block.strip_prefix("$ ")?.split_once('\n'));
    let (command, documented) = example.context("the example of an error")?;
    let primary = cluster.wait_settled().await?;
    let standby = cluster.names().into_iter().find(|name| *name != primary).context("a standby")?;
    let lines = format!("PRIMARY={}\n{command} 2>&1 || true", cluster.address(&standby));
    let printed = shell(&lines, cluster.dir(), &grpcurl, &cluster)?;
    ensure!(printed.split_whitespace().eq(documented.split_whitespace()), "{printed}");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Python, TypeScript"]
async fn the_examples_follow_the_primary_and_count_each_call_once() -> Result<()> {
    let typescript = tool("the compiled example in TypeScript", "UNDERSTUDY_TYPESCRIPT")?;
    let python = tool("Python with gRPC", "UNDERSTUDY_PYTHON")?;
    // The largest value must fit into a segment.
    let mut cluster = Cluster::start(&Options { segment_size: Some(8 << 20), ..Options::default() }).await?;
    let endpoints = cluster.endpoints().join(",");
    let folder = copy_examples(&cluster)?;
    let printed = shell(&blocks(&page("guide/grpc.md")?, None).concat(), &folder, &python, &cluster)?;
    ensure!(printed.lines().count() == 3, "{printed}");
    let length = run(Command::new(&python).args(["-c", LARGEST_VALUE, &endpoints]).current_dir(&folder))?;
    assert_eq!(length.trim(), (4 << 20).to_string());

    let start = |name| Script::start(&python, &folder.join(name), &endpoints);
    let (mut follower, mut counters) = (start("follow.py")?, [start("counter.py")?, start("counter.py")?]);
    let client = Client::connect(cluster.endpoints(), understudy_client::Options::default()).await?;
    let mut visitor = Script::start(Path::new("node"), &typescript, &endpoints)?;
    visit_behind_a_lock(&client, &mut visitor).await?;

    let mut visits = 2_u64..;
    let mut values: Vec<u64> = Vec::new();
    for is_frozen in [false, true] {
        let primary = cluster.wait_settled().await?;
        assert_eq!(follower.call().await?, primary);
        for counter in &mut counters {
            values.push(counter.call().await?.parse()?);
        }
        // The fault comes while all three counters compete for the key.
        try_join_all(counters.iter_mut().map(|counter| counter.send(CALLS))).await?;
        visitor.send(CALLS).await?;
        let in_rust = tokio::spawn(increment_in_rust(client.clone(), format!("frozen={is_frozen}")));
        let [first, second] = &mut counters;
        values.push(first.receive().await?.parse()?);
        if is_frozen { cluster.freeze(&primary) } else { cluster.kill9(&primary) }?;

        assert_ne!(follower.call().await?, primary);
        for (counter, calls) in [(first, CALLS - 1), (second, CALLS)] {
            for _ in 0..calls {
                values.push(counter.receive().await?.parse()?);
            }
        }
        values.extend(in_rust.await??);
        for expected in visits.by_ref().take(CALLS) {
            assert_eq!(visitor.receive().await?, expected.to_string());
        }
        if is_frozen { cluster.thaw(&primary) } else { cluster.start_node(&primary) }?;
    }
    values.sort_unstable();
    assert_eq!(values, (1..=values.len() as u64).collect::<Vec<_>>());
    let stored = client.get("counter").await?.found.context("the counter")?;
    assert_eq!(stored.value, values.len().to_string());
    cluster.wait_settled().await?;

    // The watch must resume, whichever node it is on.
    cluster.kill9_all()?;
    cluster.start_all()?;
    cluster.wait_settled().await?;
    assert_eq!(visitor.call().await?.parse::<u64>()?, visits.start);
    assert_eq!(client.get("visits").await?.found.context("the visits")?.value, visits.start.to_string());
    drop((follower, counters, visitor));
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Go, TypeScript"]
async fn the_counters_in_go_and_typescript_count_once_through_a_kill_and_a_freeze() -> Result<()> {
    let go = tool("the compiled example in Go", "UNDERSTUDY_GO")?;
    let typescript = tool("the compiled example in TypeScript", "UNDERSTUDY_TYPESCRIPT")?.with_file_name("counter.js");
    let mut cluster = Cluster::start(&Options::default()).await?;
    let mut values: Vec<usize> = Vec::new();
    for is_frozen in [false, true] {
        // Both begin at the node that fails.
        let primary = cluster.wait_settled().await?;
        let endpoints = format!("{},{}", cluster.address(&primary), cluster.endpoints().join(","));
        let mut counters = [
            Script::run(&mut tokio::process::Command::new(&go), &endpoints)?,
            Script::start(Path::new("node"), &typescript, &endpoints)?,
        ];
        for counter in &mut counters {
            values.push(counter.call().await?.parse()?);
        }

        try_join_all(counters.iter_mut().map(|counter| counter.send(CALLS))).await?;
        if is_frozen { cluster.freeze(&primary) } else { cluster.kill9(&primary) }?;
        for counter in &mut counters {
            counter.send(1).await?;
            for _ in 0..=CALLS {
                values.push(counter.receive().await?.parse()?);
            }
        }
        if is_frozen { cluster.thaw(&primary) } else { cluster.start_node(&primary) }?;
    }
    values.sort_unstable();
    assert_eq!(values, (1..=values.len()).collect::<Vec<_>>());

    // An error that no retry can mend ends them.
    let client = Client::connect(cluster.endpoints(), understudy_client::Options::default()).await?;
    client.put("counter", "no number").await?;
    let endpoints = cluster.endpoints().join(",");
    for mut counter in [
        Script::run(&mut tokio::process::Command::new(&go), &endpoints)?,
        Script::start(Path::new("node"), &typescript, &endpoints)?,
    ] {
        counter.send(1).await?;
        assert!(!tokio::time::timeout(WAIT_MAX / 2, counter.child.wait()).await??.success());
    }
    cluster.wait_settled().await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Python"]
async fn a_plain_python_stub_on_a_node_that_survives_sees_no_error_through_a_failover() -> Result<()> {
    let python = tool("Python with gRPC", "UNDERSTUDY_PYTHON")?;
    let mut cluster = Cluster::start(&Options::default()).await?;
    let script = cluster.dir().join("plain_counter.py");
    std::fs::write(&script, PLAIN_COUNTER)?;
    let primary = cluster.wait_settled().await?;
    let standby = cluster.names().into_iter().find(|name| *name != primary).context("a standby")?;
    let mut counter = Script::start(&python, &script, cluster.address(&standby))?;
    // The primary dies while the script works through the first lines.
    counter.send(CALLS * 3).await?;
    for expected in 1..=CALLS * 3 {
        assert_eq!(counter.receive().await?, expected.to_string());
        if expected == CALLS {
            cluster.kill9(&primary)?;
        }
    }
    assert_eq!(counter.call().await?, (CALLS * 3 + 1).to_string());
    cluster.start_node(&primary)?;
    cluster.wait_settled().await?;
    cluster.finish().await
}

/// The first visit of the example in TypeScript, which must wait for a lock of the Rust client.
async fn visit_behind_a_lock(client: &Client, visitor: &mut Script) -> Result<()> {
    // A key without a lease holds no lock, even if its name looks like that of a contender.
    client.put("locks/visits/1798818147710920", "data").await?;
    let lock = client.lock("locks/visits", WAIT_MAX).await?;
    let mut queue = client.watch(Watch::new(Keys::prefix("locks/visits/"))).await?;
    visitor.send(1).await?;
    tokio::time::timeout(WAIT_MAX, queue.next()).await?.context("the key of the example")??;

    let released = client.delete(lock.key().clone()).await?.position;
    assert_eq!(visitor.receive().await?, "1");
    assert!(client.get("visits").await?.found.context("the visits")?.version.lsn > released.lsn);
    Ok(())
}

/// Returns the value of each call. Every call is repeated, as after a crash of the caller.
async fn increment_in_rust(client: Client, prefix: String) -> Result<Vec<u64>> {
    let mut values = Vec::new();
    for call in (0..CALLS).map(|call| format!("{prefix}/{call}")) {
        let value = counter::increment(&client, &call).await.map_err(|error| anyhow!(error))?;
        assert_eq!(counter::increment(&client, &call).await.map_err(|error| anyhow!(error))?, value);
        values.push(value);
    }
    Ok(values)
}
