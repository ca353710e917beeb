//! Makes the fields, the defaults and the table of the cluster settings from one list.

/// Defines `Settings` with both kinds of default, and `SETTINGS`. An entry is:
///
/// ```text
/// /// One sentence for users, without a full stop
/// "name" => stored_name: Type = default,
///     kind(arguments), since: Feature, new_cluster: default, takes: effect;
/// ```
///
/// | part | meaning |
/// |---|---|
/// | `stored_name` | the field of `Settings`, under whose name Raft stores the value |
/// | `= default` | the value in a log that is older than the setting, so it must mean the old behavior |
/// | `since` | the feature that allows a change, for a setting that the oldest supported cluster version lacks |
/// | `new_cluster` | optional: the default of a new cluster, if it is another one |
/// | `takes` | optional: when a change takes effect, if not at once |
///
/// | kind | values |
/// |---|---|
/// | `time(min, max)`, `size(min, max)`, `count(min, max)` | milliseconds, bytes or a number; `zero: "meaning"` also allows 0 |
/// | `switch()` | `on` and `off` |
/// | `choice(Enum::{A, B})` | the words that `as_str` gives for these variants |
/// | `text(expected, parse)` | an empty text, or one for which `parse` returns the text to store |
/// | `standby_names()` | a rule for the sync list |
macro_rules! cluster_settings {
    ($(
        $(#[doc = $doc:literal])+
        $name:literal => $field:ident: $type:ty = $default:expr,
            $kind:ident($($argument:tt)*)
            $(, since: $feature:ident)?
            $(, new_cluster: $new_default:expr)?
            $(, takes: $takes:ident)?;
    )+) => {
        /// The settings of the whole cluster. A field that is missing in an older log or snapshot has its default value.
        #[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
        #[serde(default)]
        pub struct Settings {
            $($(#[doc = $doc])+ pub $field: $type,)+
        }

        impl Default for Settings {
            fn default() -> Self {
                Self { $($field: $default,)+ }
            }
        }

        impl Settings {
            /// The defaults that operators see. [`Settings::default`] keeps the behavior of a cluster that is older than a
            /// setting.
            pub fn of_new_cluster() -> Self {
                Self { $($($field: $new_default,)?)+ ..Self::default() }
            }
        }

        /// All settings, in display order.
        pub const SETTINGS: [$crate::settings::Setting; [$($name),+].len()] = [$($crate::settings::Setting {
            $(feature: Some(understudy_types::Feature::$feature),)?
            $(takes: $crate::settings::TakesEffect::$takes,)?
            ..$crate::settings::Setting::new(
                $name,
                $crate::settings::declaration::kind!($field, $kind($($argument)*)),
                concat!($($doc),+).trim_ascii_start(),
            )
        }),+];
    };
}

/// The `Kind` that reads and writes one field of `Settings`.
macro_rules! kind {
    ($field:ident, time($($bounds:tt)+)) => {
        $crate::settings::Kind::Time($crate::settings::declaration::number!($field, $($bounds)+))
    };
    ($field:ident, size($($bounds:tt)+)) => {
        $crate::settings::Kind::Size($crate::settings::declaration::number!($field, $($bounds)+))
    };
    ($field:ident, count($($bounds:tt)+)) => {
        $crate::settings::Kind::Count($crate::settings::declaration::number!($field, $($bounds)+))
    };
    ($field:ident, switch()) => {
        $crate::settings::Kind::Choice {
            words: &["on", "off"],
            get: |settings| if settings.$field { "on" } else { "off" },
            set: |settings, index| settings.$field = index == 0,
        }
    };
    ($field:ident, choice($type:ident::{$($variant:ident),+})) => {
        $crate::settings::Kind::Choice {
            words: &[$($type::$variant.as_str()),+],
            // The compiler reports a variant that the entry lacks.
            get: |settings| match settings.$field {
                $($type::$variant => $type::$variant.as_str(),)+
            },
            set: |settings, index| settings.$field = [$($type::$variant),+][index],
        }
    };
    ($field:ident, text($expected:expr, $parse:expr)) => {
        $crate::settings::Kind::Text {
            get: |settings| &settings.$field,
            set: |settings, text| settings.$field = text,
            parse: $parse,
            expected: $expected,
        }
    };
    ($field:ident, standby_names()) => {
        $crate::settings::Kind::StandbyNames
    };
}

macro_rules! number {
    ($field:ident, $min:expr, $max:expr) => {
        $crate::settings::Number {
            get: |settings| settings.$field,
            set: |settings, value| settings.$field = value,
            min: $min,
            max: $max,
            zero: None,
        }
    };
    ($field:ident, $min:expr, $max:expr, zero: $meaning:literal) => {
        $crate::settings::Number { zero: Some($meaning), ..$crate::settings::declaration::number!($field, $min, $max) }
    };
}

pub(super) use {cluster_settings, kind, number};
