//! What an application may find useful in its database, and gets on request: `setup --install`.

use std::io::Write;

use super::{SetupError, run_step, said};
use crate::catalog::setup_plan::{self, Step, StepKind};
use crate::catalog::{self, ColumnFacts, TableLookup};
use crate::config::{Config, Preset};
use crate::message::outbox::Mapping;
use crate::names::{TableName, fill, quote_ident, quote_literal, statement_of};
use crate::postgres::Client;

/// One of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Piece {
    /// walpost.record(): writes a message to the outbox and returns its id; refuses one that would stand alone
    Record,
    /// walpost.emit(): publishes an event without a table, through the log alone; needs messages.prefix
    Emit,
    /// A check on the outbox that refuses payloads above 900,000 bytes
    PayloadLimit,
}

/// Their statements for this table, which has to be there.
fn step(piece: Piece, config: &Config, table: &str, preset: Preset, payload: &ColumnFacts) -> Result<Step, SetupError> {
    let refused = |reason: String, remedy: &str| SetupError::Refused { reason, remedy: remedy.to_owned() };
    let (title, sql) = match piece {
        Piece::Record if preset != Preset::Walpost => {
            return Err(refused(
                format!(
                    "walpost.record() writes the columns of walpost's own table, and {table} is one of {}",
                    preset.as_str()
                ),
                "Insert the rows as you do now, or make a function of your own after sql/120_record.sql",
            ));
        }
        Piece::Record => ("function walpost.record()", include_str!("../../../sql/120_record.sql")),
        Piece::Emit => ("function walpost.emit()", include_str!("../../../sql/123_emit.sql")),
        Piece::PayloadLimit => ("a limit for payloads", include_str!("../../../sql/121_payload_limit.sql")),
    };
    let prefix = match (piece, &config.messages.prefix) {
        (Piece::Emit, None) => {
            return Err(refused(
                "walpost.emit() needs the prefix by which the relay knows its messages".to_owned(),
                "Set messages.prefix, for the relay as well",
            ));
        }
        (_, prefix) => prefix.clone().unwrap_or_default(),
    };
    let column = quote_ident(&payload.name);
    let mut words = vec![("outbox_messages", table)];
    if piece == Piece::PayloadLimit {
        words.push(("payload", &column));
        // Its text is twice as long.
        words.extend((payload.type_name == "bytea").then_some(("text", "bytea")));
    }
    let sql = fill(sql, &words);
    let sql = sql.replace("'message_prefix'", &quote_literal(&prefix));
    Ok(Step { kind: StepKind::Piece, title: title.to_owned(), sql, transaction: false, done: false })
}

/// Makes what was asked for, or prints it.
pub(super) async fn install(
    client: &Client,
    config: &Config,
    pieces: &[Piece],
    print: bool,
    out: &mut (dyn Write + Send),
) -> Result<(), SetupError> {
    let name = TableName::parse(&config.postgres.table)?;
    let TableLookup::Found(table) = catalog::table(client, &name).await? else { return Ok(()) };
    let mapping = Mapping::resolve(&table.relation(), &config.columns, config.preset);
    let mapping = mapping.map_err(crate::catalog::columns::ColumnsError::from)?;
    let payload = mapping.column(crate::message::outbox::Field::Payload).and_then(|index| table.columns.get(index));
    let Some(payload) = payload else { return Ok(()) };
    let step = |piece: &Piece| step(*piece, config, &table.sql(), mapping.preset(), payload).map(|step| (*piece, step));
    // All or none.
    let steps = pieces.iter().map(step).collect::<Result<Vec<_>, _>>()?;
    for (piece, step) in steps {
        if print {
            writeln!(out, "\n-- {}\n{}", step.title, step.script())?;
            continue;
        }
        match run_step(client, &step, None, out).await {
            // duplicate_object: a constraint of this name is there.
            Err(SetupError::Step(error)) if error.sqlstate() == Some("42710") => said(out, &step.title, "is there")?,
            ran => ran?,
        }
        if piece == Piece::Record {
            let title = "rights on the table's sequences".to_owned();
            let sql = setup_plan::sequence_rights(&table.sql());
            let rights = Step { kind: StepKind::Piece, title, sql, transaction: false, done: false };
            if crate::store::steps::run(client, &rights, None).await.is_err() {
                writeln!(
                    out,
                    "warning: this role may not grant rights on the sequences of {}; who calls walpost.record() needs USAGE on them: GRANT USAGE \
                     ON SEQUENCE ... TO your_application, as their owner",
                    table.sql()
                )?;
            }
        }
        if piece == Piece::Emit {
            let revoke = statement_of(include_str!("../../../sql/124_emit_rights.sql"));
            let title = "rights to emit, taken back from everybody".to_owned();
            let rights = Step { kind: StepKind::Piece, title, sql: revoke, transaction: false, done: false };
            match crate::store::steps::run(client, &rights, None).await {
                Ok(()) => writeln!(
                    out,
                    "note: only who is granted it may publish so: GRANT EXECUTE ON FUNCTION pg_logical_emit_message(boolean, text, text{}) TO \
                     your_application",
                    if catalog::server_version(client).await? >= 170_000 { ", boolean" } else { "" }
                )?,
                Err(_) => writeln!(
                    out,
                    "warning: this role may not take the right to call pg_logical_emit_message from PUBLIC, so everybody who can connect \
                     to the database can publish events"
                )?,
            }
        }
    }
    Ok(())
}
