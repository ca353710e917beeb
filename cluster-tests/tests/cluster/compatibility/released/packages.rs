//! The released interfaces of the Python package and the chart. Scripts in `released/` describe the present ones.

use std::process::Command;

use anyhow::Result;
use cluster_tests::process::run;
use cluster_tests::requires::tool;

use super::{Facts, check, path};

fn printed_by(script: &str) -> Result<Facts> {
    let python = tool("Python", "UNDERSTUDY_PYTHON")?;
    Ok(run(Command::new(python).arg("-B").arg(path(script)))?.lines().map(str::to_owned).collect())
}

#[test]
#[ignore = "needs Python"]
fn the_python_package_keeps_its_names_and_signatures() -> Result<()> {
    check("python.txt", &printed_by("python_facts.py")?)
}

#[test]
#[ignore = "needs Helm, Python"]
fn the_chart_keeps_its_values_object_names_and_immutable_fields() -> Result<()> {
    tool("Helm", "UNDERSTUDY_HELM")?;
    check("chart.txt", &printed_by("chart_facts.py")?)
}
