//! A container engine for the duration of a task.

use std::fs::File;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

use crate::cargo;
use crate::prerequisites::{answers, install_packages, user_id};

/// The engine normally starts within a few seconds.
const START_TIMEOUT: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(200);

/// A running engine. If this task has started it, dropping this value stops it.
pub struct Docker {
    started: Option<Child>,
}

impl Docker {
    /// Uses the engine that runs. Otherwise it installs and starts one, which needs root.
    pub fn provide() -> Result<Self> {
        if engine_answers() {
            return Ok(Self { started: None });
        }
        ensure!(user_id()? == 0, "no container engine answers: start dockerd, or check that you may use it");
        if !answers("docker", &["--version"]) || !answers("dockerd", &["--version"]) {
            install_packages(&["docker.io"])?;
        }

        let log = cargo::target_dir().join("dockerd.log");
        let file = File::create(&log).with_context(|| format!("cannot create {}", log.display()))?;
        eprintln!("xtask: dockerd runs until this task ends (its log: {})", log.display());
        // The kernel stops the engine if xtask is interrupted or killed.
        let mut engine = Command::new("setpriv");
        engine.args(["--pdeathsig", "TERM", "dockerd"]).process_group(0);
        engine.stdin(Stdio::null()).stdout(file.try_clone()?).stderr(file);
        let docker = Self { started: Some(engine.spawn().context("cannot start dockerd")?) };

        let began = Instant::now();
        while !engine_answers() {
            ensure!(began.elapsed() < START_TIMEOUT, "dockerd does not answer; see {}", log.display());
            std::thread::sleep(POLL);
        }
        Ok(docker)
    }
}

impl Drop for Docker {
    fn drop(&mut self) {
        let Some(engine) = &mut self.started else { return };
        // Child::kill sends SIGKILL, after which containerd and the containers would keep running.
        let is_signalled = answers("sh", &["-c", &format!("kill -TERM {}", engine.id())]);
        if !is_signalled || engine.wait().is_err() {
            eprintln!("xtask: cannot stop dockerd; stop process {} yourself", engine.id());
        }
    }
}

fn engine_answers() -> bool {
    answers("docker", &["info"])
}
