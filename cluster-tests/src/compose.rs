//! Starts the containers of `docker/compose.yaml` for a test, with their own project name and free ports. Other files in
//! `docker` add nodes or change them.
//!
//! Clients run on this machine and use the published ports, as a user does. The WAL audit reads the volumes, which
//! needs root. Dropping a [`Compose`] removes its containers, networks and volumes.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use understudy_net::Dialer;

use crate::cluster::{Cluster, ExternalNode};
use crate::pace;
use crate::process::{is_stale, run};
use crate::{ports, requires};

pub const NODES: [&str; 3] = ["a", "b", "c"];
/// The first part of the project names of tests. Leftovers of projects with this prefix are removed.
const PROJECT: &str = "understudy-cluster-tests-";
pub const IMAGE: &str = "understudy:dev";

/// The containers of one test, which are removed when this is dropped.
#[derive(Debug)]
pub struct Compose {
    project: String,
    image: &'static str,
    /// Every file is applied to the ones before it.
    files: Vec<PathBuf>,
    nodes: Vec<&'static str>,
    /// The gRPC ports of all nodes, followed by their HTTP ports.
    ports: Vec<u16>,
}

impl Compose {
    /// Starts the nodes.
    pub fn for_test(name: &str) -> Result<Compose> {
        Self::prepared(name)?.up()
    }

    /// Also applies `docker/FILE`, which adds the nodes `added`.
    pub fn with_file(name: &str, file: &str, added: &[&'static str]) -> Result<Compose> {
        Self::prepared(name)?.adding(file, added)?.up()
    }

    /// Applies `docker/FILE` to later commands. Nodes in `added` give all nodes other ports.
    pub fn adding(mut self, file: &str, added: &[&'static str]) -> Result<Compose> {
        self.files.push(workspace().join("docker").join(file));
        if !added.is_empty() {
            self.nodes.extend(added);
            self.ports = ports::free(2 * self.nodes.len())?;
        }
        Ok(self)
    }

    fn up(self) -> Result<Compose> {
        self.compose(&["up", "-d"])?;
        Ok(self)
    }

    /// Like [`Compose::for_test`], but does not start the nodes.
    pub fn prepared(name: &str) -> Result<Compose> {
        // The variable says that the image was built for this run, and is not left from an earlier one.
        requires::tool("the image", "UNDERSTUDY_IMAGE")?;
        Self::with_image(name, IMAGE)
    }

    /// Builds the image through all stages of the Dockerfile, and starts the nodes.
    pub fn from_source(name: &str) -> Result<Compose> {
        requires::tool("base images", "UNDERSTUDY_BUILDER_BASE")?;
        let compose = Self::with_image(name, "understudy:from-source")?;
        println!("{}", compose.compose(&["up", "--build", "-d"])?);
        Ok(compose)
    }

    fn with_image(name: &str, image: &'static str) -> Result<Compose> {
        requires::require("containers", probe)?;
        remove_stale()?;
        let files = vec![workspace().join("docker/compose.yaml")];
        let ports = ports::free(2 * NODES.len())?;
        let project = format!("{PROJECT}{}-{name}", std::process::id());
        Ok(Compose { project, image, files, nodes: NODES.to_vec(), ports })
    }

    /// The environment variables that make Compose use this project and its ports.
    pub fn environment(&self) -> Vec<(String, String)> {
        let names = ["COMPOSE_PROJECT_NAME", "COMPOSE_VOLUME_PREFIX"];
        let mut environment = names.map(|name| (name.to_owned(), self.project.clone())).to_vec();
        environment.push(("UNDERSTUDY_IMAGE".to_owned(), self.image.to_owned()));
        let (grpc, http) = self.ports.split_at(self.nodes.len());
        for (name, (grpc, http)) in self.nodes.iter().zip(grpc.iter().zip(http)) {
            let name = name.to_uppercase();
            environment.push((format!("UNDERSTUDY_PORT_{name}"), grpc.to_string()));
            environment.push((format!("UNDERSTUDY_HTTP_PORT_{name}"), http.to_string()));
        }
        environment
    }

    /// Replaces the default ports in the shell lines of a document with the ports of this project.
    pub fn lines_here(&self, lines: &str) -> String {
        let of_node =
            |lines: String, (name, port): (&str, u16)| lines.replace(&format!("127.0.0.1:{port}"), &self.address(name));
        NODES.into_iter().zip(7401..).fold(lines.to_owned(), of_node)
    }

    /// Like [`Compose::lines_here`], and makes the commands use this project from any folder. They need [`Compose::environment`].
    pub fn commands_here(&self, lines: &str) -> String {
        self.lines_here(lines)
            .replace("docker compose", &binary().to_string_lossy())
            .replace("-f docker/", &format!("-f {}/docker/", workspace().display()))
            .replace("understudy_cluster", &self.network())
    }

    /// The `host:port` of a node on this machine.
    pub fn address(&self, name: &str) -> String {
        let index = self.nodes.iter().position(|node| *node == name).expect("a node of the compose file");
        format!("127.0.0.1:{}", self.ports[index])
    }

    /// A [`Cluster`] for clients and checks. It does not control the containers.
    pub fn cluster(&self) -> Result<Cluster> {
        let node = |name: &&str| {
            let data_dir = self.volume(name)?;
            Ok(ExternalNode { name: (*name).to_owned(), address: self.address(name), data_dir })
        };
        Cluster::external(self.nodes.iter().map(node).collect::<Result<Vec<_>>>()?, Dialer::default(), None)
    }

    pub fn volume_name(&self, name: &str) -> String {
        format!("{}_{name}", self.project)
    }

    fn volume(&self, name: &str) -> Result<PathBuf> {
        let volume = self.volume_name(name);
        let found = docker(["volume", "inspect", "--format", "{{.Mountpoint}}", &volume])?;
        Ok(PathBuf::from(found.trim()))
    }

    pub fn container(&self, name: &str) -> String {
        format!("{}-{name}-1", self.project)
    }

    /// Runs Compose for this project.
    pub fn compose(&self, arguments: &[&str]) -> Result<String> {
        let mut command = Command::new(binary());
        let files = self.files.iter().flat_map(|file| [OsStr::new("--file"), file.as_os_str()]);
        command.args(files).args(arguments).envs(self.environment());
        run(&mut command)
    }

    /// Runs `docker VERB` for a node's container.
    pub fn on(&self, verb: &str, name: &str) -> Result<()> {
        pace::reach_full_load();
        docker([verb, &self.container(name)]).map(drop)
    }

    /// Disconnects a node from the other nodes and from the clients.
    pub fn disconnect(&self, name: &str) -> Result<()> {
        pace::reach_full_load();
        docker(["network", "disconnect", &self.network(), &self.container(name)]).map(drop)
    }

    /// Reconnects a node, under the same host name.
    pub fn connect(&self, name: &str) -> Result<()> {
        pace::reach_full_load();
        docker(["network", "connect", "--alias", name, &self.network(), &self.container(name)]).map(drop)
    }

    fn network(&self) -> String {
        format!("{}_cluster", self.project)
    }

    /// Removes a node's container and its volume, as if the disk were lost.
    pub fn lose_volume(&self, name: &str) -> Result<()> {
        docker(["rm", "--force", &self.container(name)])?;
        docker(["volume", "rm", &format!("{}_{name}", self.project)])?;
        Ok(())
    }

    /// The last log lines of all nodes.
    pub fn logs(&self) -> String {
        self.compose(&["logs", "--no-color", "--tail", "60"]).unwrap_or_else(|error| format!("{error:#}"))
    }
}

impl Drop for Compose {
    fn drop(&mut self) {
        if let Err(error) = self.compose(&["down", "--volumes", "--timeout", "1"]) {
            eprintln!("cannot remove the containers of {}: {error:#}", self.project);
        }
    }
}

/// The binary of Compose.
pub fn binary() -> PathBuf {
    std::env::var_os("UNDERSTUDY_COMPOSE").unwrap_or_else(|| "docker-compose".into()).into()
}

/// Checks that this machine can run the containers.
fn probe() -> Result<()> {
    docker(["info"]).context("the container engine does not answer")?;
    run(Command::new(binary()).arg("version"))?;
    let uid = rustix::process::getuid();
    ensure!(uid.is_root(), "only root can read the volumes");
    Ok(())
}

/// Removes the containers, volumes and networks of tests that were killed. The containers would otherwise restart
/// forever, and a later test with the same process id would find the old volumes.
fn remove_stale() -> Result<()> {
    const LABEL: &str = "com.docker.compose.project";
    for (kind, list, remove) in [
        ("container", &["ps", "--all"][..], &["rm", "--force"][..]),
        ("volume", &["volume", "ls"], &["volume", "rm"]),
        ("network", &["network", "ls"], &["network", "rm"]),
    ] {
        let id = if kind == "volume" { ".Name" } else { ".ID" };
        let format = format!("{{{{{id}}}}} {{{{.Label \"{LABEL}\"}}}}");
        let listed = docker(list.iter().copied().chain(["--filter", &format!("label={LABEL}"), "--format", &format]))?;
        let stale =
            listed.lines().filter_map(|line| line.split_once(' ')).filter(|(_, project)| is_stale(project, PROJECT));
        for (found, project) in stale {
            // Another test may remove the same object at the same time.
            if let Err(error) = docker(remove.iter().copied().chain([found])) {
                eprintln!("cannot remove the {kind} {found} of {project}: {error:#}");
            }
        }
    }
    Ok(())
}

pub fn workspace() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("this crate is a direct subdirectory of the workspace")
}

fn docker<S: AsRef<OsStr>>(arguments: impl IntoIterator<Item = S>) -> Result<String> {
    run(Command::new("docker").args(arguments))
}
