//! The settings with which all nodes of a cluster can have the same command.

use understudy_backup::restore::{Request, Target};
use understudy_member::mesh::join::automatic::{AutoJoin, InitialRestore};
use understudy_rules::replacement::{Intent, RestoreMethod};
use understudy_rules::settings::SETTINGS;

use super::{ConfigError, ServerConfig};

impl ServerConfig {
    pub(super) fn check_auto_join(&self) -> Result<(), ConfigError> {
        let has_list = !self.initial_cluster.is_empty();
        let restores = self.restore_from.is_some();
        for (name, is_given, needs, is_met) in [
            ("auto_join", self.auto_join, "initial_cluster or join", has_list || !self.join.is_empty()),
            ("auto_replace", self.auto_replace, "auto_join", self.auto_join),
            ("restore_from", restores, "auto_join", self.auto_join),
            ("restore_from", restores, "initial_cluster", has_list),
            ("restore_intent", self.restore_intent.is_some(), "restore_from", restores),
            ("restore_allow_data_loss", self.restore_allow_data_loss, "restore_from", restores),
            ("restore_fence", !self.restore_fence.is_empty(), "restore_from", restores),
            ("restore_to_time", self.restore_to_time.is_some(), "restore_from", restores),
            ("restore_to_name", self.restore_to_name.is_some(), "restore_from", restores),
        ] {
            if is_given && !is_met {
                return Err(ConfigError::Alone { name, needs });
            }
        }

        if self.restore_to_time.is_some() && self.restore_to_name.is_some() {
            return Err(ConfigError::TwoTargets);
        }
        match self.restore_intent {
            Some(Intent::Copy) if self.settings.archive_url.parse().ok() == self.restore_from => {
                Err(ConfigError::OtherIntent)
            }
            Some(Intent::Replace) if self.turns_archive_off() => Err(ConfigError::OtherIntent),
            Some(_) | None => Ok(()),
        }
    }

    fn turns_archive_off(&self) -> bool {
        self.origins.contains_key("archive_url") && self.settings.archive_url.is_empty()
    }

    pub(crate) fn to_auto_join(&self) -> Option<AutoJoin> {
        let is_survivor = self.survivor.as_ref() == Some(&self.name);
        self.auto_join.then(|| AutoJoin { replaces: self.auto_replace, is_survivor, restore: self.initial_restore() })
    }

    fn initial_restore(&self) -> Option<InitialRestore> {
        let url = self.restore_from.as_ref()?;
        if self.witness || self.non_voter || self.failover_priority == 0 || self.recovery_min_apply_delay > 0 {
            return None;
        }

        let target = self.restore_to_time.map(Target::Time).or(self.restore_to_name.clone().map(Target::Name));
        let request = Request {
            system_id: self.system_id,
            key_file: self.archive_key_file.clone(),
            target: target.unwrap_or(Target::End),
            intent: if self.turns_archive_off() { Some(Intent::Copy) } else { self.restore_intent },
            accepts_loss: self.restore_allow_data_loss,
            fence: self.restore_fence.iter().copied().collect(),
            method: RestoreMethod::RestoreFrom,
            ..Request::everything(url.to_string())
        };

        let given = SETTINGS.iter().filter(|setting| self.origins.contains_key(setting.name));
        let given_settings = given.map(|setting| (setting.name.to_owned(), setting.get(&self.settings))).collect();
        let others = self.initial_cluster.iter().filter(|(name, _)| *name != self.name).cloned().collect();
        Some(InitialRestore { request, given_settings, others })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{Sources, load};

    const RESTORE: &str = "auto_join=true restore_from=/mnt/backups";

    /// The node is not in the initial cluster.
    fn config(settings: &str) -> Result<ServerConfig, String> {
        let all = format!("name=d data_dir=d initial_cluster=a=a:1 {settings}");
        let pairs = all.split(' ').filter_map(|pair| pair.split_once('='));
        let flags = pairs.map(|(name, text)| (name.to_owned(), text.to_owned())).collect();
        load(Sources { flags, ..Sources::default() }).map_err(|errors| errors.to_string())
    }

    #[test]
    fn settings_without_effect_or_with_two_meanings_are_refused() {
        for (settings, hint) in [
            ("auto_join=true initial_cluster=", "without initial_cluster or join"),
            (&format!("{RESTORE} restore_intent=copy archive_url=file:///mnt/backups/"), "contradicts"),
            (&format!("{RESTORE} restore_intent=replace archive_url="), "contradicts"),
            ("auto_replace=true", "without auto_join"),
            ("restore_from=/mnt/backups", "without auto_join"),
            ("auto_join=true restore_to_name=x", "without restore_from"),
            (&format!("{RESTORE} restore_to_time=yesterday"), "2026-12-17T07:15:00Z"),
            (&format!("{RESTORE} restore_to_time=2026-12-17T07:15:00Z restore_to_name=x"), "one target"),
        ] {
            let error = config(settings).expect_err(settings);
            assert!(error.contains(hint), "{error}");
        }
    }

    #[test]
    fn only_a_possible_primary_restores() {
        let restore = |more: &str| config(&format!("{RESTORE} {more}")).unwrap().initial_restore();
        assert!(restore("witness=true").is_none());
        assert!(restore("failover_priority=0").is_none());

        let request = restore("restore_to_time=1970-01-01T01:00:01+01:00 archive_url=").unwrap().request;
        assert_eq!(request.target, Target::Time(1_000_000));
        assert_eq!(request.intent, Some(Intent::Copy));
    }
}
