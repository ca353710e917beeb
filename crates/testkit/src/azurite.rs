//! Azurite, the emulator of Azure Blob Storage, for tests with `#[ignore = "needs Azurite"]`.

use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result, ensure};

use crate::requires::tool;

const ACCOUNT: &str = "understudy";
pub const KEY: &str = "YSBrZXkgZm9yIHRoZSB0ZXN0cyBvZiBVbmRlcnN0dWR5";
/// A SAS for the container, signed with [`KEY`].
pub const SAS_TOKEN: &str =
    "sv=2021-06-08&sr=c&sp=rwdl&se=2999-01-01T00%3A00%3A00Z&sig=YY8Z0a5sq58vHKRAM3JAYDFFsd4zj5GWR46LR90CK%2B0%3D";
/// It can create a container, but Azurite fails a batch of deletions that carries it.
const ACCOUNT_SAS: &str = "sv=2021-06-08&ss=b&srt=sco&sp=rwdlc&se=2999-01-01T00%3A00%3A00Z&sig=yZm3v9Km3GxDP%2BY8fIwdbd4WlV6c8h5lSL8Qrw9W1Mo%3D";

/// A server on loopback with one container, `backups`. It keeps its data in memory, and ends when it is dropped.
pub struct Azurite {
    process: Child,
    address: String,
}

impl Azurite {
    pub fn start() -> Result<Self> {
        let mut command = Command::new("node");
        command.arg(tool("Azurite", "UNDERSTUDY_AZURITE")?).env("AZURITE_ACCOUNTS", format!("{ACCOUNT}:{KEY}"));
        command.args(["--blobHost", "127.0.0.1", "--blobPort", "0"]);
        command.args(["--inMemoryPersistence", "--disableTelemetry", "--silent"]);
        let process = command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn().context("cannot run node")?;
        let mut server = Self { process, address: String::new() };

        let output = BufReader::new(server.process.stdout.as_mut().context("no pipe")?);
        let address = |line: String| Some(line.split_once("listens on http://")?.1.trim().to_owned());
        server.address = output.lines().map_while(Result::ok).find_map(address).context("Azurite has ended")?;

        server.create_container()?;
        Ok(server)
    }

    fn create_container(&self) -> Result<()> {
        let url = format!("http://{}/{ACCOUNT}/backups?restype=container&{ACCOUNT_SAS}", self.address);
        let mut curl = Command::new("curl");
        curl.args(["--fail", "--silent", "--show-error", "--noproxy", "*", "--request", "PUT", "--data", "", &url]);

        let output = curl.output().context("cannot run curl")?;
        ensure!(output.status.success(), "cannot create the container: {}", String::from_utf8_lossy(&output.stderr));
        Ok(())
    }

    /// The variables that lead to this server. `credential` is the name and the value of one of them.
    pub fn variables(&self, credential: (&str, &str)) -> [(String, String); 3] {
        let endpoint = format!("http://{}/{ACCOUNT}/", self.address);
        let variables = [("AZURE_STORAGE_ENDPOINT", &*endpoint), ("AZURE_STORAGE_ACCOUNT_NAME", ACCOUNT), credential];
        variables.map(|(name, value)| (name.to_owned(), value.to_owned()))
    }
}

impl Drop for Azurite {
    fn drop(&mut self) {
        if let Err(error) = self.process.kill().and_then(|()| self.process.wait()) {
            eprintln!("cannot end Azurite: {error}");
        }
    }
}
