//! Paths as people type them: with `~`, and in the place of the URL of a repository.

use std::path::{Component, Path, PathBuf};

use understudy_types::RepositoryUrl;

/// Replaces a `~` at the beginning of `path` by the home directory. A shell does this neither in files and variables, nor in
/// `--flag=~/x`.
pub fn expand_home(path: &Path, warnings: &mut Vec<String>) -> PathBuf {
    expand(path, std::env::home_dir().as_deref(), Path::new("."), warnings)
}

fn expand(path: &Path, home: Option<&Path>, working_dir: &Path, warnings: &mut Vec<String>) -> PathBuf {
    if !path.as_os_str().as_encoded_bytes().starts_with(b"~") {
        return path.to_owned();
    }
    let why = match (path.strip_prefix("~"), home) {
        // The first release took `~` for a name, and may have stored data there.
        _ if working_dir.join(path).exists() => "it exists there",
        (Ok(rest), Some(home)) => return home.components().chain(rest.components()).collect(),
        (Ok(_), None) => "the home directory is unknown",
        (Err(_), _) => "only ~/ stands for a home directory",
    };
    let path_text = path.display();
    warnings.push(format!(
        "{path_text} is used literally, below the working directory, because {why}; write ./{path_text} or an absolute path"
    ));
    path.to_owned()
}

/// The repository that `text` names on this machine: a URL, or a path, which may be relative or begin with `~`.
pub fn repository(text: &str, warnings: &mut Vec<String>) -> Result<RepositoryUrl, String> {
    // A mistyped URL such as s3:/bucket, or host:/directory, is no path.
    let is_path = !text.is_empty() && !text.split('/').next().is_some_and(|first| first.contains(':'));
    if is_path {
        return directory_repository(&expand_home(Path::new(text), warnings));
    }
    text.parse::<RepositoryUrl>().map_err(|error| format!("{}; expected {}", error.reason, RepositoryUrl::EXPECTED))
}

/// A directory as a repository. The directory need not exist.
pub fn directory_repository(dir: &Path) -> Result<RepositoryUrl, String> {
    let mut resolved = PathBuf::new();
    for component in std::path::absolute(dir).map_err(|error| error.to_string())?.components() {
        resolved.push(component);
        // After a symbolic link, only the file system knows the parent.
        if component == Component::ParentDir {
            resolved = resolved.canonicalize().map_err(|error| error.to_string())?;
        }
    }
    let text = resolved.to_str().ok_or("the path is not valid UTF-8")?;
    RepositoryUrl::from_url_or_path(text).map_err(|error| error.reason.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tilde_is_the_home_directory_unless_the_literal_path_exists() {
        let working_dir = tempfile::tempdir().expect("a directory");
        std::fs::create_dir_all(working_dir.path().join("~/old")).expect("created");
        for (given, home, expected, warning) in [
            ("~/new", Some("/home/u"), "/home/u/new", None),
            ("~//new/", Some("/home/u"), "/home/u/new", None),
            ("./~/new", Some("/home/u"), "./~/new", None),
            ("~/old", Some("/home/u"), "~/old", Some("it exists there")),
            ("~/new", None, "~/new", Some("is unknown")),
            ("~other/new", Some("/home/u"), "~other/new", Some("only ~/")),
        ] {
            let mut warnings = Vec::new();
            let path = expand(Path::new(given), home.map(Path::new), working_dir.path(), &mut warnings);
            assert_eq!((path.to_str(), warnings.len()), (Some(expected), warning.iter().count()), "{given}");
            assert!(warnings.concat().contains(warning.unwrap_or_default()), "{warnings:?}");
        }
    }

    #[test]
    fn a_repository_is_a_url_or_a_path() {
        let url = |text: &str| repository(text, &mut Vec::new()).map(|url| url.to_string());
        let here = std::env::current_dir().expect("a directory");
        assert_eq!(url("s3://bucket/a"), Ok("s3://bucket/a".to_owned()));
        assert_eq!(url("/mnt/a:b/"), Ok("file:///mnt/a:b".to_owned()));
        assert_eq!(url("./backups"), Ok(format!("file://{}/backups", here.display())));
        assert_eq!(url("../backups"), Ok(format!("file://{}", here.with_file_name("backups").display())));
        for text in ["", "s3:/bucket", "host:/backups", "key:secret@bucket"] {
            assert!(url(text).is_err_and(|why| why.contains("s3://BUCKET")), "{text}");
        }
    }
}
