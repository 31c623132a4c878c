//! Where rows may be missing, setup stops, unless a person accepts that: then it says first what is known of them.

use std::io::Write;

use super::{Found, SetupError, SetupOptions};
use crate::catalog::history::Verdict;
use crate::catalog::publication_age::Younger;
use crate::catalog::slot::SlotFacts;
use crate::catalog::{self, fingerprint};
use crate::config::Config;
use crate::diagnosis::Diagnosis;
use crate::diagnosis::ErrorText as _;
use crate::postgres::Client;
use crate::table::recovery;

/// What becomes of a gap.
pub(super) enum Decision {
    /// There is none, or a person has accepted it.
    GoOn(Option<Accepted>),
    /// A person has yet to decide. Slot and record stay as they are; what the database lacks may be made.
    Open(SetupError),
}

/// A gap that a person has accepted.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Accepted {
    /// The slot is gone, can never be read again, or is older than its publication. It is not advanced: that would wait for standbys.
    Anew,
    /// It stays where it is.
    InPlace,
}

/// Whether there is a gap, and whether it is accepted.
pub(super) async fn decide(
    client: &Client,
    found: &mut Found,
    config: &Config,
    options: &SetupOptions,
    out: &mut (dyn Write + Send),
) -> Result<Decision, SetupError> {
    let slot = config.postgres.slot.as_str();
    if found.record.is_none() && found.forbidden.is_none() {
        look_at_unrecorded(client, found, config).await?;
    }
    let ours = &config.postgres.publication;
    if let Some(Diagnosis { reason, remedy }) =
        catalog::Inspection::read(client, config, &crate::names::TableName::parse(&config.postgres.table)?)
            .await?
            .other_outbox(client, ours)
            .await?
    {
        return Err(SetupError::Refused { reason, remedy });
    }
    let (accepted, reason) = match found.verdict(config) {
        Verdict::Refused(Diagnosis { reason, remedy }) => return Err(SetupError::Refused { reason, remedy }),
        Verdict::Recovering(Diagnosis { reason, remedy }) if !options.accept_gap => {
            return Err(SetupError::Decide { reason, remedy });
        }
        Verdict::Recovering(Diagnosis { reason, .. }) => {
            // The lock stays with this session until it ends, so that no recovery begins meanwhile.
            if let Some(holder) = recovery::lock(client, slot).await? {
                return Err(SetupError::AtWork { slot: slot.to_owned(), holder });
            }
            (Accepted::Anew, reason)
        }
        Verdict::NotSetUp { .. } | Verdict::FirstUse { .. } | Verdict::Resume { .. } | Verdict::NewEpoch { .. } => {
            if options.accept_gap {
                writeln!(out, "slot {slot}: there is no gap to accept")?;
            }
            return Ok(Decision::GoOn(None));
        }
        Verdict::Lost(Diagnosis { reason, remedy })
        | Verdict::Gap { diagnosis: Diagnosis { reason, remedy }, .. }
        | Verdict::PublicationChanged(Diagnosis { reason, remedy })
            if !options.accept_gap =>
        {
            return Ok(Decision::Open(SetupError::Decide { reason, remedy }));
        }
        Verdict::Lost(Diagnosis { reason, .. }) => (Accepted::Anew, reason),
        Verdict::Gap { diagnosis: Diagnosis { reason, .. }, .. }
        | Verdict::PublicationChanged(Diagnosis { reason, .. }) => {
            let recorded = found.record.as_ref().map_or("", |record| record.fingerprint.as_str());
            let now = found.publication.as_ref().map(|publication| publication.oid.to_string());
            let publication = fingerprint::publication(recorded);
            let is_older = fingerprint::younger(recorded) == Some(Younger::Publication);
            let same = !is_older && (publication.is_none() || publication == now.as_deref());
            (if same { Accepted::InPlace } else { Accepted::Anew }, reason)
        }
    };
    if accepted != Accepted::InPlace
        && let Some(holder) = found.slot.as_ref().and_then(SlotFacts::held_by)
    {
        return Err(SetupError::SlotHeld { slot: slot.to_owned(), holder });
    }
    writeln!(out, "accepted: {reason}")?;
    tell_what_may_be_missing(client, found, out).await?;
    if recovery::is_under_way(found.record.as_ref()) {
        recovery::give_up(client, slot).await?;
    }
    Ok(Decision::GoOn(Some(accepted)))
}

/// A slot that others have made may be older than what it is to be read with. Then it is judged as if that were recorded.
async fn look_at_unrecorded(client: &Client, found: &mut Found, config: &Config) -> Result<(), SetupError> {
    let mut inspection =
        catalog::Inspection::read(client, config, &crate::names::TableName::parse(&config.postgres.table)?).await?;
    inspection.infer_checkpoint(client, config, true).await?;
    (found.record, found.fingerprint) = (inspection.checkpoint, Some(inspection.fingerprint));
    Ok(())
}

async fn tell_what_may_be_missing(
    client: &Client,
    found: &Found,
    out: &mut (dyn Write + Send),
) -> Result<(), SetupError> {
    let Some(record) = &found.record else {
        writeln!(out, "  nothing was recorded of it, so nothing tells which rows may be missing")?;
        return Ok(());
    };
    writeln!(out, "  rows that committed after {} may be missing in Kafka", record.confirmed_lsn)?;
    let Some(table) = found.table() else { return Ok(()) };
    let comparable = record.system_identifier == found.identity.system_identifier
        && record.database_oid == found.identity.database_oid
        && record.table_oid == table.oid;
    let horizon = record.horizon.filter(|_| comparable);
    let Some(horizon) = horizon else {
        writeln!(
            out,
            "  which rows of {} these are cannot be told: the table or the database is not the one that was recorded",
            table.sql()
        )?;
        return Ok(());
    };
    match catalog::rows_at_risk(client, table, horizon).await {
        Ok(count) => writeln!(
            out,
            "  of the rows that are in {table} now, at most {count}: SELECT * FROM {table} WHERE {}",
            recovery::written_since(horizon),
            table = table.sql(),
        )?,
        Err(error) => {
            let why = error.text();
            writeln!(out, "  how many of the rows in {} that are, could not be counted: {why}", table.sql())?;
        }
    }
    Ok(())
}
