//! Runs iproute2 and iptables, and removes what killed tests left behind.

use std::fmt::Write;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::{Context, Result, ensure};
use rustix::process::{Pid, Signal, kill_process};

use crate::process::{self, is_stale};

/// The number of calls of [`probe`] in this process.
static PROBED: AtomicUsize = AtomicUsize::new(0);
/// The timeout in seconds for the lock that all iptables processes share.
const LOCK_WAIT: &str = "10";

pub(crate) fn run(program: &str, arguments: &[&str]) -> Result<String> {
    process::run(Command::new(program).args(arguments))
}

pub(super) fn run_in(namespace: &str, program: &str, arguments: &[&str]) -> Result<String> {
    run("ip", &[&["netns", "exec", namespace, program], arguments].concat())
}

pub(super) fn ip(arguments: &[&str]) -> Result<()> {
    run("ip", arguments).map(drop)
}

pub(super) fn ip_in(namespace: &str, arguments: &[&str]) -> Result<()> {
    run("ip", &[&["-n", namespace], arguments].concat()).map(drop)
}

pub(super) fn iptables(namespace: &str, arguments: &[&str]) -> Result<()> {
    run_in(namespace, "iptables", &[&["-w", LOCK_WAIT], arguments].concat()).map(drop)
}

/// The file that a thread opens to enter a namespace.
pub(super) fn namespace_file(namespace: &str) -> PathBuf {
    Path::new("/run/netns").join(namespace)
}

/// Checks that this machine supports the test networks, by creating a namespace and a firewall rule.
pub(super) fn probe() -> Result<()> {
    ensure!(rustix::process::geteuid().is_root(), "only root can create network namespaces");
    let number = PROBED.fetch_add(1, Ordering::Relaxed);
    let name = format!("understudy-{}-probe-{number}", std::process::id());
    ip(&["netns", "add", &name])?;
    let at_random = ["-m", "statistic", "--mode", "random", "--probability", "0.5"];
    let tried = iptables(&name, &[&["-A", "INPUT"], &at_random[..], &["-j", "DROP"]].concat())
        .and_then(|()| run_in(&name, "tc", &["qdisc", "show"]).map(drop));
    ip(&["netns", "delete", &name])?;
    tried
}

/// Returns the names of all network namespaces of the machine.
pub(super) fn namespaces() -> Result<Vec<String>> {
    let listed = run("ip", &["netns", "list"])?;
    Ok(listed.lines().filter_map(|line| line.split_whitespace().next()).map(str::to_owned).collect())
}

/// Removes a link if it exists.
pub(super) fn remove_link(name: &str) -> Result<()> {
    if links()?.iter().any(|link| link == name) { ip(&["link", "delete", "dev", name]) } else { Ok(()) }
}

fn links() -> Result<Vec<String>> {
    let listed = run("ip", &["-o", "link", "show"])?;
    let name = |line: &str| Some(line.split(": ").nth(1)?.split('@').next()?.to_owned());
    Ok(listed.lines().filter_map(name).collect())
}

/// Removes the namespaces and links of test processes that no longer exist, and kills the servers in these namespaces.
pub(super) fn remove_stale(prefix: &str, link_prefix: &str) -> Result<()> {
    for namespace in namespaces()?.iter().filter(|name| is_stale(name, prefix)) {
        // Another test may remove the same namespace at the same time.
        for process in run("ip", &["netns", "pids", namespace]).unwrap_or_default().split_whitespace() {
            let process = process.parse().ok().and_then(Pid::from_raw);
            // The process may have exited in the meantime.
            if let Some(Err(error)) = process.map(|process| kill_process(process, Signal::KILL)) {
                eprintln!("cannot kill a server that an earlier test left behind: {error}");
            }
        }
        if let Err(error) = ip(&["netns", "delete", namespace]) {
            eprintln!("{error:#}");
        }
    }
    for link in links()?.iter().filter(|name| is_stale(name, link_prefix)) {
        if let Err(error) = remove_link(link) {
            eprintln!("{error:#}");
        }
    }
    Ok(())
}

/// Returns the number of a /24 subnet of 198.18.0.0/15 in which this machine has no address, starting the search at
/// `from`.
pub(super) fn free_subnet(from: u32, count: u32) -> Result<u32> {
    let taken = run("ip", &["-o", "-4", "addr", "show"])?;
    let is_free = |subnet: &u32| {
        let mut begin = String::new();
        write!(begin, " 198.{}.{}.", 18 + subnet / 256, subnet % 256).is_ok()
            && !taken.contains(&begin)
            && crate::ports::claim(&format!("subnet-{subnet}"))
    };
    (0..count).map(|step| from.wrapping_add(step) % count).find(is_free).context("198.18.0.0/15 has no free subnet")
}
