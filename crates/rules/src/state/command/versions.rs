//! Which cluster version a command needs, so that every member can decode and apply it.

use understudy_types::{ClusterVersion, Feature, NotAllowedYet};

use super::Command;
use crate::settings::Setting;

impl Command {
    /// Checks that all members of a cluster of the version `present` know this command and the settings in it. Must
    /// succeed before the command is proposed.
    pub fn check_version(&self, present: ClusterVersion) -> Result<(), NotAllowedYet> {
        // An old cluster needs these to reach the oldest supported version, also if its members have moved.
        if matches!(self, Self::Bootstrap { .. } | Self::RaiseVersion { .. } | Self::SetAddress { .. }) {
            return Ok(());
        }
        present.check(Feature::Changes)?;

        if let Self::Configure { changes, .. } = self {
            let mut features = changes.keys().filter_map(|name| Setting::find(name).ok()?.feature);
            return features.try_for_each(|feature| present.check(feature));
        }
        Ok(())
    }

    /// The cluster version that this command sets; `None` if it leaves the version unchanged.
    pub fn new_version(&self) -> Option<ClusterVersion> {
        if let Self::Bootstrap { version, .. } | Self::RaiseVersion { version, .. } = self {
            Some(*version)
        } else if let Self::At { command, .. } = self {
            command.new_version()
        } else {
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use understudy_types::{Generation, NodeId, TimelineId};

    use super::*;

    #[test]
    fn an_old_cluster_takes_only_the_commands_that_its_rise_needs() {
        let generation = Generation::new(1);
        let old = ClusterVersion::new(11);
        let timeline = TimelineId::new(2);
        let election = Command::BeginElection { generation, timeline, reason: String::new(), preferred: None };
        let rise = Command::RaiseVersion { generation, version: ClusterVersion::OLDEST };
        let moved = Command::SetAddress { generation, node: NodeId::new(1), address: "a:1".to_owned() };

        assert!(election.check_version(old).is_err());
        assert_eq!(election.check_version(ClusterVersion::OLDEST), Ok(()));
        assert_eq!(rise.check_version(old), Ok(()));
        assert_eq!(moved.check_version(old), Ok(()));
    }
}
