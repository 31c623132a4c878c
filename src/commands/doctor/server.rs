//! Checks the server's version and settings, its capacity for another slot, and how it treats a slot that falls behind.

use super::CheckResult;
use crate::database::catalog::server::{OLDEST_VERSION, ServerFacts};
use crate::units::{human_bytes, human_estimate};

/// A larger clock difference makes latencies and recorded times misleading.
const SKEW_SECONDS: f64 = 5.0;
/// An inactive slot of another program causes a warning if it retains this much WAL.
const FOREIGN_RETAINED: i64 = 1 << 30;
/// walpost sends feedback every second. With a shorter timeout than this, the server mistakes a brief pause for a dead
/// relay.
const SENDER_TIMEOUT_MS: i64 = 10_000;
/// The slot must survive a relay that is stopped for a weekend.
const IDLE_TIMEOUT_SECONDS: u64 = 3 * 86_400;

/// The facts that the server checks need.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ServerInput<'a> {
    pub server: &'a ServerFacts,
    /// The name of walpost's slot.
    pub slot: &'a str,
    pub skew_seconds: f64,
    pub skew_error_seconds: f64,
    /// The value that `wal_level` will have after a restart, if a change is pending and the role may see it.
    pub wal_level_pending: Option<&'a str>,
}

pub(crate) fn checks(input: &ServerInput<'_>) -> Vec<CheckResult> {
    let mut checks = vec![
        version(input.server),
        recovery(input.server),
        wal_level(input),
        slots(input),
        senders(input),
        encoding(input.server),
        wal_cap(input),
        sender_timeout(input.server),
        clock(input),
    ];
    checks.extend(provider(input.server));
    checks.extend(idle_slot_timeout(input.server));
    checks.extend(standby_barrier(input.server));
    checks.extend(synchronous_standbys(input.server));
    checks.extend(foreign_slots(input));
    checks
}

fn version(server: &ServerFacts) -> CheckResult {
    let saw = format!("PostgreSQL {}", server.version_text);
    if server.version >= OLDEST_VERSION {
        return CheckResult::ok("server.version", saw);
    }
    CheckResult::fail(
        "server.version",
        saw,
        "walpost requires PostgreSQL 14 or later",
        "upgrade the server to 14 or later",
    )
}

/// Reports the managed provider, which determines the remedies of the other checks.
fn provider(server: &ServerFacts) -> Option<CheckResult> {
    let name = server.provider().name()?;
    Some(CheckResult::ok("server.provider", format!("{name}, detected from its roles, settings and sessions")))
}

fn recovery(server: &ServerFacts) -> CheckResult {
    if !server.in_recovery {
        return CheckResult::ok("server.recovery", "a primary");
    }
    CheckResult::fail(
        "server.recovery",
        "a standby (in recovery)",
        "walpost stores its checkpoint in the database, and a standby is read-only",
        "connect to the primary, for example by listing all hosts and target_session_attrs=read-write in the \
         connection string",
    )
}

fn wal_level(input: &ServerInput<'_>) -> CheckResult {
    let name = "server.wal_level";
    let Some(setting) = input.server.settings.get("wal_level") else {
        return CheckResult::skip(name, "the server does not show this setting");
    };
    let decodes_now = input.server.decodes_at(&setting.setting);
    let decodes_after_restart = input.wal_level_pending.is_some_and(|pending| input.server.decodes_at(pending));
    if decodes_now && (!setting.pending_restart || decodes_after_restart) {
        let how = if setting.setting == "replica" { "; a logical slot enables logical decoding" } else { "" };
        return CheckResult::ok(name, format!("wal_level = {}{how}", setting.setting));
    }
    let after = match (setting.pending_restart, input.wal_level_pending) {
        (true, Some(pending)) => format!("; {pending} after the next restart"),
        (true, None) => "; a different value after the next restart".to_owned(),
        (false, _) => String::new(),
    };
    let saw = format!("wal_level = {}{after}", setting.setting);
    if decodes_now {
        let why = "after the next restart, logical decoding will be unavailable and the slot will be unusable";
        return CheckResult::warn(name, saw, why, input.server.provider().logical_decoding());
    }
    let remedy = if decodes_after_restart {
        "restart the server, because the setting was changed but is not in effect yet".to_owned()
    } else {
        input.server.provider().logical_decoding().to_owned()
    };
    CheckResult::fail(name, saw, "at this level, the WAL lacks the information that logical decoding needs", remedy)
}

fn slots(input: &ServerInput<'_>) -> CheckResult {
    let name = "server.slots";
    let used = input.server.slots.len() as i64;
    let limit = input.server.number("max_replication_slots").unwrap_or(0);
    let saw = format!("{used} of {limit} replication slots used");
    if used < limit {
        return CheckResult::ok(name, saw);
    }
    let holders: Vec<String> = (input.server.slots.iter())
        .map(|slot| format!("{}{}", slot.name, if slot.active { "" } else { " (inactive)" }))
        .collect();
    let idle = input.server.slots.iter().filter(|slot| !slot.active && slot.name != input.slot);
    let idle: Vec<&str> = idle.map(|slot| slot.name.as_str()).collect();
    let drop = match idle.is_empty() {
        true => String::new(),
        false => format!("drop a slot that is no longer needed ({}), or ", drops(&idle)),
    };
    let saw = format!("{saw}: {}", holders.join(", "));
    let remedy = format!("{drop}raise max_replication_slots and restart the server");
    if input.server.slots.iter().any(|slot| slot.name == input.slot) {
        return CheckResult::warn(
            name,
            saw,
            "no slot is free for another service, a standby or `walpost tail`",
            remedy,
        );
    }
    CheckResult::fail(name, saw, "no slot is available for walpost", remedy)
}

fn senders(input: &ServerInput<'_>) -> CheckResult {
    let name = "server.senders";
    let server = input.server;
    let used = i64::from(server.senders_used);
    let limit = server.number("max_wal_senders").unwrap_or(0);
    let saw = format!("{used} of {limit} WAL senders in use");
    // A relay that is streaming already has its WAL sender.
    if used < limit || server.slots.iter().any(|slot| slot.name == input.slot && slot.active) {
        if limit == 1 {
            let why = "`run --dev` needs a second WAL sender to start, and a relay needs one to check the \
                       publication while its control connection fails";
            return CheckResult::warn(name, saw, why, "set max_wal_senders to at least 2, and restart the server");
        }
        return CheckResult::ok(name, saw);
    }
    CheckResult::fail(
        name,
        saw,
        "each replication connection needs a WAL sender; SELECT * FROM pg_stat_replication lists the current \
         connections",
        "raise max_wal_senders and restart the server, or stop another replication client",
    )
}

fn encoding(server: &ServerFacts) -> CheckResult {
    let name = "server.encoding";
    match server.encoding.as_str() {
        "UTF8" => CheckResult::ok(name, "UTF8"),
        "SQL_ASCII" => CheckResult::warn(
            name,
            "SQL_ASCII",
            "this database does not validate text, so rows can contain invalid UTF-8, which reaches Kafka unchanged",
            "make sure that applications write UTF-8, or move to a database with the encoding UTF8",
        ),
        // In these encodings, every byte maps to a Unicode character.
        other @ ("LATIN1" | "LATIN2" | "LATIN4" | "LATIN5" | "LATIN6" | "LATIN7" | "LATIN8" | "LATIN9" | "LATIN10"
        | "ISO_8859_5" | "KOI8R" | "KOI8U" | "WIN866" | "WIN1256") => {
            CheckResult::ok(name, format!("{other}, converted to UTF-8 by the server"))
        }
        other => CheckResult::warn(
            name,
            format!("{other}, converted to UTF-8 by the server"),
            "this encoding accepts bytes that have no equivalent in UTF-8; Postgres cannot send a row with such a \
             byte, which blocks all later rows",
            "make sure that every application declares its actual client_encoding, or move to a database with the \
             encoding UTF8",
        ),
    }
}

fn wal_cap(input: &ServerInput<'_>) -> CheckResult {
    const PROPOSED_BYTES: i64 = 50 << 30;
    let name = "server.wal_cap";
    let server = input.server;
    let behind: Vec<&str> = (server.slots.iter())
        .filter(|slot| slot.retained_bytes.is_some_and(|bytes| bytes > PROPOSED_BYTES))
        .map(|slot| slot.name.as_str())
        .collect();
    let lost_now = match behind.is_empty() {
        true => String::new(),
        false => format!(", which currently applies to {}", behind.join(", ")),
    };
    if let Some(limit) = server.slot_wal_limit_bytes() {
        let saw = format!(
            "max_slot_wal_keep_size: a slot that falls {} behind is invalidated, and its rows are then recovered from \
             the table (automatically, if slot.recovery passes)",
            human_bytes(limit)
        );
        return CheckResult::ok(name, saw);
    }
    let (why, remedy) = match server.provider().wal_limit(PROPOSED_BYTES.unsigned_abs() >> 20) {
        Some(setting) => (
            "while Kafka or the relay is down, WAL accumulates until the disk is full. At a limit, which applies to \
             every slot on the server, Postgres invalidates the slot instead, and the relay catches up from the table",
            format!("{setting}, with a limit well below the free space, on every standby too{lost_now}"),
        ),
        None => (
            "while Kafka or the relay is down, WAL accumulates until the disk is full, and this provider offers no limit",
            "set an alert on the server's disk usage, and set the threshold of WalpostWalUnbounded to a third of the \
             free space"
                .to_owned(),
        ),
    };
    CheckResult::warn(name, "max_slot_wal_keep_size = -1: no limit", why, remedy)
}

fn sender_timeout(server: &ServerFacts) -> CheckResult {
    let name = "server.sender_timeout";
    let Some(ms) = server.number("wal_sender_timeout") else {
        return CheckResult::skip(name, "the server does not show this setting");
    };
    let why = match ms {
        0 => return CheckResult::ok(name, "wal_sender_timeout is disabled; walpost sets 60 s for its own connection"),
        1..SENDER_TIMEOUT_MS => "a pause of this length on either side closes the replication connection",
        _ => return CheckResult::ok(name, format!("wal_sender_timeout = {} s", ms / 1000)),
    };
    let remedy = server.provider().quantity("wal_sender_timeout", "60s", 60_000);
    CheckResult::warn(name, format!("wal_sender_timeout = {ms} ms"), why, remedy)
}

fn idle_slot_timeout(server: &ServerFacts) -> Option<CheckResult> {
    let name = "server.idle_slot_timeout";
    server.settings.get("idle_replication_slot_timeout")?;
    let Some(seconds) = server.idle_slot_timeout_seconds() else {
        return Some(CheckResult::ok(name, "idle_replication_slot_timeout = 0: never"));
    };
    let saw = format!("a slot that is inactive for {} is invalidated", human_estimate(seconds as f64));
    if seconds >= IDLE_TIMEOUT_SECONDS {
        return Some(CheckResult::ok(name, saw));
    }
    let never = server.provider().setting("idle_replication_slot_timeout", "0");
    let remedy = format!("{never}, or choose a value above your longest maintenance window");
    Some(CheckResult::warn(name, saw, "if the relay is stopped for longer, its slot is invalidated", remedy))
}

/// Checks the standbys in `synchronized_standby_slots`. While one of them is down, Postgres silently sends walpost
/// nothing.
fn standby_barrier(server: &ServerFacts) -> Option<CheckResult> {
    let name = "server.synchronized_standby_slots";
    let listed = server.setting("synchronized_standby_slots").filter(|listed| !listed.trim().is_empty())?;
    let absent = server.unread_standby_slots();
    let saw = format!("synchronized_standby_slots = {listed}");
    Some(if absent.is_empty() {
        CheckResult::ok(name, saw)
    } else {
        CheckResult::warn(
            name,
            format!("{saw}; no standby reads {}", absent.join(", ")),
            "Postgres sends walpost only the WAL that these standbys have received, so rows are blocked without an \
             error",
            "restart the standbys, or remove them from synchronized_standby_slots and reload the configuration",
        )
    })
}

/// Checks `synchronous_standby_names`. Commits wait for the WAL senders that it names, or for any WAL sender if it is
/// `*`.
fn synchronous_standbys(server: &ServerFacts) -> Option<CheckResult> {
    let name = "server.synchronous_standby_names";
    let standbys = &server.synchronous;
    let saw = format!("synchronous_standby_names = '{}'", standbys.names);
    if standbys.none_connected || standbys.commits_wait {
        let remedy = format!("start the standby, or {}", standbys.remedy(server.provider()));
        return Some(CheckResult::fail(
            name,
            saw,
            "no standby confirms commits, so they hang in every application",
            remedy,
        ));
    }
    if standbys.count("walpost") {
        return Some(CheckResult::warn(
            name,
            saw,
            "this value treats every WAL reader as a standby, so a commit can wait for another reader, or return \
             although no standby has it; walpost itself never acts as a synchronous standby",
            standbys.remedy(server.provider()),
        ));
    }
    (!standbys.names.trim().is_empty()).then(|| CheckResult::ok(name, saw))
}

/// Checks for other inactive slots, whose WAL fills the same disk.
fn foreign_slots(input: &ServerInput<'_>) -> Option<CheckResult> {
    let (names, heavy): (Vec<&str>, Vec<String>) = (input.server.slots.iter())
        .filter(|slot| !slot.active && slot.name != input.slot)
        .filter_map(|slot| Some((slot.name.as_str(), slot.retained_bytes.filter(|bytes| *bytes >= FOREIGN_RETAINED)?)))
        .map(|(name, bytes)| (name, format!("{name} retains {}", human_bytes(bytes.unsigned_abs()))))
        .unzip();
    (!heavy.is_empty()).then(|| {
        CheckResult::warn(
            "server.other_slots",
            format!("inactive slots: {}", heavy.join(", ")),
            "the WAL that these slots retain fills the same disk",
            format!("drop each slot that is no longer needed: {}", drops(&names)),
        )
    })
}

fn drops(slots: &[&str]) -> String {
    let drop = |slot: &&str| format!("`SELECT pg_drop_replication_slot({})`", crate::names::quote_literal(slot));
    slots.iter().map(drop).collect::<Vec<_>>().join(", ")
}

fn clock(input: &ServerInput<'_>) -> CheckResult {
    let name = "server.clock";
    let saw = format!("the server's clock differs from this machine's by {:+.1} s", input.skew_seconds);
    if input.skew_seconds.abs() - input.skew_error_seconds < SKEW_SECONDS {
        return CheckResult::ok(name, saw);
    }
    let why = "latencies are measured from the server's commit time, so they will be wrong by the same amount";
    CheckResult::warn(name, saw, why, "synchronize the clocks of both machines (chrony, systemd-timesyncd)")
}

#[cfg(test)]
mod tests {
    use super::super::CheckSeverity;
    use super::*;
    use crate::database::catalog::server::{ServerSetting, SlotSummary};

    fn server() -> ServerFacts {
        let settings = [
            ("wal_level", "logical", None),
            ("max_replication_slots", "2", None),
            ("max_wal_senders", "2", None),
            ("wal_sender_timeout", "60000", Some("ms")),
            ("max_slot_wal_keep_size", "1024", Some("MB")),
        ];
        let settings = settings.map(|(name, setting, unit): (&str, &str, Option<&str>)| {
            let setting =
                ServerSetting { setting: setting.into(), unit: unit.map(str::to_owned), pending_restart: false };
            (name.to_owned(), setting)
        });
        ServerFacts {
            version: 170_011,
            version_text: "17.11".into(),
            database: "app".into(),
            database_oid: 5,
            encoding: "UTF8".into(),
            settings: settings.into_iter().collect(),
            role: "relay".into(),
            slots: vec![slot("other", true, 0)],
            ..ServerFacts::default()
        }
    }

    fn slot(name: &str, active: bool, retained: i64) -> SlotSummary {
        SlotSummary {
            name: name.into(),
            kind: "logical".into(),
            database: None,
            active,
            retained_bytes: Some(retained),
        }
    }

    fn set(server: &mut ServerFacts, name: &str, setting: &str, unit: Option<&str>, pending_restart: bool) {
        let setting = ServerSetting { setting: setting.into(), unit: unit.map(str::to_owned), pending_restart };
        server.settings.insert(name.to_owned(), setting);
    }

    fn run(change: impl FnOnce(&mut ServerFacts), skew_seconds: f64, pending: Option<&str>) -> Vec<CheckResult> {
        let mut server = server();
        change(&mut server);
        checks(&ServerInput {
            server: &server,
            slot: "walpost",
            skew_seconds,
            skew_error_seconds: 0.1,
            wal_level_pending: pending,
        })
    }

    /// Expects exactly one check not to pass.
    fn odd(change: impl FnOnce(&mut ServerFacts)) -> (&'static str, CheckSeverity, String) {
        let mut odd: Vec<CheckResult> =
            run(change, 0.0, None).into_iter().filter(|c| c.outcome != CheckSeverity::Ok).collect();
        assert_eq!(odd.len(), 1, "{odd:?}");
        let check = odd.remove(0);
        assert!(!check.why.is_empty() && !check.remedy.is_empty(), "{check:?}");
        (check.name, check.outcome, format!("{} {}", check.saw, check.remedy))
    }

    #[test]
    fn a_correctly_configured_server_passes() {
        assert!(run(|_| (), 1.0, None).iter().all(|check| check.outcome == CheckSeverity::Ok));
    }

    #[test]
    fn a_setting_that_prevents_streaming_fails_and_is_named() {
        use CheckSeverity::{Fail, Warn};
        let case = |name, outcome, text: &str, change: fn(&mut ServerFacts)| {
            let (found, got, said) = odd(change);
            assert_eq!((found, got), (name, outcome));
            assert!(said.contains(text), "{said}");
        };
        case("server.version", Fail, "14", |s| s.version = 130_009);
        case("server.recovery", Fail, "target_session_attrs", |s| s.in_recovery = true);
        case("server.wal_level", Fail, "ALTER SYSTEM", |s| set(s, "wal_level", "replica", None, false));
        case("server.wal_level", Fail, "rds.logical_replication = 1", |s| {
            set(s, "wal_level", "replica", None, false);
            s.signs.insert("rds_superuser".into());
        });
        case("server.wal_cap", Warn, "max_slot_wal_keep_size = 51200 in", |s| {
            set(s, "max_slot_wal_keep_size", "-1", Some("MB"), false);
            s.signs.insert("rds_superuser".into());
        });
        case("server.wal_cap", Warn, "alert on the server's disk", |s| {
            set(s, "max_slot_wal_keep_size", "-1", Some("MB"), false);
            s.signs.insert("azure_pg_admin".into());
        });
        case("server.wal_level", Warn, "logical", |s| set(s, "wal_level", "logical", None, true));
        case("server.slots", Fail, "idle (inactive)", |s| s.slots.push(slot("idle", false, 0)));
        case("server.slots", Warn, "(inactive) raise max_rep", |s| s.slots.push(slot("walpost", false, 0)));
        case("server.senders", Fail, "max_wal_senders", |s| s.senders_used = 2);
        case("server.senders", Warn, "at least 2", |s| set(s, "max_wal_senders", "1", None, false));
        case("server.encoding", Warn, "UTF8", |s| s.encoding = "SQL_ASCII".into());
        case("server.wal_cap", Warn, "max_slot_wal_keep_size", |s| {
            set(s, "max_slot_wal_keep_size", "-1", Some("MB"), false);
        });
        case("server.wal_cap", Warn, "currently applies to other", |s| {
            set(s, "max_slot_wal_keep_size", "-1", Some("MB"), false);
            s.slots = vec![slot("other", true, 51 << 30)];
        });
        case("server.synchronous_standby_names", Warn, "'FIRST 1 (\"s1\")'", |s| {
            s.synchronous.names = "*".into();
            s.synchronous.standbys = vec!["s1".into()];
        });
        case("server.sender_timeout", Warn, "60s", |s| set(s, "wal_sender_timeout", "2000", Some("ms"), false));
        case("server.idle_slot_timeout", Warn, "60 s", |s| {
            set(s, "idle_replication_slot_timeout", "60", Some("s"), false);
        });
        case("server.synchronized_standby_slots", Warn, "standby_1", |s| {
            set(s, "synchronized_standby_slots", "other, standby_1", None, false);
        });
        case("server.other_slots", Warn, "idle retains 2.0 GiB", |s| {
            set(s, "max_replication_slots", "5", None, false);
            s.slots.push(slot("idle", false, 2 << 30));
        });
    }

    #[test]
    fn a_pending_setting_is_reported_as_needing_only_a_restart() {
        let checks = run(|s| set(s, "wal_level", "replica", None, true), 0.0, Some("logical"));
        let check = checks.iter().find(|check| check.name == "server.wal_level").unwrap();
        assert!(check.remedy.starts_with("restart the server"), "{check:?}");
        assert!(check.saw.contains("logical after the next restart"), "{check:?}");
    }

    #[test]
    fn exhausted_slots_cause_only_a_warning_if_our_slot_exists() {
        let checks = run(|s| s.slots.push(slot("walpost", false, 0)), 0.0, None);
        let problems = checks.iter().filter(|check| check.outcome != CheckSeverity::Ok);
        let problems = Vec::from_iter(problems.map(|check| (check.name, check.outcome)));
        assert_eq!(problems, [("server.slots", CheckSeverity::Warn)]);
    }

    #[test]
    fn clock_skew_beyond_the_round_trip_time_is_reported() {
        let of = |skew| run(|_| (), skew, None).into_iter().find(|check| check.name == "server.clock").unwrap().outcome;
        assert_eq!((of(-6.0), of(6.0), of(5.05)), (CheckSeverity::Warn, CheckSeverity::Warn, CheckSeverity::Ok));
    }
}
