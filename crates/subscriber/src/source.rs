//! Checks the addresses and files of a source, and connects to it.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;
use std::time::Duration;

use tokio::runtime::Handle;
use understudy_api::error::{Reason, RpcError};
use understudy_api::v1;
use understudy_client::{Client, Options, Security, parse_endpoint};
use understudy_engine::Connection;
use understudy_member::node::NodeConfig;
use understudy_rules::access::Name;
use understudy_types::decode::decode_text;
use understudy_types::keyword::strip_prefix;
use understudy_types::limits::{self, MEMBERS_MAX, PASSWORD_BYTES_MAX};
use understudy_types::run_blocking;
use understudy_types::text::{one_line, shown};
use zeroize::Zeroizing;

const PATH_BYTES_MAX: usize = 1_024;
/// Leaves room for a byte order mark and line ends.
const PASSWORD_FILE_BYTES_MAX: usize = PASSWORD_BYTES_MAX + 16;
/// Long enough for a failover of the source. Pages and commits only have to begin within it.
const CALL_TIME: Duration = Duration::from_secs(10);
/// A source may be on another continent.
const CONNECT_TIME: Duration = Duration::from_secs(2);

/// Checks the form of what a caller has given. The files are read by [`connect`].
pub fn connection(given: v1::SubscriptionSource) -> Result<Connection, RpcError> {
    let v1::SubscriptionSource { endpoints, user, password_file, mut tls, tls_ca_file, tls_cert_file, tls_key_file } =
        given;
    let invalid = |message: &str| RpcError::invalid_argument(message);
    if endpoints.is_empty() {
        return Err(invalid("the source has no endpoint; give the client addresses of its nodes with --from"));
    }
    limits::at_most("the source", endpoints.len(), MEMBERS_MAX, "endpoints")?;
    let address = |text: &String| {
        let secure = strip_prefix(text.trim(), "https://");
        tls |= secure.is_some();
        parse_endpoint(secure.unwrap_or(text)).map_err(|_| {
            invalid(&format!("\"{}\" is not an endpoint; give host:port, for example 10.0.0.1:7400", quoted(text)))
        })
    };
    let endpoints = endpoints.iter().map(address).collect::<Result<_, _>>()?;
    for path in [&password_file, &tls_ca_file, &tls_cert_file, &tls_key_file] {
        limits::at_most("a path", path.len(), PATH_BYTES_MAX, "bytes")?;
        if !path.is_empty() && (!Path::new(path).is_absolute() || one_line(path) != *path) {
            let advice = "give an absolute path on the subscriber's nodes, without control characters";
            return Err(invalid(&format!("the path \"{}\" cannot be used; {advice}", quoted(path))));
        }
    }
    if !user.is_empty() {
        user.parse::<Name>().map_err(|error| invalid(&error.to_string()))?;
    } else if !password_file.is_empty() {
        return Err(invalid("a password file needs a user; give --from-user"));
    }
    if tls_cert_file.is_empty() && !tls_key_file.is_empty() {
        return Err(invalid("a key file needs a certificate; give --from-tls-cert"));
    }
    let tls = tls || !tls_ca_file.is_empty() || !tls_cert_file.is_empty();
    Ok(Connection { endpoints, user, password_file, tls, tls_ca_file, tls_cert_file, tls_key_file })
}

fn quoted(text: &str) -> String {
    one_line(&shown(text))
}

/// Refuses a `connection` from a call with which the server would send a file to an address that has not got it before. `stored`
/// is that of the subscription, if it exists.
pub fn check_given(connection: &Connection, stored: Option<&Connection>, node: &NodeConfig) -> Result<(), RpcError> {
    let is_known = stored.is_some_and(|stored| {
        stored.password_file == connection.password_file
            && connection.endpoints.iter().all(|endpoint| stored.endpoints.contains(endpoint))
    });
    if connection.password_file.is_empty() || is_known || node.accepts_shell_commands {
        return Ok(());
    }
    let message = format!(
        "{} sends no file to a new source; use a client certificate (--from-tls-cert), or start the servers with \
         allow_shell_commands = true",
        node.name
    );
    Err(RpcError::new(Reason::Refused, message))
}

/// Reads the files. The client opens its connections with the first call.
pub async fn connect(connection: &Connection, node: &NodeConfig) -> Result<Client, RpcError> {
    if !node.allow_shell_commands && !connection.password_file.is_empty() {
        let message = format!(
            "{} has allow_shell_commands = false, so it reads no password file; use a client certificate (--from-tls-cert)",
            node.name
        );
        return Err(RpcError::new(Reason::Refused, message));
    }
    let (connection, runtime) = (connection.clone(), Handle::current());
    let options =
        Options { deadline: CALL_TIME, connect_timeout: CONNECT_TIME, wait_for_nodes: false, ..Options::default() };
    let connected = run_blocking(move || {
        let security = security(&connection)?;
        let connecting = Client::connect_with(connection.endpoints, options, security);
        runtime.block_on(connecting).map_err(|error| error.to_string())
    });
    connected.await.map_err(|why| {
        let advice = "each node that can become the primary needs the files";
        RpcError::invalid_argument(format!("on {}: {}; {advice}", node.name, one_line(&why)))
    })
}

fn security(connection: &Connection) -> Result<Security, String> {
    let Connection { user, password_file, tls, tls_ca_file, tls_cert_file, tls_key_file, .. } = connection;
    let mut security = if *tls { Security::new().tls() } else { Security::new() };
    if !tls_ca_file.is_empty() {
        security = security.ca(tls_ca_file);
    }
    if !tls_cert_file.is_empty() {
        security =
            security.certificate(tls_cert_file, if tls_key_file.is_empty() { tls_cert_file } else { tls_key_file });
    }
    if !password_file.is_empty() {
        let password = read_password(Path::new(password_file));
        let password = password.map_err(|error| format!("cannot read a password from its password file: {error}"))?;
        return Ok(security.password(user, password.as_str()));
    }
    Ok(if user.is_empty() { security } else { security.user(user) })
}

/// Blanks belong to the password. A byte order mark and line ends do not.
pub fn read_password(path: &Path) -> io::Result<Zeroizing<String>> {
    // Opening a pipe would block.
    if !std::fs::metadata(path)?.is_file() {
        return Err(io::Error::other("it is not a regular file"));
    }
    let mut bytes = Zeroizing::new(Vec::with_capacity(PASSWORD_FILE_BYTES_MAX + 1));
    File::open(path)?.take(PASSWORD_FILE_BYTES_MAX as u64 + 1).read_to_end(&mut bytes)?;
    let text = decode_text(&bytes).ok().map(Zeroizing::new).filter(|_| bytes.len() <= PASSWORD_FILE_BYTES_MAX);
    let line = text.as_ref().map(|text| text.trim_end_matches(['\r', '\n']));
    match line.filter(|line| (1..=PASSWORD_BYTES_MAX).contains(&line.len()) && !line.contains(['\r', '\n'])) {
        Some(line) => Ok(Zeroizing::new(line.to_owned())),
        None => Err(io::Error::other(format!("expected one line of text with 1 to {PASSWORD_BYTES_MAX} bytes"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(endpoints: &[&str]) -> v1::SubscriptionSource {
        let endpoints = endpoints.iter().map(|text| (*text).to_owned()).collect();
        v1::SubscriptionSource { endpoints, ..Default::default() }
    }

    #[test]
    fn a_scheme_or_a_file_implies_tls() {
        let plain = connection(at(&[" http://a:1/", "b:2"])).unwrap();
        assert_eq!((plain.endpoints, plain.tls), (vec!["a:1".to_owned(), "b:2".to_owned()], false));
        assert!(connection(at(&["https://a:1"])).unwrap().tls);
        assert!(connection(v1::SubscriptionSource { tls_ca_file: "/ca".into(), ..at(&["a:1"]) }).unwrap().tls);
    }

    #[test]
    fn a_malformed_source_gets_one_short_line() {
        let (good, long) = (|| at(&["a:1"]), "/".repeat(1 << 20));
        for (given, hint) in [
            (at(&[]), "--from"),
            (at(&["a:1"; MEMBERS_MAX + 1]), "endpoints"),
            (at(&["a\n:1"]), "host:port"),
            (at(&[&long]), "host:port"),
            (v1::SubscriptionSource { tls_ca_file: "ca.crt".into(), ..good() }, "absolute"),
            (v1::SubscriptionSource { tls_ca_file: "/a\x1b[2J".into(), ..good() }, "control"),
            (v1::SubscriptionSource { tls_ca_file: long.clone(), ..good() }, "a path"),
            (v1::SubscriptionSource { tls_key_file: "/key".into(), ..good() }, "--from-tls-cert"),
            (v1::SubscriptionSource { password_file: "/password".into(), ..good() }, "--from-user"),
            (v1::SubscriptionSource { user: format!("\n{long}"), ..good() }, "name"),
        ] {
            let message = connection(given).unwrap_err().message;
            assert!(message.contains(hint) && message.len() < 300 && one_line(&message) == message, "{message}");
        }
    }

    #[test]
    fn a_password_is_one_line_of_a_regular_file() {
        let dir = tempfile::tempdir().unwrap();
        let read = |content: &[u8]| {
            std::fs::write(dir.path().join("password"), content).unwrap();
            read_password(&dir.path().join("password"))
        };
        assert_eq!(read("\u{feff} pä ss \r\n".as_bytes()).unwrap().as_str(), " pä ss ");
        for content in [&b""[..], b"\n", b"hidden\nhidden", b"hidden\xff", "hidden".repeat(200).as_bytes()] {
            assert!(!read(content).unwrap_err().to_string().contains("hidden"));
        }
        assert!(read_password(dir.path()).unwrap_err().to_string().contains("regular"));
    }
}
