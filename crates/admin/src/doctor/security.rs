//! Findings about how the ports of the members are protected. Only a certificate that cannot be used is a failure, because a cluster
//! without TLS and users works as it was set up.

use std::collections::BTreeMap;

use understudy_api::convert;
use understudy_api::status::missing_protection;
use understudy_api::v1::{self, Finding};
use understudy_types::{command_for, quoted};

use super::{DAY_SECONDS, Kind, failure, risk};

/// A certificate is reported this long before it expires, but only in the last third of its lifetime.
const NOTICE_MS_MAX: i64 = 30 * DAY_SECONDS * 1_000;

pub(super) fn of(status: &v1::StatusResponse, now_ms: i64) -> Vec<Finding> {
    let advice =
        "whoever reaches these ports may read or change data; set up TLS and users as in docs/operate/security.md";
    let mut findings: Vec<Finding> =
        warnings(status).into_iter().map(|warning| risk(Kind::PortsUnprotected, warning, advice)).collect();
    let optional_tls = grouped(status, |security| {
        matches!(security.tls_mode(), v1::TlsMode::Allow | v1::TlsMode::Prefer).then(|| security.tls_mode())
    });
    findings.extend(optional_tls.into_iter().map(|(mode, names)| {
        let next = if mode == v1::TlsMode::Allow { "prefer, and after that require," } else { "require" };
        risk(
            Kind::TlsOptional,
            format!("tls_mode is {mode} on {}, so connections without TLS are accepted", names.join(", ")),
            format!(
                "set tls_mode to {next} on every node, with: {}",
                command_for(&status.system_id, "restart --rolling")
            ),
        )
    }));
    let insists =
        |security: &v1::NodeSecurity| (security.peer_port_open && security.allow_open_peer_port).then_some(());
    findings.extend(grouped(status, insists).into_values().filter(|_| status.access_enabled).map(|names| {
        risk(
            Kind::PeerPortOpen,
            format!("the peer port is open on {}, so whoever reaches it bypasses users and roles", names.join(", ")),
            "require TLS and remove allow_open_peer_port, or let a firewall admit only the members",
        )
    }));
    for (admin, names) in grouped(status, |security| Some(security.only_admin.clone()).filter(|it| !it.is_empty())) {
        findings.push(risk(
            Kind::OnlyAdmin,
            format!("access control is off, so only the initial admin {admin} gets in on {}", names.join(", ")),
            format!(
                "add {admin} and the other users, and run: {}; or set allow_open",
                command_for(&status.system_id, "access enable")
            ),
        ));
    }
    findings.extend(of_certificates(status, now_ms));
    for (problem, names) in grouped(status, |security| Some(security.tls_problem.clone()).filter(|it| !it.is_empty())) {
        findings.push(failure(
            Kind::TlsFilesUnusable,
            format!("the TLS files of {} have a problem: {problem}", names.join(", ")),
            "put the earlier files back, or make new ones, before the next restart; the server reads them automatically",
        ));
    }
    findings
}

pub(super) fn of_exposed(directory: &str) -> Finding {
    risk(
        Kind::RepositoryExposed,
        format!("every account that reaches {directory} can read the backups and the WAL in it"),
        format!("as its owner, run: chmod o-rwx {}", quoted(directory)),
    )
}

/// The members that listen beyond loopback without TLS or without users, as one sentence for all that lack the same.
pub(crate) fn warnings(status: &v1::StatusResponse) -> Vec<String> {
    let sentence = |(missing, names): (&str, Vec<&str>)| {
        let verb = if names.len() == 1 { "listens" } else { "listen" };
        format!("{} {verb} beyond loopback {missing}", names.join(", "))
    };
    grouped(status, |security| missing_protection(security, status.access_enabled)).into_iter().map(sentence).collect()
}

fn members(status: &v1::StatusResponse) -> impl Iterator<Item = (&str, &v1::NodeSecurity)> {
    status.members.iter().filter_map(|member| Some((member.name.as_str(), member.security.as_ref()?)))
}

/// The sorted names of the members for each value of `key`.
fn grouped<K: Ord>(
    status: &v1::StatusResponse,
    key: impl Fn(&v1::NodeSecurity) -> Option<K>,
) -> BTreeMap<K, Vec<&str>> {
    let mut groups: BTreeMap<K, Vec<&str>> = BTreeMap::new();
    for (key, name) in members(status).filter_map(|(name, security)| Some((key(security)?, name))) {
        groups.entry(key).or_default().push(name);
    }
    groups.values_mut().for_each(|names| names.sort_unstable());
    groups
}

/// Each certificate has its own lifetime, so a CA is reported in time even if those of the servers are renewed every day.
fn of_certificates(status: &v1::StatusResponse, now_ms: i64) -> Vec<Finding> {
    let ca_due_ms =
        |security: &v1::NodeSecurity| security.certificates.iter().skip(1).filter_map(|ca| due_ms(ca, now_ms)).min();
    let authorities = grouped(status, ca_due_ms);
    // A renewal does not help a certificate that ends with its CA.
    let own = grouped(status, |security| {
        let own_ms = due_ms(security.certificates.first()?, now_ms)?;
        ca_due_ms(security).is_none_or(|ca_ms| own_ms < ca_ms).then_some(own_ms)
    });
    let finding = |kind: Kind<'_>, what: &str, advice: &str, (expires_ms, names): (i64, Vec<&str>)| {
        let (names, time) = (names.join(", "), convert::timestamp_from_millis(expires_ms));
        match expires_ms <= now_ms {
            true => failure(kind, format!("the {what} of {names} expired at {time}"), advice),
            false => risk(kind, format!("the {what} of {names} expires at {time}"), advice),
        }
    };
    let renew = "renew it, for example with understudy cert node NAME --force; the server reads the new files without a restart";
    let rotate = "add a new CA to the CA file of every server and client, and then replace all certificates";
    let own = own.into_iter().map(|due| finding(Kind::CertificateExpires, "certificate", renew, due));
    own.chain(authorities.into_iter().map(|due| finding(Kind::CaExpires, "CA", rotate, due))).collect()
}

/// When the certificate expires, if it is time to report that.
fn due_ms(certificate: &v1::CertificateValidity, now_ms: i64) -> Option<i64> {
    let (begins_ms, expires_ms) = (convert::millis(certificate.begins?), convert::millis(certificate.expires?));
    let notice_ms = (expires_ms.saturating_sub(begins_ms) / 3).clamp(0, NOTICE_MS_MAX);
    (expires_ms.saturating_sub(now_ms) <= notice_ms).then_some(expires_ms)
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY_MS: i64 = DAY_SECONDS * 1_000;

    /// The findings for the members b and a, and a member with an old binary. Failures begin with an exclamation mark.
    fn found(access_enabled: bool, security: &v1::NodeSecurity, now_ms: i64) -> Vec<String> {
        let member = |name: &str, security| v1::MemberStatus { name: name.to_owned(), security, ..Default::default() };
        let members =
            vec![member("b", Some(security.clone())), member("a", Some(security.clone())), member("old", None)];
        let findings = of(&v1::StatusResponse { access_enabled, members, ..Default::default() }, now_ms);
        findings.into_iter().map(|it| format!("{}{}", if it.failing { "!" } else { "" }, it.problem)).collect()
    }

    fn exposed(mode: v1::TlsMode) -> v1::NodeSecurity {
        v1::NodeSecurity {
            tls_mode: mode.into(),
            client_port_exposed: true,
            peer_port_exposed: true,
            peer_port_open: mode != v1::TlsMode::Require,
            ..Default::default()
        }
    }

    #[test]
    fn missing_protection_is_a_risk_only_beyond_loopback() {
        let on_loopback = v1::NodeSecurity { tls_mode: v1::TlsMode::Off.into(), ..Default::default() };
        assert_eq!(found(false, &on_loopback, 0), [""; 0]);
        assert_eq!(found(true, &exposed(v1::TlsMode::Require), 0), [""; 0]);
        let only_peers = v1::NodeSecurity { client_port_exposed: false, ..exposed(v1::TlsMode::Require) };
        assert_eq!(found(false, &only_peers, 0), [""; 0]);
        assert_eq!(found(false, &exposed(v1::TlsMode::Require), 0), ["a, b listen beyond loopback without users"]);
        let neither = ["a, b listen beyond loopback without TLS and without users"];
        assert_eq!(found(false, &exposed(v1::TlsMode::Off), 0), neither);
    }

    #[test]
    fn an_unfinished_move_to_tls_and_an_open_peer_port_are_risks() {
        let insisted = v1::NodeSecurity { allow_open_peer_port: true, ..exposed(v1::TlsMode::Prefer) };
        let expected = [
            "a, b listen beyond loopback without requiring TLS",
            "tls_mode is prefer on a, b, so connections without TLS are accepted",
            "the peer port is open on a, b, so whoever reaches it bypasses users and roles",
        ];
        assert_eq!(found(true, &insisted, 0), expected);
    }

    fn valid(from_day: i64, until_day: i64) -> v1::CertificateValidity {
        let [begins, expires] = [from_day, until_day].map(|day| Some(convert::timestamp_from_millis(day * DAY_MS)));
        v1::CertificateValidity { begins, expires }
    }

    #[test]
    fn a_certificate_is_due_30_days_or_a_third_of_its_lifetime_before_it_expires() {
        let is_due = |days, now_ms| due_ms(&valid(0, days), now_ms).is_some();
        assert_eq!([is_due(365, 335 * DAY_MS - 1), is_due(365, 335 * DAY_MS)], [false, true]);
        assert_eq!([is_due(3, 2 * DAY_MS - 1), is_due(3, 2 * DAY_MS)], [false, true]);
    }

    #[test]
    fn a_ca_is_reported_apart_from_a_short_lived_certificate_and_only_expiry_is_a_failure() {
        let security = v1::NodeSecurity { certificates: vec![valid(350, 351), valid(0, 364)], ..Default::default() };
        let ca = "the CA of a, b expires at 1970-12-31T00:00:00Z";
        assert_eq!(found(true, &security, 350 * DAY_MS), [ca]);
        assert_eq!(
            found(true, &security, 351 * DAY_MS - 1),
            ["the certificate of a, b expires at 1970-12-18T00:00:00Z", ca]
        );
        assert_eq!(
            found(true, &security, 351 * DAY_MS),
            ["!the certificate of a, b expired at 1970-12-18T00:00:00Z", ca]
        );
    }

    #[test]
    fn a_certificate_that_ends_with_its_ca_is_not_reported_for_renewal() {
        let security = v1::NodeSecurity { certificates: vec![valid(0, 364); 2], ..Default::default() };
        assert_eq!(found(true, &security, 350 * DAY_MS), ["the CA of a, b expires at 1970-12-31T00:00:00Z"]);
    }

    #[test]
    fn a_failed_reload_is_a_failure() {
        let security = v1::NodeSecurity { tls_problem: "no key".to_owned(), ..exposed(v1::TlsMode::Require) };
        assert_eq!(found(true, &security, 0)[0], "!the TLS files of a, b have a problem: no key");
    }
}
