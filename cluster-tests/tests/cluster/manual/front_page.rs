//! The commands of the README with their answers, and `understudy server --dev`.

use anyhow::{Context, Result, ensure};
use cluster_tests::compose::workspace;
use cluster_tests::requires::tool;

use super::readme::{run_lines, with_free_ports};

const START: &str = "understudy server --dev --listen 127.0.0.1:7400 --peer-listen 127.0.0.1:7501 \
    --http-listen 127.0.0.1:7402 --etcd-listen 127.0.0.1:7403 >banner 2>>a.log &\n\
    until test -s banner; do kill -0 $!; sleep 0.1; done\n";

async fn run(lines: &str) -> Result<String> {
    let folder = tempfile::tempdir()?;
    let lines = with_free_ports(&format!("export UNDERSTUDY_ENDPOINTS=127.0.0.1:7400\n{lines}"))?;
    run_lines(&lines, folder.path(), Vec::new()).await
}

/// Positions depend on timing.
fn words(text: &str) -> Vec<&str> {
    text.split_whitespace().map(|word| if word.starts_with("0/") { "POSITION" } else { word }).collect()
}

/// Runs the first `count` commands of the README's transcripts, and compares their answers.
async fn replay(count: usize, preparation: &str) -> Result<()> {
    let readme = std::fs::read_to_string(workspace().join("README.md"))?;
    let transcript: String = readme.split("```").filter_map(|block| block.strip_prefix("console")).collect();
    let steps: Vec<_> = transcript.split("\n$ ").skip(1).filter_map(|step| step.split_once('\n')).collect();
    let steps = steps.get(..count).context("the README has fewer commands")?;

    let commands: String = steps.iter().map(|(command, _)| format!("{command} 2>&1; echo\n")).collect();
    let printed = run(&format!("{preparation}{START}{commands}")).await?;
    let expected: Vec<&str> = steps.iter().flat_map(|(_, answer)| words(answer)).collect();
    ensure!(words(&printed) == expected, "the commands have printed:\n{printed}");
    Ok(())
}

#[tokio::test]
async fn the_five_commands_give_their_answers() -> Result<()> {
    replay(5, "").await
}

#[tokio::test]
#[ignore = "needs grpcurl"]
async fn the_calls_with_grpcurl_give_their_answers() -> Result<()> {
    let grpcurl = tool("grpcurl", "UNDERSTUDY_GRPCURL")?;
    replay(7, &format!("grpcurl() {{ '{}' \"$@\"; }}\n", grpcurl.display())).await
}

#[tokio::test]
async fn a_dev_node_keeps_its_data_serves_its_ports_and_ignores_the_environment() -> Result<()> {
    let printed = run(&format!(
        r#"export UNDERSTUDY_DATA_DIR=real UNDERSTUDY_CONFIG=real.toml
        {START} understudy put greeting hello; kill $!; wait $!; rm banner
        {START} understudy get greeting; cat banner; test ! -e real
        curl -fsS http://127.0.0.1:7402/console/
        curl -fsS http://127.0.0.1:7403/v3/kv/range -d '{{"key": "Z3JlZXRpbmc="}}'"#
    ))
    .await?;

    for expected in ["/understudy-dev\n", "It is open", "<title>", "aGVsbG8="] {
        ensure!(printed.contains(expected), "no {expected:?} in:\n{printed}");
    }
    Ok(())
}

#[tokio::test]
async fn a_put_says_why_a_node_waits_for_a_cluster() -> Result<()> {
    let lines = "understudy server --name a --data-dir a --listen 127.0.0.1:7400 --peer-listen 127.0.0.1:7501 \
        --disk-reserve 0 2>a.log &\n\
        until understudy put a b --timeout 1s 2>&1 | grep 'without --initial-cluster'; do kill -0 $!; done";
    let printed = run(lines).await?;
    ensure!(printed.contains("server --dev"), "{printed}");
    Ok(())
}
