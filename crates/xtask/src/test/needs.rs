//! Provides what tests name in `#[ignore = "needs ..."]`.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail};

use super::is_ci;
use super::listing::Needs;
use crate::cargo::{self, ETCD_CLIENT, Profile};
use crate::docker::Docker;
use crate::prerequisites::{self, NO_MICROMAMBA, dotnet, etcd, go, program, user_id};
use crate::{image, kubernetes, npm, package, python, releases};

/// The needs that take long to install, and do not depend on the build.
const SLOW_PROGRAMS: [&str; 10] =
    ["Docker", "systemd", "kubelet", "Azurite", "Patroni", "PostgreSQL", "Prometheus", "etcd", "etcd 3.5", "lintian"];
const ONLY_FOR_ROOT: [&str; 6] = ["root", "Docker", "containers", "systemd", "base images", "kubelet"];

pub struct Provider {
    profile: Profile,
    /// All targets of the workspace are built. A narrower build would compile most of its crates a second time.
    is_all_built: bool,
    /// The command that runs the tests. It gets the paths of what is provided.
    pub tests: Command,
    provided: BTreeSet<String>,
    docker: Option<Docker>,
}

impl Provider {
    pub fn new(profile: Profile, is_all_built: bool, mut tests: Command) -> Self {
        tests.env("UNDERSTUDY_BIN", profile.binary("understudy"));
        Self { profile, is_all_built, tests, provided: BTreeSet::new(), docker: None }
    }

    /// Does a part of [`Self::provide_for`] for the whole suite, before its tests can be listed.
    pub fn install_programs(&mut self) -> Result<()> {
        for need in SLOW_PROGRAMS {
            if obstacle(need)?.is_none() {
                self.provide(need)?;
            }
        }
        Ok(())
    }

    /// Returns the tests that this machine cannot run.
    pub fn provide_for(&mut self, tests: &Needs) -> Result<Vec<String>> {
        let mut left_out = Vec::new();
        for (test, needs) in tests {
            if let Some(obstacle) = needs.iter().find_map(|need| obstacle(need).transpose()) {
                eprintln!("xtask: leaving out {test}: it needs {}", obstacle?);
                left_out.push(test.clone());
                continue;
            }

            for need in needs {
                self.provide(need).with_context(|| format!("cannot run {test}"))?;
            }
        }
        Ok(left_out)
    }

    fn provide(&mut self, need: &str) -> Result<()> {
        if self.provided.insert(need.to_owned()) {
            self.install(need).with_context(|| format!("cannot provide {need}"))?;
        }
        Ok(())
    }

    fn install(&mut self, need: &str) -> Result<()> {
        let conda = |path: Option<PathBuf>| path.context(NO_MICROMAMBA);
        match need {
            "root" => prerequisites::for_networks()?,
            "HAProxy" => program("haproxy", "-v")?,
            "Prometheus" => program("prometheus", "--version")?,
            "openssl" => program("openssl", "version")?,
            "age" | "faketime" | "jq" | "lintian" | "sslscan" | "strace" | "zstd" => program(need, "--version")?,

            "Azurite" => self.pass("UNDERSTUDY_AZURITE", prerequisites::azurite()?),
            "Chromium" => self.pass("UNDERSTUDY_CHROMIUM", npm::install_console()?),
            "Go" => self.pass("UNDERSTUDY_GO", go::build_example()?),
            "Helm" => self.pass("UNDERSTUDY_HELM", conda(kubernetes::helm()?)?),
            "MinIO" => self.pass("UNDERSTUDY_MINIO", conda(prerequisites::minio()?)?),
            "Patroni" => self.pass("UNDERSTUDY_PATRONI", etcd::patroni()?),
            "PostgreSQL" => self.pass("UNDERSTUDY_POSTGRES", conda(prerequisites::postgres()?)?),
            "Python" => {
                if !self.is_all_built {
                    cargo::checked(self.profile.cargo("build").args(["--workspace", "--tests", "--lib"]))?;
                }
                self.pass("UNDERSTUDY_PYTHON", python::with_client(self.profile)?);
            }
            "oldest Python" => {
                let wheel = format!("file://{}", python::build_wheel()?.display());
                self.pass("UNDERSTUDY_OLDEST_PYTHON", python::installed_from(&wheel, python::OLDEST)?);
            }
            "newest Python" => {
                self.pass("UNDERSTUDY_NEWEST_PYTHON", python::installed_from(&python::git_url(), python::NEWEST)?)
            }
            "TypeScript" => self.pass("UNDERSTUDY_TYPESCRIPT", npm::build_example()?),
            "grpc-js" => self.pass("UNDERSTUDY_GRPC_JS", npm::build_grpc_js_caller()?),
            "grpcurl" => self.pass("UNDERSTUDY_GRPCURL", conda(prerequisites::grpcurl()?)?),
            "kube-apiserver" => self.pass("UNDERSTUDY_KUBE_APISERVER", conda(etcd::kube_apiserver()?)?),
            "kubelet" => self.pass("UNDERSTUDY_KUBERNETES", kubernetes::install()?),

            ".NET" => {
                let dotnet = dotnet::install()?;
                self.pass("UNDERSTUDY_DOTNET_CALLER", dotnet::build_caller(&dotnet)?);
                self.pass("UNDERSTUDY_DOTNET", dotnet);
            }

            "etcd" => etcd::provide_to(&mut self.tests)?,
            "etcd 3.5" => self.pass("UNDERSTUDY_ETCD_3_5", etcd::version_3_5()?),
            "etcd-client" => {
                etcd::protoc()?;
                self.tests.arg(ETCD_CLIENT);
            }

            "last release" => self.pass("UNDERSTUDY_LAST_RELEASE", releases::last_server(self.profile)?),

            "Docker" => {
                self.pass("UNDERSTUDY_COMPOSE", conda(prerequisites::compose()?)?);
                image::base(self.docker.insert(Docker::provide()?))?;
            }
            "systemd" => image::build_machine(self.docker()?)?,
            "optimized server" => self.pass("UNDERSTUDY_BIN", self.optimized_server()?),
            "package" => self.pass("UNDERSTUDY_PACKAGE", package::build_from_binary(&self.optimized_server()?)?),
            "containers" => {
                let server = self.optimized_server()?;
                image::build_for_tests(self.docker()?, &server)?;
                self.pass("UNDERSTUDY_IMAGE", image::IMAGE);
            }
            "base images" => {
                let runtime = image::base(self.docker()?)?;
                let builder = image::builder_base(self.docker()?)?;
                self.pass("UNDERSTUDY_RUNTIME_BASE", runtime);
                self.pass("UNDERSTUDY_BUILDER_BASE", builder);
            }
            _ => bail!("this need is unknown; add it to {}", file!()),
        }
        Ok(())
    }

    fn pass(&mut self, variable: &str, value: impl AsRef<OsStr>) {
        self.tests.env(variable, value);
    }

    /// The server for containers, whose tests run under load.
    fn optimized_server(&self) -> Result<PathBuf> {
        if !self.is_all_built {
            Profile::Heavy.build(&["understudy"])?;
        }
        Ok(Profile::Heavy.binary("understudy"))
    }

    fn docker(&mut self) -> Result<&Docker> {
        self.provide("Docker")?;
        self.docker.as_ref().context("Docker does not run")
    }
}

/// What this machine lacks for a need, if no installation can change that. CI must have root.
fn obstacle(need: &str) -> Result<Option<&'static str>> {
    if need == "kubelet" && Path::new("/sys/fs/cgroup/cgroup.controllers").exists() {
        return Ok(Some("cgroup v1 or the hybrid hierarchy"));
    }
    Ok((ONLY_FOR_ROOT.contains(&need) && !is_ci() && user_id()? != 0).then_some("root"))
}
