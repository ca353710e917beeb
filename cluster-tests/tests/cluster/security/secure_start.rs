//! Follows the security page from nothing to a cluster with TLS and users, and connects with every kind of client.

use std::collections::BTreeSet;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result, ensure};
use cluster_tests::compose::{Compose, workspace};
use cluster_tests::lines::blocks;
use cluster_tests::ports;
use cluster_tests::process::{run, server_binary, tail};
use cluster_tests::requires::tool;
use cluster_tests::wait::until;
use rustix::process::{Pid, Signal, kill_process_group};
use tempfile::TempDir;
use understudy_api::v1::{StopMode, StopRequest};
use understudy_client::{Client, ClientError, Options, Security};

const PORTS: [u16; 6] = [7401, 7402, 7403, 7501, 7502, 7503];
const AS_ADMIN: &str =
    "export UNDERSTUDY_CLIENT_CERT=certs/user-admin.crt UNDERSTUDY_CLIENT_KEY=certs/user-admin.key\n";

fn page(name: &str) -> Result<String> {
    std::fs::read_to_string(workspace().join("docs").join(name)).with_context(|| format!("cannot read {name}"))
}

/// The directory in which a reader types the commands. Dropping it kills the servers.
struct Reader {
    dir: TempDir,
    ports: Vec<u16>,
    /// The shell whose process group has the servers.
    starter: Option<Child>,
}

impl Reader {
    fn start_cluster() -> Result<Self> {
        let mut reader = Self { dir: tempfile::tempdir()?, ports: ports::free(PORTS.len())?, starter: None };
        let lines = blocks(&page("operate/security.md")?, Some("Start a secure cluster")).concat();
        let log = std::fs::File::create(reader.dir.path().join("start.log"))?;
        let mut shell = reader.shell(&lines, None)?;
        shell.process_group(0).stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        let status = reader.starter.insert(shell.spawn()?).wait()?;
        ensure!(status.success(), "{}", reader.logs());
        Ok(reader)
    }

    fn endpoints(&self) -> Vec<String> {
        self.ports[..3].iter().map(|port| format!("127.0.0.1:{port}")).collect()
    }

    fn shell(&self, lines: &str, tool: Option<&Path>) -> Result<Command> {
        let replace =
            |lines: String, (port, free): (&u16, &u16)| lines.replace(&format!(".1:{port}"), &format!(".1:{free}"));
        let lines = PORTS.iter().zip(&self.ports).fold(lines.to_owned(), replace);
        let binary = server_binary()?;
        let folders = [Some(binary.as_path()), tool].into_iter().flatten().filter_map(Path::parent);
        let path: String = folders.map(|folder| format!("{}:", folder.display())).collect();
        let mut shell = Command::new("sh");
        shell.args(["-e", "-c", &lines]).current_dir(self.dir.path());
        shell.env("PATH", path + &std::env::var("PATH").unwrap_or_default());
        Ok(shell)
    }

    fn run(&self, lines: &str, tool: Option<&Path>) -> Result<String> {
        let mut shell = self.shell(lines, tool)?;
        shell.env("UNDERSTUDY_ENDPOINTS", self.endpoints().join(",")).env("UNDERSTUDY_CLIENT_CA", "certs/ca.crt");
        run(&mut shell).with_context(|| self.logs())
    }

    /// The error of a command that must fail.
    fn refusal(&self, line: &str) -> Result<String> {
        self.run(&format!("if {line} 2>&1; then exit 1; fi"), None)
    }

    async fn client(&self, identity: Security) -> Result<Client> {
        let security = identity.ca(self.dir.path().join("certs/ca.crt"));
        Ok(Client::connect_with(self.endpoints(), Options::default(), security).await?)
    }

    fn password(&self) -> Result<String> {
        Ok(std::fs::read_to_string(self.dir.path().join("shop.password"))?.trim().to_owned())
    }

    fn logs(&self) -> String {
        ["start.log", "a.log", "b.log", "c.log"].map(|log| tail(&self.dir.path().join(log), 25)).join("\n\n")
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        // This fails if no server was started.
        self.starter.as_ref().map(|shell| kill_process_group(Pid::from_child(shell), Signal::KILL));
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs grpcurl"]
async fn the_security_page_leads_to_a_cluster_that_applications_follow() -> Result<()> {
    let reader = Reader::start_cluster()?;
    let printed = reader.run(&blocks(&page("operate/security.md")?, Some("Connect")).concat(), None)?;
    ensure!(
        printed.contains("password") && printed.contains("committed at") && printed.ends_with("refused\n"),
        "{printed}"
    );
    check_refusals(&reader)?;
    check_grpcurl(&reader)?;

    reader.run(&format!("{AS_ADMIN}understudy config set token_lifetime=1s"), None)?;
    let password = reader.password()?;
    let shop = reader.client(Security::new().password("shop", &password)).await?;
    let mut primaries = BTreeSet::from([shop.put("shop/k", "v").await?.node_name]);
    // This token is newer than the first one of `shop`.
    let fixed = reader.client(Security::new().token(shop.login("shop", &password).await?.token)).await?;

    let certs = reader.dir.path().join("certs");
    let admin =
        reader.client(Security::new().certificate(certs.join("user-admin.crt"), certs.join("user-admin.key"))).await?;
    let crash = StopRequest { mode: StopMode::Immediate.into(), force: true, ..StopRequest::default() };
    admin.stop(primaries.first().context("a primary")?, crash).await?;
    let both = async || {
        primaries.insert(shop.put("shop/k", "v").await?.node_name);
        match fixed.get("shop/k").await {
            Err(ClientError::Invalid { message }) if message.contains("expired") => {
                Ok((primaries.len() > 1).then_some(()))
            }
            read => Ok(read.map(|_| None)?),
        }
    };
    until("a failover and the expiry of the token", both).await.with_context(|| reader.logs())?;
    shop.put("shop/k", "with a later token").await?;
    for log in ["a.log", "b.log", "c.log"] {
        let text = std::fs::read_to_string(reader.dir.path().join(log))?;
        ensure!(!text.contains(&password) && !text.contains("UNDERSTUDY_CLIENT"), "{text}");
    }
    Ok(())
}

/// With `--timeout`, a command that took the refusal for an outage would wait, and then report that.
fn check_refusals(reader: &Reader) -> Result<()> {
    reader.run("understudy cert ca --dir other; understudy cert user admin --dir other; understudy ping", None)?;
    for (settings, reason) in [
        ("", "needs a user"),
        ("UNDERSTUDY_USER=ann UNDERSTUDY_PASSWORD=wrong", "password is wrong"),
        ("UNDERSTUDY_CLIENT_CA=", "TLS"),
        ("UNDERSTUDY_CLIENT_CA=other/ca.crt", "trusted CA"),
        ("UNDERSTUDY_CLIENT_CERT=other/user-admin.crt UNDERSTUDY_CLIENT_KEY=other/user-admin.key", "our certificate"),
    ] {
        for command in ["status", "put shop/k v", "user list"] {
            let error = reader.refusal(&format!("{settings} understudy {command} --timeout 20s"))?;
            ensure!(error.contains(reason) && !error.contains("no node"), "{settings} {command}: {error}");
        }
        reader.run(&format!("{settings} understudy ping"), None)?;
    }
    Ok(())
}

fn check_grpcurl(reader: &Reader) -> Result<()> {
    let grpcurl = tool("grpcurl", "UNDERSTUDY_GRPCURL")?;
    let text = page("guide/grpcurl.md")?.replace("```bash\n", "```sh\n");
    let printed = reader.run(&blocks(&text, Some("TLS and users")).concat(), Some(&grpcurl))?;
    for expected in [r#""method": "password""#, r#""method": "cert""#, r#""name": "reports""#] {
        ensure!(printed.contains(expected), "no {expected} in:\n{printed}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs containers"]
async fn the_secure_compose_file_makes_a_cluster_with_an_admin() -> Result<()> {
    let compose = Compose::with_file("secure", "secure.yaml", &[])?;
    let inspect = |service: &str, format: &str| {
        run(Command::new("docker").args(["inspect", "--format", format, &compose.container(service)]))
    };
    let is_ready = async || {
        let is_set_up = inspect("setup", "{{.State.Status}} {{.State.ExitCode}}")?.trim() == "exited 0";
        Ok((is_set_up && inspect("a", "{{.State.Health.Status}}")?.trim() == "healthy").then_some(()))
    };
    until("the set-up and a healthy node", is_ready).await.with_context(|| compose.logs())?;
    compose.compose(&["run", "--rm", "-T", "admin", "put", "greeting", "hello"])?;
    compose.compose(&["exec", "-T", "a", "understudy", "ping"])?;
    let refused = compose.compose(&["exec", "-T", "a", "understudy", "get", "greeting"]);
    ensure!(refused.as_ref().is_err_and(|error| error.to_string().contains("needs a user")), "{refused:?}");
    // Both jobs may run again.
    for job in ["certs", "setup"] {
        compose.compose(&["run", "--rm", "--no-deps", "-T", job])?;
    }
    Ok(())
}
