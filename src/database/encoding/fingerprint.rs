//! The markers at the end of `walpost.checkpoint.fingerprint`. `catalog::fingerprint` computes and compares the rest.

use std::ops::Deref;

use serde::Deserialize;

/// The suffix of a stored fingerprint that must never match again.
pub(super) const CHANGED: &str = " changed";

/// An object that was created after the slot, so that the slot cannot send all rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ObjectNewerThanSlot {
    Publication,
    /// The table's entry in the publication.
    Table,
}

impl ObjectNewerThanSlot {
    /// Returns the text that is appended to the stored fingerprint.
    fn suffix(self) -> &'static str {
        match self {
            ObjectNewerThanSlot::Publication => " younger=publication",
            ObjectNewerThanSlot::Table => " younger=table",
        }
    }
}

/// The fingerprint in a checkpoint, which may end with markers that keep it from ever matching again. It dereferences to
/// the stored text.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(from = "String")]
pub struct StoredFingerprint {
    text: String,
    newer_than_slot: Option<ObjectNewerThanSlot>,
    has_changed: bool,
}

impl StoredFingerprint {
    /// Returns the fingerprint to store once rows may be missing from the stream, either because of a change or because
    /// an object is newer than the slot.
    pub fn changed(&self, newer_than_slot: Option<ObjectNewerThanSlot>) -> StoredFingerprint {
        if self.has_changed {
            return self.clone();
        }
        format!("{}{}{CHANGED}", self.text, newer_than_slot.map_or("", ObjectNewerThanSlot::suffix)).into()
    }

    /// Returns whether a change was recorded, which remains true after the change is reverted.
    pub fn has_changed(&self) -> bool {
        self.has_changed
    }

    pub fn newer_than_slot(&self) -> Option<ObjectNewerThanSlot> {
        self.newer_than_slot
    }
}

impl From<String> for StoredFingerprint {
    fn from(text: String) -> StoredFingerprint {
        let objects = [ObjectNewerThanSlot::Publication, ObjectNewerThanSlot::Table];
        let newer_than_slot = objects.into_iter().find(|object| text.contains(object.suffix()));
        StoredFingerprint { newer_than_slot, has_changed: text.ends_with(CHANGED), text }
    }
}

impl From<&str> for StoredFingerprint {
    fn from(text: &str) -> StoredFingerprint {
        text.to_owned().into()
    }
}

impl Deref for StoredFingerprint {
    type Target = str;

    fn deref(&self) -> &str {
        &self.text
    }
}

/// Compares with the current fingerprint.
impl PartialEq<String> for StoredFingerprint {
    fn eq(&self, current: &String) -> bool {
        self.text == *current
    }
}
