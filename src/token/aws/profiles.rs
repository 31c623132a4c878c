//! Reads the profiles in AWS's configuration and credentials files. No error quotes a line, which could hold a secret.

use std::collections::HashMap;
use std::io::ErrorKind;
use std::path::PathBuf;

use super::variable;
use crate::config::redact;
use crate::diagnosis::Diagnosis;
use crate::files::{SETTINGS_BYTES_MAX, lossy_text, read_limited};

/// The settings of one profile in one file.
pub(crate) type Section = HashMap<String, String>;

/// A profile's sections. They are kept apart, because an access key and its session token must come from one file.
#[derive(Default)]
pub(crate) struct Profile {
    pub config: Section,
    pub credentials: Section,
}

impl Profile {
    pub(crate) fn get(&self, key: &str) -> Option<&str> {
        self.credentials.get(key).or_else(|| self.config.get(key)).map(String::as_str)
    }
}

/// All profiles, and the name of the one that the environment selects.
pub(crate) struct Profiles {
    by_name: HashMap<String, Profile>,
    selected: String,
}

impl Profiles {
    pub(crate) fn read() -> Result<Profiles, Diagnosis> {
        let mut by_name = HashMap::from([("default".to_owned(), Profile::default())]);
        for (header, section) in read_file("AWS_CONFIG_FILE", "~/.aws/config")? {
            let name = header.strip_prefix("profile ").map(|name| name.trim().trim_matches(['"', '\'']));
            if let Some(name) = name.or((header == "default").then_some("default")) {
                by_name.entry(name.to_owned()).or_default().config.extend(section);
            }
        }
        for (name, section) in read_file("AWS_SHARED_CREDENTIALS_FILE", "~/.aws/credentials")? {
            by_name.entry(name).or_default().credentials.extend(section);
        }
        let selected = variable("AWS_PROFILE").or_else(|| variable("AWS_DEFAULT_PROFILE"));
        let profiles = Profiles { by_name, selected: selected.unwrap_or_else(|| "default".to_owned()) };
        profiles.named(&profiles.selected)?;
        Ok(profiles)
    }

    pub(crate) fn selected(&self) -> &str {
        &self.selected
    }

    pub(crate) fn named(&self, name: &str) -> Result<&Profile, Diagnosis> {
        let remedy = "correct AWS_PROFILE or source_profile, or name the profile's file in AWS_CONFIG_FILE";
        self.by_name.get(name).ok_or_else(|| Diagnosis::new(format!("the AWS profile {name:?} was not found"), remedy))
    }

    /// Returns the variable `AWS_KEY`, or else the setting `key` of the selected profile.
    pub(crate) fn setting(&self, key: &str) -> Option<String> {
        let in_profile = || self.by_name.get(&self.selected)?.get(key).map(str::to_owned);
        variable(&format!("AWS_{}", key.to_ascii_uppercase())).or_else(in_profile)
    }
}

fn read_file(path_variable: &str, default: &str) -> Result<Vec<(String, Section)>, Diagnosis> {
    let named = variable(path_variable);
    let path = named.as_deref().unwrap_or(default);
    let in_home = path.strip_prefix("~/").and_then(|rest| Some(std::env::home_dir()?.join(rest)));
    let path = in_home.unwrap_or_else(|| PathBuf::from(path));
    let sections = match read_limited(&path, SETTINGS_BYTES_MAX) {
        Ok(bytes) => lossy_text(&bytes).map_err(|error| error.to_string()).and_then(|text| parse(&text)),
        Err(error) if error.kind() == ErrorKind::FileTooLarge => Err(error.to_string()),
        Err(error) if error.kind() == ErrorKind::PermissionDenied && named.is_some() => Err(error.to_string()),
        // The default files are often out of reach, for example under systemd's `ProtectHome`.
        Err(_) => Ok(Vec::new()),
    };
    sections.map_err(|why| {
        Diagnosis::new(
            format!("cannot read the AWS profiles in {}: {why}", redact::path(&path)),
            format!("correct the file, or name another one in {path_variable}"),
        )
    })
}

/// Returns each section with its header. Empty settings are omitted.
fn parse(text: &str) -> Result<Vec<(String, Section)>, String> {
    let mut sections = Vec::<(String, Section)>::new();
    // The key and the indentation of the last setting. Lines that are indented further belong to its value.
    let mut last = None::<(String, usize)>;
    for (line, number) in text.replace("\r\n", "\n").split(['\n', '\r']).zip(1..) {
        let (indentation, line) = (line.len() - line.trim_start().len(), line.trim());
        if line.is_empty() || line.starts_with(['#', ';']) {
            continue;
        }
        if let Some((header, _)) = line.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
            sections.push((header.trim().to_owned(), Section::new()));
            last = None;
            continue;
        }
        let (_, section) = sections.last_mut().ok_or_else(|| format!("line {number} is outside of a [section]"))?;
        if let Some((key, _)) = last.as_ref().filter(|(_, outer)| indentation > *outer) {
            section.entry(key.clone()).and_modify(|value| value.push('\n')).or_default().push_str(line);
            continue;
        }
        let (key, value) = line.split_once(['=', ':']).ok_or_else(|| format!("line {number} is not `key = value`"))?;
        let key = key.trim().to_ascii_lowercase();
        if !value.is_empty() {
            section.insert(key.clone(), value.trim().to_owned());
        }
        last = Some((key, indentation));
    }
    Ok(sections)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn comments_and_nested_settings_hide_no_setting() {
        let text = "[a] # first\r\n  # the role\r\n  role_arn = r\r\n  s3 =\r\n    region = x\r\n  region = y\r\n";
        let [(header, section)] = parse(text).unwrap().try_into().unwrap();
        assert_eq!([&header, &section["role_arn"], &section["region"]], ["a", "r", "y"]);
        assert_eq!(parse("[a]\nstray\nrole_arn = r").unwrap_err(), "line 2 is not `key = value`");
    }
}
