//! Defines what the sources of the configuration assign to a setting, and the value that takes effect.

use super::accept::RawValue;
use super::kafka;
use super::problem::SettingSource;
use super::settings::Setting;

/// The effective value of a setting, in a form that is safe to print.
#[derive(Clone, Debug, PartialEq)]
pub struct EffectiveSetting {
    /// The full key, such as `window.bytes`, `kafka.properties.linger.ms` or `postgres.password_file`.
    pub key: String,
    /// The value, or `None` if the setting is not set.
    pub value: Option<toml::Value>,
    /// The explanation of what happens if the setting is not set.
    pub unset: &'static str,
    pub source: SettingSource,
}

/// A value that one source assigns to one setting or property.
pub(super) struct Assignment {
    pub target: AssignmentTarget,
    pub raw: RawValue,
    pub source: SettingSource,
}

/// The setting or property that an assignment sets.
#[derive(Clone, Copy)]
pub(super) enum AssignmentTarget {
    Setting(&'static Setting),
    /// A secret setting, given as the path of a file.
    SettingFile(&'static Setting),
    /// A librdkafka property, by its canonical name.
    Property(&'static str),
    PropertyFile(&'static str),
}

impl AssignmentTarget {
    pub(super) fn is_file(&self) -> bool {
        matches!(self, AssignmentTarget::SettingFile(_) | AssignmentTarget::PropertyFile(_))
    }

    /// Returns whether the assigned value is a secret, as opposed to the path of one.
    pub(super) fn is_secret(&self) -> bool {
        match self {
            AssignmentTarget::Setting(setting) => setting.is_secret(),
            AssignmentTarget::Property(name) => kafka::is_secret(name),
            AssignmentTarget::SettingFile(_) | AssignmentTarget::PropertyFile(_) => false,
        }
    }

    pub(super) fn key(&self) -> String {
        match self {
            AssignmentTarget::Setting(setting) => setting.key.to_owned(),
            AssignmentTarget::SettingFile(setting) => format!("{}_file", setting.key),
            AssignmentTarget::Property(name) => format!("{}.{name}", kafka::PROPERTIES),
            AssignmentTarget::PropertyFile(name) => format!("{}.{name}_file", kafka::PROPERTIES),
        }
    }

    /// Returns the name of the setting or property, whether it is given as a value or as a file.
    pub(super) fn subject(&self) -> &'static str {
        match self {
            AssignmentTarget::Setting(setting) | AssignmentTarget::SettingFile(setting) => setting.key,
            AssignmentTarget::Property(name) | AssignmentTarget::PropertyFile(name) => name,
        }
    }
}
