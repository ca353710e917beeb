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
    Bucket { cloud: Cloud, bucket: String, prefix: String },
}

/// The protocol of an object storage service.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Cloud {
    S3,
    Azure,
    Google,
}

impl Cloud {
    /// The cloud whose scheme begins `url`.
    pub fn of_url(url: &str) -> Option<Self> {
        [Self::S3, Self::Azure, Self::Google].into_iter().find(|cloud| strip_prefix(url, cloud.scheme()).is_some())
    }

    /// Includes the `://`.
    pub const fn scheme(self) -> &'static str {
        match self {
            Self::S3 => "s3://",
            Self::Azure => "az://",
            Self::Google => "gs://",
        }
    }

    /// The cloud's word for a bucket.
    pub const fn bucket_noun(self) -> &'static str {
        match self {
            Self::S3 | Self::Google => "bucket",
            Self::Azure => "container",
        }
    }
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
    pub const EXPECTED: &'static str =
        "/DIRECTORY, file:///DIRECTORY, s3://BUCKET/PREFIX, az://CONTAINER/PREFIX or gs://BUCKET/PREFIX";

    /// Parses what a user has given: a URL, or the absolute path of a directory.
    pub fn from_url_or_path(text: &str) -> Result<Self, ParseRepositoryUrlError> {
        let Some(path) = text.strip_prefix('/') else { return text.parse() };
        let parts: Vec<&str> = path.split('/').filter(|part| !matches!(*part, "" | ".")).collect();
        parse(&format!("file:///{}", parts.join("/")))
            .map_err(|reason| ParseRepositoryUrlError { text: shown(text), reason })
    }

    /// The text of a URL for a message: shortened, and without a user name, a password and a signed query.
    pub fn shown(text: &str) -> String {
        if let Some((place, query)) = text.split_once('?')
            && query.contains("sig=")
        {
            return format!("{}?***", Self::shown(place));
        }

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

fn is_bucket(cloud: Cloud, name: &str) -> bool {
    let bytes_max = if cloud == Cloud::Google { 222 } else { 63 };
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'-' | b'_');
    (3..=bytes_max).contains(&name.len()) && name.bytes().all(allowed)
}

fn parse(text: &str) -> Result<RepositoryUrl, &'static str> {
    if let Some(path) = strip_prefix(text, "file://") {
        let path = path.strip_prefix('/').ok_or("the path must be absolute")?;
        let path = path.strip_suffix('/').unwrap_or(path);
        let parsed = is_plain_path(path).then(|| RepositoryUrl::Directory(format!("/{path}")));
        return parsed.ok_or("it does not name a directory");
    }

    let cloud = Cloud::of_url(text).ok_or("it does not begin with a known scheme")?;
    let rest = &text[cloud.scheme().len()..];
    let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
    let prefix = prefix.strip_suffix('/').unwrap_or(prefix);

    match cloud {
        Cloud::S3 if bucket.contains('@') => {
            return Err("credentials come from AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY");
        }
        // Azure's tools append a SAS token to a URL.
        Cloud::Azure if bucket.contains('@') || rest.contains('?') => {
            return Err("the account and its credentials come from the AZURE_STORAGE_* variables");
        }
        Cloud::Google if bucket.contains('@') => return Err("credentials come from GOOGLE_APPLICATION_CREDENTIALS"),
        Cloud::S3 | Cloud::Azure | Cloud::Google => {}
    }
    if !is_bucket(cloud, bucket) {
        return Err(if cloud == Cloud::Azure { "it does not name a container" } else { "it does not name a bucket" });
    }
    if !prefix.is_empty() && !is_plain_path(prefix) {
        return Err("the prefix has an invalid part");
    }
    Ok(RepositoryUrl::Bucket { cloud, bucket: bucket.to_owned(), prefix: prefix.to_owned() })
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
            Self::Bucket { cloud, bucket, prefix } if prefix.is_empty() => write!(f, "{}{bucket}", cloud.scheme()),
            Self::Bucket { cloud, bucket, prefix } => write!(f, "{}{bucket}/{prefix}", cloud.scheme()),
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
            ("AZ://container/a/", "az://container/a"),
            ("gs://my_bucket", "gs://my_bucket"),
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
            ("", "known scheme"),
            ("/mnt/backups", "known scheme"),
            ("ftp://host/dir", "known scheme"),
            ("file://mnt/backups", "must be absolute"),
            ("file:///", "does not name a directory"),
            ("file:///a/../b", "does not name a directory"),
            ("file:///a//b", "does not name a directory"),
            ("file:///a\nb", "does not name a directory"),
            ("s3://", "does not name a bucket"),
            ("s3:///prefix", "does not name a bucket"),
            ("s3://bucket/a//b", "invalid part"),
            ("az:///prefix", "does not name a container"),
            ("az://container@account/prefix", "AZURE_STORAGE_"),
            ("gs://key@bucket", "GOOGLE_APPLICATION_CREDENTIALS"),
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

    #[test]
    fn a_sas_token_is_refused_and_not_repeated() {
        for place in ["az://container", "az://container/prefix", "https://account.example/container"] {
            let refused = format!("{place}?sp=r&sig=secret").parse::<RepositoryUrl>().expect_err(place);
            assert_eq!(refused.text, format!("{place}?***"));
        }
    }
}
