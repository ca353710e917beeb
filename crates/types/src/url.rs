//! The URL of a repository, which stores archived WAL and backups.

use std::fmt;
use std::str::FromStr;

use crate::keyword::strip_prefix;
use crate::text::shown;

const PATH_BYTES_MAX: usize = 800;

/// The place of a repository. It never contains credentials.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum RepositoryUrl {
    /// `file:///mnt/backups`: an absolute path without a slash at its end. Nothing in it is percent-encoded.
    Directory(String),
    /// `s3://bucket/prefix`: the prefix may be empty, and neither begins nor ends with a slash.
    S3 { bucket: String, prefix: String },
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("\"{text}\" is not the URL of a repository: {reason}; expected {}", RepositoryUrl::EXPECTED)]
pub struct ParseRepositoryUrlError {
    /// Shortened if it is long, and without credentials.
    pub text: String,
    pub reason: &'static str,
}

impl RepositoryUrl {
    /// The accepted forms, for error messages.
    pub const EXPECTED: &'static str = "/DIRECTORY, file:///DIRECTORY or s3://BUCKET/PREFIX";

    /// Parses what a user has given: a URL, or the absolute path of a directory.
    pub fn from_url_or_path(text: &str) -> Result<Self, ParseRepositoryUrlError> {
        let Some(path) = text.strip_prefix('/') else { return text.parse() };
        let parts: Vec<&str> = path.split('/').filter(|part| !matches!(*part, "" | ".")).collect();
        parse(&format!("file:///{}", parts.join("/")))
            .map_err(|reason| ParseRepositoryUrlError { text: shown(text), reason })
    }

    /// The text of a URL for a message: shortened, and without a user name and password.
    pub fn shown(text: &str) -> String {
        let (scheme, rest) = text.split_once("://").unwrap_or(("", text));
        match rest.rsplit_once('@') {
            Some((_, place)) if !scheme.is_empty() => shown(&format!("{scheme}://***@{place}")),
            Some((_, place)) => shown(&format!("***@{place}")),
            None => shown(text),
        }
    }
}

/// Whether every part between slashes is a plain name.
fn is_plain_path(path: &str) -> bool {
    let is_plain = |part: &str| !matches!(part, "" | "." | "..") && !part.contains(|c: char| c.is_control());
    path.len() <= PATH_BYTES_MAX && path.split('/').all(is_plain)
}

fn is_bucket(name: &str) -> bool {
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'-' | b'_');
    (3..=63).contains(&name.len()) && name.bytes().all(allowed)
}

fn parse(text: &str) -> Result<RepositoryUrl, &'static str> {
    if let Some(path) = strip_prefix(text, "file://") {
        let path = path.strip_prefix('/').ok_or("the path must be absolute")?;
        let path = path.strip_suffix('/').unwrap_or(path);
        let parsed = is_plain_path(path).then(|| RepositoryUrl::Directory(format!("/{path}")));
        return parsed.ok_or("it does not name a directory");
    }
    let rest = strip_prefix(text, "s3://").ok_or("it begins with neither file:// nor s3://")?;
    let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
    let prefix = prefix.strip_suffix('/').unwrap_or(prefix);
    if bucket.contains('@') {
        return Err("credentials come from AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY");
    }
    if !is_bucket(bucket) {
        return Err("it does not name a bucket");
    }
    if !prefix.is_empty() && !is_plain_path(prefix) {
        return Err("the prefix has an invalid part");
    }
    Ok(RepositoryUrl::S3 { bucket: bucket.to_owned(), prefix: prefix.to_owned() })
}

impl FromStr for RepositoryUrl {
    type Err = ParseRepositoryUrlError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        parse(text).map_err(|reason| ParseRepositoryUrlError { text: Self::shown(text), reason })
    }
}

impl fmt::Display for RepositoryUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Directory(path) => write!(f, "file://{path}"),
            Self::S3 { bucket, prefix } if prefix.is_empty() => write!(f, "s3://{bucket}"),
            Self::S3 { bucket, prefix } => write!(f, "s3://{bucket}/{prefix}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn valid_urls_are_printed_without_a_slash_at_the_end() {
        for (text, printed) in [
            ("file:///mnt/backups", "file:///mnt/backups"),
            ("file:///mnt/my backups/", "file:///mnt/my backups"),
            ("s3://bucket", "s3://bucket"),
            ("s3://bucket/", "s3://bucket"),
            ("s3://my-bucket.eu/a/b/", "s3://my-bucket.eu/a/b"),
        ] {
            let parsed: RepositoryUrl = text.parse().expect(text);
            assert_eq!(parsed.to_string(), printed);
            assert_eq!(printed.parse(), Ok(parsed));
        }
    }

    #[test]
    fn an_absolute_path_names_a_directory() {
        let url = |text| RepositoryUrl::from_url_or_path(text).map(|url| url.to_string()).ok();
        for text in ["/mnt/backups", "/mnt//./backups/", "FILE:///mnt/backups"] {
            assert_eq!(url(text).as_deref(), Some("file:///mnt/backups"), "{text}");
        }
        assert_eq!([url("/"), url("backups"), url("/a/../b")], [None, None, None]);
    }

    #[test]
    fn invalid_urls_are_refused_with_a_reason() {
        for (text, reason) in [
            ("", "begins with neither"),
            ("/mnt/backups", "begins with neither"),
            ("ftp://host/dir", "begins with neither"),
            ("file://mnt/backups", "must be absolute"),
            ("file:///", "does not name a directory"),
            ("file:///a/../b", "does not name a directory"),
            ("file:///a//b", "does not name a directory"),
            ("file:///a\nb", "does not name a directory"),
            ("s3://", "does not name a bucket"),
            ("s3:///prefix", "does not name a bucket"),
            ("s3://bucket/a//b", "invalid part"),
        ] {
            let refused = text.parse::<RepositoryUrl>().expect_err(text).to_string();
            assert!(refused.contains(reason) && refused.contains("file:///DIRECTORY"), "{text}: {refused}");
        }
    }

    #[test]
    fn credentials_are_refused_and_not_repeated() {
        for text in ["s3://AKIA:secret@bucket/x", "AKIA:secret@bucket", "s3://AKIA:sec/ret@bucket"] {
            let refused = text.parse::<RepositoryUrl>().expect_err(text).to_string();
            assert!(
                !refused.contains("AKIA") && !refused.contains("ret@") && refused.contains("***@bucket"),
                "{refused}"
            );
        }
    }
}
