//! Defines the settings of the section `[messages]`.

use super::{Kind, Setting};
use crate::config::values;

pub(super) const PREFIX: Setting = Setting::new(
    "messages.prefix",
    optional_text!(messages.prefix),
    "The prefix of the logical messages that walpost publishes as events. An application writes such an event with \
     `pg_logical_emit_message(true, prefix, json)`, without a row in the outbox table",
)
.unset("logical messages are ignored", "\"outbox\"")
.empty("logical messages are ignored");
