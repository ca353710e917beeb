//! The Debian package, on a machine with systemd, which is a container here.

use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use cluster_tests::process::run;
use cluster_tests::requires;

const IMAGE: &str = "understudy-machine:dev";
const START_MAX: Duration = Duration::from_secs(60);

/// A machine that is removed at the end of the test.
struct Machine {
    name: String,
}

impl Machine {
    fn start() -> Result<Machine> {
        let probe = || run(Command::new("docker").args(["image", "inspect", IMAGE])).map(drop);
        requires::require("containers", probe)?;
        let name = format!("understudy-package-{}", std::process::id());
        let mut start = Command::new("docker");
        start.args(["run", "--detach", "--rm", "--name", &name, "--hostname", "machine", "--cap-add", "SYS_ADMIN"]);
        start.args(["--security-opt", "seccomp=unconfined", "--security-opt", "apparmor=unconfined"]);
        start.args(["--cgroupns=host", "--volume", "/sys/fs/cgroup:/sys/fs/cgroup:rw"]);
        start.args(["--tmpfs", "/run", "--tmpfs", "/run/lock"]);
        run(start.args([IMAGE, "/sbin/init"]))?;
        let machine = Machine { name };
        machine.wait("systemctl list-units --no-pager > /dev/null")?;
        Ok(machine)
    }

    /// Runs shell lines, and returns what they print.
    fn run(&self, lines: &str) -> Result<String> {
        run(Command::new("docker").args(["exec", &self.name, "sh", "-e", "-c", lines]))
    }

    fn wait(&self, lines: &str) -> Result<String> {
        let began = Instant::now();
        loop {
            match self.run(lines) {
                Err(error) if began.elapsed() > START_MAX => return Err(error),
                Err(_) => std::thread::sleep(Duration::from_millis(100)),
                printed => return printed,
            }
        }
    }

    fn copy(&self, from: &std::path::Path, to: &str) -> Result<()> {
        run(Command::new("docker").arg("cp").arg(from).arg(format!("{}:{to}", self.name))).map(drop)
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        if let Err(error) = run(Command::new("docker").args(["rm", "--force", &self.name])) {
            eprintln!("cannot remove the container: {error:#}");
        }
    }
}

/// Packs the package again, with a higher version.
fn newer(package: &std::path::Path, dir: &std::path::Path) -> Result<std::path::PathBuf> {
    let (root, newer) = (dir.join("root"), dir.join("newer.deb"));
    run(Command::new("dpkg-deb").arg("--raw-extract").arg(package).arg(&root))?;
    let control = root.join("DEBIAN/control");
    let text = std::fs::read_to_string(&control)?;
    std::fs::write(&control, text.replace("\nVersion: ", "\nVersion: 1:"))?;
    run(Command::new("dpkg-deb").args(["--root-owner-group", "-Znone", "--build"]).arg(&root).arg(&newer))?;
    Ok(newer)
}

fn package() -> Result<std::path::PathBuf> {
    Ok(std::env::var_os("UNDERSTUDY_PACKAGE").context("UNDERSTUDY_PACKAGE is not set")?.into())
}

#[test]
#[ignore = "needs lintian, package"]
fn lintian_finds_no_error_in_the_package() -> Result<()> {
    requires::program("lintian", "--version")?;
    // The spelling check of the binary's strings is slow, and its findings are never errors.
    let options = ["--no-cfg", "--fail-on", "error", "--dont-check-part", "binaries/spelling"];
    run(Command::new("lintian").args(options).arg(package()?))?;
    Ok(())
}

#[test]
#[ignore = "needs package, systemd"]
fn the_package_is_installed_started_updated_and_removed() -> Result<()> {
    let machine = Machine::start()?;
    let package = package()?;
    machine.copy(&package, "/understudy.deb")?;
    machine.run("dpkg --install /understudy.deb")?;
    machine.run("grep rocksdb/LICENSE /usr/share/doc/understudy/THIRD-PARTY-LICENSES")?;

    // A start with invalid settings fails. One without a majority succeeds, and the ports answer at once.
    let start_with = |variables: &str| {
        machine.run(&format!("printf '{variables}' > /etc/default/understudy; timeout 60 systemctl start understudy"))
    };
    ensure!(start_with("UNDERSTUDY_SYNC_MODE=maybe\\n").is_err(), "the server has started with an invalid setting");
    let members = "a=127.0.0.1:7500,b=127.0.0.1:7502,c=127.0.0.1:7503";
    start_with(&format!("UNDERSTUDY_INITIAL_CLUSTER={members}\\n"))?;
    let status = machine.run("understudy status || test $? = 3")?;
    ensure!(status.contains("writable  no"), "{status}");
    machine.run("systemctl stop understudy; rm -r /var/lib/understudy/*; : > /etc/default/understudy")?;

    machine.run("systemctl enable --now understudy")?;
    machine.run("understudy put greeting hello --timeout 60s")?;
    ensure!(machine.run("stat --format %U /var/lib/understudy/store")?.trim() == "understudy", "the user");

    // After an update, the old program runs on until the operator restarts it. Changed settings stay.
    machine.run("echo 'failover_priority = 3' >> /etc/understudy/understudy.toml && systemctl reload understudy")?;
    machine.wait("understudy status -o json | grep -q '\"failover_priority\":3'")?;
    let dir = tempfile::tempdir()?;
    machine.copy(&newer(&package, dir.path())?, "/newer.deb")?;
    let process = "systemctl show --property MainPID understudy";
    let before = machine.run(process)?;
    machine.run("dpkg --install /newer.deb")?;
    ensure!(machine.run(process)? == before, "the update has restarted the server");
    machine.run("understudy restart a")?;
    ensure!(machine.run(process)? == before, "systemd has noticed the restart");
    machine.run("systemctl is-active understudy")?;
    machine.run("grep 'failover_priority = 3' /etc/understudy/understudy.toml")?;
    ensure!(machine.run("understudy get greeting --timeout 60s")?.trim() == "hello", "the data");

    machine.run("dpkg --remove understudy")?;
    machine.run("! systemctl is-active understudy && ! grep -q understudy /proc/[0-9]*/comm && test -d /var/lib/understudy/store")?;
    let purged = machine.run("dpkg --purge understudy")?;
    ensure!(purged.contains("/var/lib/understudy is kept"), "{purged}");
    machine
        .run("test ! -e /etc/understudy && test ! -e /etc/default/understudy && test -d /var/lib/understudy/store")?;
    Ok(())
}
