//! `understudy cert`: makes a CA, certificates and revocation lists in a directory. No server is needed.

pub mod args;
mod files;

use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::{Context, ensure};
use chrono::{DateTime, SecondsFormat, Utc};
use serde_json::json;
use understudy_net::cert::{Ca, CertError, IssuedCert, Validity, hosts_of};
use understudy_server::UserName;
use understudy_types::{command_for, quoted};
use zeroize::Zeroizing;

use self::args::{CertCommand, DirArgs, IssueArgs, NodeHosts};
use self::files::{Files, IfExists};
use crate::exit::UsageError;
use crate::input::read_text;
use crate::output::{Report, print_note};

const CA_CERT: &str = "ca.crt";
const CA_KEY: &str = "ca.key";
const CA_CRL: &str = "ca.crl";
const CA_DAYS: u32 = 3650;
/// Commands on a node's own machine reach it there.
const LOCAL_HOSTS: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

/// What a command has made.
struct Made {
    written: Vec<PathBuf>,
    valid_until: SystemTime,
    advice: String,
}

pub fn run(mut command: CertCommand) -> anyhow::Result<Report> {
    if !retain_missing(&mut command) {
        return Ok(Report::unchanged("the certificates exist already"));
    }

    let Made { written, valid_until, advice } = match command {
        CertCommand::Ca { days, place } => {
            let mut files = Files::new(&place.dir)?;
            let valid_until = new_ca(&mut files, days)?.expires_at()?;
            let advice = format!("{}\nNext: understudy cert node NAME=HOST ...\n", keep_secret(&place.dir));
            Made { written: files.write(IfExists::of(place.force))?, valid_until, advice }
        }
        CertCommand::Node { nodes, issue } => for_nodes(&nodes, &issue)?,
        CertCommand::User { names, issue } => for_users(&names, &issue)?,
        CertCommand::Revoke { files, dir } => revoke(&files, &dir)?,
    };
    let until = DateTime::<Utc>::from(valid_until).to_rfc3339_opts(SecondsFormat::Secs, true);
    let written: Vec<String> = written.iter().map(|path| path.display().to_string()).collect();
    let lines: String = written.iter().map(|path| format!("wrote {path}\n")).collect();
    Ok(Report::new(
        format!("{lines}valid until {until}\n\n{advice}"),
        json!({ "written": written, "valid_until": until }),
    ))
}

/// Applies `--if-not-exists`. Returns whether anything is left to do.
fn retain_missing(command: &mut CertCommand) -> bool {
    let is_kept = |place: &DirArgs, stem: &str| {
        place.if_not_exists && ["crt", "key"].iter().all(|ending| place.dir.join(format!("{stem}.{ending}")).exists())
    };
    match command {
        CertCommand::Ca { place, .. } => !is_kept(place, "ca"),
        CertCommand::Node { nodes, issue } => {
            nodes.retain(|node| !is_kept(&issue.place, &format!("node-{}", node.name)));
            !nodes.is_empty()
        }
        CertCommand::User { names, issue } => {
            names.retain(|name| !is_kept(&issue.place, &format!("user-{name}")));
            !names.is_empty()
        }
        CertCommand::Revoke { .. } => true,
    }
}

/// The empty revocation list lets servers start with `--tls-crl`, so that a revocation needs no restart.
fn new_ca(files: &mut Files, days: u32) -> anyhow::Result<Ca> {
    let validity = Validity::days(days);
    let ca = Ca::new(validity)?;
    files.add_key(CA_KEY, ca.key_pem());
    files.add(CA_CERT, ca.cert_pem());
    files.add(CA_CRL, &ca.revoke(None, &[], validity)?);
    Ok(ca)
}

fn read_ca(dir: &Path) -> anyhow::Result<Ca> {
    let (cert, key) = (dir.join(CA_CERT), dir.join(CA_KEY));
    ensure!(
        key.exists(),
        "there is no {}; give the CA's directory with --dir, or begin with `understudy cert node`",
        key.display()
    );
    let ca = Ca::from_pem(&read_text(&cert)?, &Zeroizing::new(read_text(&key)?));
    let ca = ca.with_context(|| format!("cannot use {} with {}", cert.display(), key.display()))?;
    ensure!(
        ca.expires_at()? > SystemTime::now(),
        "{} has expired; `understudy cert ca --force` makes a new CA",
        cert.display()
    );
    Ok(ca)
}

/// Without `days`, the period ends with the CA: certificates that are made together would otherwise stop all nodes on an earlier day.
fn within(ca: &Ca, days: Option<u32>) -> anyhow::Result<Validity> {
    let end = ca.expires_at()?;
    let until = days.map_or(end, |days| Validity::days(days).until.min(end));
    Ok(Validity { until, ..Validity::days(0) })
}

fn add_pair(files: &mut Files, stem: &str, issued: IssuedCert) {
    files.add_key(&format!("{stem}.key"), issued.key);
    files.add(&format!("{stem}.crt"), &issued.cert);
}

fn for_nodes(nodes: &[NodeHosts], args: &IssueArgs) -> anyhow::Result<Made> {
    let dir = &args.place.dir;
    let mut files = Files::new(dir)?;
    let has_ca = [CA_CERT, CA_KEY].iter().any(|name| dir.join(name).symlink_metadata().is_ok());
    let ca = if has_ca { read_ca(dir)? } else { new_ca(&mut files, CA_DAYS.max(args.days.unwrap_or(0)))? };
    let validity = within(&ca, args.days)?;
    for node in nodes {
        add_pair(&mut files, &format!("node-{}", node.name), issue_node(&ca, node, &args.place, validity)?);
    }
    let name = if let [node] = nodes { node.name.as_str() } else { "NAME" };
    let advice = format!(
        "Copy {CA_CERT}, {CA_CRL}, node-{name}.crt and node-{name}.key to node {name}, where only the server's user may read the \
         key. Start it with\n  --tls-ca {CA_CERT} --tls-crl {CA_CRL} --tls-cert node-{name}.crt --tls-key node-{name}.key\n{}{}",
        keep_secret(dir),
        if has_ca { String::new() } else { format!("\nNext: understudy cert user admin{}\n", dir_flag(dir)) },
    );
    Ok(Made { written: files.write(IfExists::of(args.place.force))?, valid_until: validity.until, advice })
}

/// A renewal that names no hosts keeps those of the earlier certificate.
fn issue_node(ca: &Ca, node: &NodeHosts, place: &DirArgs, validity: Validity) -> anyhow::Result<IssuedCert> {
    let NodeHosts { name, hosts } = node;
    let path = place.dir.join(format!("node-{name}.crt"));
    let earlier = (place.force && path.exists()).then(|| anyhow::Ok(hosts_of(&read_text(&path)?)?));
    let earlier = match earlier {
        Some(Ok(earlier)) => earlier,
        Some(Err(error)) if hosts.is_empty() => {
            anyhow::bail!("cannot keep the hosts of {}: {error:#}; name them, as in {name}=HOST", path.display())
        }
        Some(Err(_)) | None => Vec::new(),
    };

    let hosts = if hosts.is_empty() { &earlier } else { hosts };
    let hosts: Vec<&str> = hosts.iter().map(String::as_str).chain(LOCAL_HOSTS).collect();
    let issued = match ca.node(name, &hosts, validity) {
        Err(error @ CertError::Host(_)) => return Err(UsageError(error.to_string()).into()),
        issued => issued?,
    };

    let kept = hosts_of(&issued.cert)?;
    for host in earlier.iter().filter(|host| !kept.contains(host)) {
        print_note(format!(
            "warning: the certificate of {name} no longer has the host {host}; name it too if clients use it"
        ));
    }
    Ok(issued)
}

fn for_users(names: &[UserName], args: &IssueArgs) -> anyhow::Result<Made> {
    let dir = &args.place.dir;
    let mut files = Files::new(dir)?;
    let ca = read_ca(dir)?;
    let validity = within(&ca, args.days)?;
    for name in names {
        add_pair(&mut files, &format!("user-{name}"), ca.user(name.as_str(), validity)?);
    }
    let name = if let [name] = names { name.as_str() } else { "NAME" };
    let [ca, cert, key] = [CA_CERT.to_owned(), format!("user-{name}.crt"), format!("user-{name}.key")]
        .map(|file| for_shell(&dir.join(file)));

    // Certificates belong to no cluster, so the reader fills in the id.
    let role = if name == "admin" { "admin" } else { "ROLE" };
    let add = command_for("", format!("user add {name} --role {role} --no-password"));
    let enable = if name == "admin" { format!("  {}\n", command_for("", "access enable")) } else { String::new() };
    let advice = format!(
        "Commands connect as {name} after\n  export UNDERSTUDY_CLIENT_CA={ca} UNDERSTUDY_CLIENT_CERT={cert} \
         UNDERSTUDY_CLIENT_KEY={key}\n\nNext, if the cluster does not have the user yet, with the ID that status shows:\n  \
         {add}\n{enable}"
    );
    Ok(Made { written: files.write(IfExists::of(args.place.force))?, valid_until: validity.until, advice })
}

fn revoke(certs: &[PathBuf], dir: &Path) -> anyhow::Result<Made> {
    let mut files = Files::new(dir)?;
    let ca = read_ca(dir)?;
    // Servers would refuse a list that has run out, so it lasts as long as the CA.
    let validity = within(&ca, None)?;
    let path = dir.join(CA_CRL);
    let earlier = path.exists().then(|| read_text(&path)).transpose()?;
    let mut list =
        ca.revoke(earlier.as_deref(), &[], validity).with_context(|| format!("cannot use {}", path.display()))?;
    for cert in certs {
        let longer = ca.revoke(Some(&list), &[&read_text(cert)?], validity);
        list = longer.with_context(|| format!("cannot revoke {}", cert.display()))?;
    }
    files.add(CA_CRL, &list);
    let advice =
        format!("Copy {CA_CRL} to every node. A server that has it as --tls-crl reads it again automatically.\n");
    Ok(Made { written: files.write(IfExists::Replace)?, valid_until: validity.until, advice })
}

fn keep_secret(dir: &Path) -> String {
    format!(
        "Keep {} secret and off the nodes: whoever has it can act as any node or user.\n",
        dir.join(CA_KEY).display()
    )
}

fn dir_flag(dir: &Path) -> String {
    if dir == Path::new("certs") { String::new() } else { format!(" --dir {}", for_shell(dir)) }
}

/// A path as one word of a command.
fn for_shell(path: &Path) -> String {
    quoted(&path.to_string_lossy())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use clap::Parser;

    use super::*;
    use crate::command_line::{Cli, Command};

    fn cert(dir: &Path, words: &str) -> Result<(), String> {
        let line = format!("understudy cert {words} --dir {}", dir.display());
        let cli = Cli::try_parse_from(line.split(' ')).map_err(|error| error.to_string())?;
        let Command::Cert(command) = cli.command else { panic!("another command") };
        run(command).map(drop).map_err(|error| format!("{error:#}"))
    }

    #[test]
    fn keys_are_private_and_nothing_is_overwritten_or_lost() {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("new");
        let read = |name: &str| std::fs::read(dir.join(name)).unwrap();
        cert(&dir, "node a=10.0.0.1,db-a b").unwrap();
        cert(&dir, "user admin").unwrap();
        for key in ["ca.key", "node-a.key", "node-b.key", "user-admin.key"] {
            assert_eq!(dir.join(key).metadata().unwrap().permissions().mode() & 0o777, 0o600, "{key}");
        }
        let (ca, a) = (read("ca.key"), read("node-a.crt"));
        for words in ["ca", "node c a", "user admin"] {
            assert!(cert(&dir, words).unwrap_err().contains("--force"), "{words}");
        }
        assert!(!dir.join("node-c.crt").exists() && read("node-a.crt") == a);
        cert(&dir, "node a --force").unwrap();
        assert!(read("ca.key") == ca && read("node-a.crt") != a && read("node-a.crt.old-1") == a);
        cert(&dir, &format!("revoke {}", dir.join("node-a.crt.old-1").display())).unwrap();
    }

    #[test]
    fn certificates_last_as_long_as_their_ca_unless_days_shortens_that() {
        let dir = tempfile::tempdir().unwrap();
        cert(dir.path(), "ca --days 5000").unwrap();
        let end = read_ca(dir.path()).unwrap().expires_at().unwrap();
        let issue =
            |days| IssueArgs { days, place: DirArgs { dir: dir.path().to_owned(), force: true, if_not_exists: false } };
        let node = [NodeHosts { name: "a".parse().unwrap(), hosts: Vec::new() }];

        assert_eq!(for_nodes(&node, &issue(None)).unwrap().valid_until, end);
        assert_eq!(for_users(&["ann".parse().unwrap()], &issue(None)).unwrap().valid_until, end);
        assert_eq!(for_nodes(&node, &issue(Some(9_000))).unwrap().valid_until, end);
        let short = for_nodes(&node, &issue(Some(30))).unwrap().valid_until;
        assert!((Validity::days(29).until..=Validity::days(30).until).contains(&short));
    }

    #[test]
    fn a_renewal_keeps_the_hosts_unless_it_names_others() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("node-a.crt");
        let renew = |node: &str| {
            cert(dir.path(), &format!("node {node} --force"))?;
            Ok::<_, String>(hosts_of(&read_text(&path).unwrap()).unwrap().join(" "))
        };
        renew("a=10.0.0.1,*.db.example,fd00::1").unwrap();
        assert_eq!(renew("a").unwrap(), "10.0.0.1 *.db.example fd00::1 localhost 127.0.0.1 ::1");
        assert_eq!(renew("a=db-a").unwrap(), "db-a localhost 127.0.0.1 ::1");

        std::fs::write(&path, "damaged").unwrap();
        assert!(renew("a").unwrap_err().contains("a=HOST"));
        renew("a=db-a").unwrap();
    }

    #[test]
    fn a_mistake_writes_nothing() {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("new");
        for (words, hint) in [
            ("node a=10.0.0.1:7400", "without a port"),
            ("node a=x,b=y", "blank"),
            ("node a A", "twice"),
            ("node ../a", "not a node name"),
            ("user ../a", "not a name"),
            ("user admin", "cert node"),
        ] {
            let error = cert(&dir, words).unwrap_err();
            assert!(error.contains(hint) && !dir.exists(), "{words}: {error}");
        }
    }
}
