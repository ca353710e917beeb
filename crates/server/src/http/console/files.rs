//! The files of the page, which are part of the binary.

use axum::http::{StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};

macro_rules! files {
    ($($name:literal),+ $(,)?) => { &[$(($name, include_str!(concat!("../../../console/page/", $name)))),+] };
}

const FILES: &[(&str, &str)] = files![
    "actions.js",
    "calls.js",
    "cluster.js",
    "controls.css",
    "dom.js",
    "folders.js",
    "format.js",
    "headline.js",
    "icon.svg",
    "index.html",
    "login.js",
    "main.js",
    "parts.js",
    "pictures.css",
    "report.js",
    "style.css",
    "vendor/uPlot.LICENSE",
    "vendor/uPlot.iife.min.js",
    "vendor/uPlot.min.css",
    "views/activity.js",
    "views/backups.js",
    "views/charts.js",
    "views/commits.js",
    "views/consumers.js",
    "views/doctor.js",
    "views/history.js",
    "views/keys.js",
    "views/overview.js",
    "views/settings.js",
    "views/topology.js",
    "views/usage.js",
];

pub async fn serve(uri: Uri) -> Response {
    let wanted = uri.path().strip_prefix(super::PATH).filter(|name| !name.is_empty()).unwrap_or("index.html");
    let Some((name, content)) = FILES.iter().find(|(name, _)| *name == wanted) else {
        return (StatusCode::NOT_FOUND, "there is no such file; the console is at /console/\n").into_response();
    };
    let kind = match name.rsplit('.').next() {
        Some("html") => "text/html; charset=utf-8",
        Some("js") => "text/javascript; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        Some("svg") => "image/svg+xml",
        _ => "text/plain; charset=utf-8",
    };
    ([(header::CONTENT_TYPE, kind)], *content).into_response()
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    fn count_files(dir: &Path) -> usize {
        let paths = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
        paths.map(|path| if path.is_dir() { count_files(&path) } else { 1 }).sum()
    }

    #[test]
    fn the_whole_page_is_in_the_binary_and_has_at_most_200_kb() {
        let dir = Path::new(&std::env::var("CARGO_MANIFEST_DIR").unwrap()).join("console/page");
        assert_eq!(count_files(&dir), FILES.len(), "add the new file to FILES");
        let bytes: usize = FILES.iter().map(|(_, content)| content.len()).sum();
        assert!(bytes <= 200_000, "the page has {bytes} bytes");
    }
}
