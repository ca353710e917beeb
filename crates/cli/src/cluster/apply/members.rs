//! The table `members`: which members are absent, and which must go.

use std::collections::BTreeSet;

use anyhow::ensure;
use serde::Deserialize;
use understudy_api::v1;
use understudy_types::NodeName;

#[derive(Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a table")]
pub struct Members {
    pub names: BTreeSet<NodeName>,
    /// A final `#` stands for any number.
    remove: Vec<String>,
    pub wait: bool,
}

impl Default for Members {
    fn default() -> Self {
        Self { names: BTreeSet::new(), remove: Vec::new(), wait: true }
    }
}

impl Members {
    pub fn check(&self) -> anyhow::Result<()> {
        for pattern in &self.remove {
            if let Some(prefix) = pattern.strip_suffix('#') {
                format!("{prefix}0").parse::<NodeName>()?;
                ensure!(!self.names.is_empty(), "{pattern} in remove needs names, the members that stay");
            } else {
                ensure!(
                    !self.names.contains(&pattern.parse()?),
                    "{pattern} is both in names and in remove; choose one"
                );
            }
        }
        Ok(())
    }

    pub fn check_some_remain(&self, status: &v1::StatusResponse) -> anyhow::Result<()> {
        let remains =
            |member: &v1::MemberStatus| member.role() != v1::MemberRole::Witness && !self.removes(&member.name);
        ensure!(status.members.iter().any(remains), "the file would remove every member with data; check its names");
        Ok(())
    }

    pub fn absent(&self, status: &v1::StatusResponse) -> Vec<String> {
        let is_absent = |name: &&NodeName| !status.members.iter().any(|member| name.matches(&member.name));
        self.names.iter().filter(is_absent).map(ToString::to_string).collect()
    }

    /// Members that are down go first, which keeps the majority. The primary goes last, so that it hands over only once.
    pub fn surplus(&self, status: &v1::StatusResponse) -> Vec<String> {
        let mut surplus: Vec<_> = status.members.iter().filter(|member| self.removes(&member.name)).collect();
        surplus.sort_by_key(|member| (runs(member), member.name == status.primary, member.name.clone()));
        surplus.into_iter().map(|member| member.name.clone()).collect()
    }

    pub fn removes(&self, name: &str) -> bool {
        !self.names.iter().any(|kept| kept.matches(name)) && self.remove.iter().any(|pattern| matches(pattern, name))
    }
}

pub fn runs(member: &v1::MemberStatus) -> bool {
    member.state() != v1::MemberState::Unreachable
}

fn matches(pattern: &str, name: &str) -> bool {
    let Some(prefix) = pattern.strip_suffix('#') else { return pattern.eq_ignore_ascii_case(name) };
    name.split_at_checked(prefix.len())
        .is_some_and(|(start, number)| start.eq_ignore_ascii_case(prefix) && number.parse::<u64>().is_ok())
}

#[cfg(test)]
pub mod tests {
    use super::*;
    use crate::cluster::apply::file::File;

    /// A `!` marks a member that is down.
    pub fn status(names: &str) -> v1::StatusResponse {
        let member = |name: &str| v1::MemberStatus {
            name: name.trim_end_matches('!').to_owned(),
            state: if name.ends_with('!') { v1::MemberState::Unreachable } else { v1::MemberState::Streaming }.into(),
            voter: true,
            ..Default::default()
        };
        v1::StatusResponse { members: names.split(' ').map(member).collect(), ..Default::default() }
    }

    #[test]
    fn only_members_that_match_a_pattern_are_removed() {
        let members = File::parse("[members]\nnames = ['DB-0', 'db-9']\nremove = ['db-#']").unwrap().members;
        let found = v1::StatusResponse { primary: "db-1".to_owned(), ..status("db-0 db-1 db-2 db-30! db-far-1 x") };
        assert_eq!(members.surplus(&found), ["db-30", "db-2", "db-1"]);
        assert_eq!(members.absent(&found), ["db-9"]);
        assert!(members.check_some_remain(&status("db-1 db-2")).is_err());
    }
}
