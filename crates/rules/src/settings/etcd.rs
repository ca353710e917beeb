//! The values of the settings for the etcd port.

use super::Settings;

/// The newest release of etcd with which the differential tests have passed. kubeadm 1.34.3 needs at least 3.5.24.
const VERSION: &str = "3.5.30";

/// The release of etcd that the port claims to be.
pub fn version(settings: &Settings) -> &str {
    if settings.etcd_version.is_empty() { VERSION } else { &settings.etcd_version }
}

/// [`version`] with the patch level 0.
pub fn cluster_version(settings: &Settings) -> String {
    format!("{}0", version(settings).trim_end_matches(|digit: char| digit.is_ascii_digit()))
}

pub(super) fn is_version(text: &str) -> bool {
    let is_number = |part: &str| part.parse::<u16>().is_ok_and(|number| number.to_string() == part);
    text.split('.').count() == 3 && text.split('.').all(is_number)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_version_has_three_plain_numbers() {
        assert!(is_version(VERSION));
        for text in ["3.5", "v3.5.1", "3.5.01", "3.5.+1", "3.5.1.2", "3..1"] {
            assert!(!is_version(text), "{text}");
        }
        assert_eq!(cluster_version(&Settings { etcd_version: "3.6.12".to_owned(), ..Settings::default() }), "3.6.0");
    }
}
