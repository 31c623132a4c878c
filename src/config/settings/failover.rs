//! Defines the settings that concern a failover of Postgres.

use super::{Kind, Setting};
use crate::config::{AutoRecover, WaitUntilVisible};

pub(super) const AUTO_RECOVER: Setting = Setting::new(
    "auto_recover",
    choice!(c => c.auto_recover, AutoRecover { "never" => Never, "safe" => Safe, "always" => Always }),
    "When the relay replaces an unusable slot by itself, and publishes the missing rows from the table. `safe` does so \
     after a failover, and after Postgres has invalidated the slot. `always` also does so after the slot was dropped or \
     advanced, and if the table cannot order the missing rows of a key. `never` waits for `walpost recover`",
)
.default("safe");

pub(super) const WAIT_UNTIL_VISIBLE: Setting = Setting::new(
    "postgres.wait_until_visible",
    choice!(c => c.postgres.wait_until_visible, WaitUntilVisible { "auto" => Auto, "true" => Always, "false" => Never }),
    "Whether the relay publishes a row only after other sessions can see it. With synchronous replication, a failover \
     then cannot undo a published event, unless a client has cancelled its commit within 50 ms. `true` always waits, \
     `false` never waits, and `auto` waits while the server has synchronous standbys",
)
.default("auto");
