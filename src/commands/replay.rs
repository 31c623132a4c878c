//! `walpost replay` publishes selected rows again, in approximate commit order and with the header `origin: replay`.
//!
//! Rows go to their own topics only while no relay streams, and together with all later rows that have the same keys.
//! Old records of a key are thus never mixed with new ones, and the last record is the latest event. A replay to
//! another topic needs neither restriction.

use std::io::Write;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use serde_json::json;
use tokio::time::{Instant, sleep_until};

use crate::catalog;
use crate::commands::Console;
use crate::commands::progress::bar;
use crate::commands::relay_settings::{self, NO_EVIDENCE};
use crate::config::{OnPoison, Settings};
use crate::failure::{Failure, FailureKind, Fallible};
use crate::kafka::KafkaSink;
use crate::message::router::{Router, TableReadingCommand, check_topic_name};
use crate::operations::{connect, outbox, shards};
use crate::postgres::SqlSession;
use crate::relay::receipts::ReceiptPolicy;
use crate::relay::shutdown::Shutdown;
use crate::relay::table_publisher::{RowCounts, TablePublisher, ValidatedTable};
use crate::store::checkpoint;
use crate::store::parked::recognition::ParkedRows;
use crate::table::evidence::InspectedOutbox;
use crate::table::reader::TableReader;
use crate::table::recovery;
use crate::table::replay::{self, ReplayFilter, ReplayFilterError, RowsToReplay, SkippedRowCounts};
use crate::units::counted;

mod slot_lock;

use slot_lock::SlotLock;

/// The name of this command in `pg_stat_activity`, and as the holder of the slot.
const APPLICATION_NAME: &str = "walpost replay";
const KAFKA_WITHIN: Duration = Duration::from_secs(30);
/// The number of rows that are confirmed together. An interrupted replay duplicates at most this many.
const BATCH_ROWS: usize = 5_000;

/// The arguments of `walpost replay`.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct ReplayArgs {
    /// Select rows created at or after this time, in any format that Postgres accepts, such as 2026-12-01T08:00Z
    #[arg(long, value_name = "TIME")]
    pub since: Option<String>,
    /// Select rows created before this time
    #[arg(long, value_name = "TIME")]
    pub until: Option<String>,
    /// Select rows whose id is in this range, such as 100..200
    #[arg(long, value_name = "FIRST..LAST", value_parser = ids)]
    pub ids: Option<(i64, i64)>,
    /// Select rows with this aggregate_type
    #[arg(long = "type", value_name = "TYPE")]
    pub aggregate_type: Option<String>,
    /// Select rows with this aggregate_id; can be repeated
    #[arg(long = "key", value_name = "ID")]
    pub aggregate_ids: Vec<String>,
    /// Select the row with this message_id; can be repeated
    #[arg(long = "message", value_name = "ID")]
    pub message_ids: Vec<String>,
    /// Select every row of the table
    #[arg(long, conflicts_with_all = ["since", "until", "ids", "aggregate_type", "aggregate_ids", "message_ids"])]
    pub all: bool,
    /// Replay rows of this table, if the relay has several [default: postgres.table]
    #[arg(long, value_name = "TABLE")]
    pub in_table: Option<String>,
    /// Publish only the selected rows, and send them all to this topic; the relay can keep running
    #[arg(long, value_name = "TOPIC")]
    pub to: Option<String>,
    /// Maximum number of rows to publish per second
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub rate: Option<u32>,
    /// Resume an interrupted replay after the row with this id
    #[arg(long, value_name = "ID")]
    pub after: Option<String>,
    /// Count the rows without publishing them
    #[arg(long)]
    pub dry_run: bool,
    /// Do not ask for confirmation
    #[arg(long)]
    pub yes: bool,
    /// Print the result as JSON
    #[arg(long)]
    pub json: bool,
}

fn ids(text: &str) -> Result<(i64, i64), &'static str> {
    const FORM: &str = "expected two integers, such as 100..200";
    let (first, last) = text.split_once("..").ok_or(FORM)?;
    let number = |text: &str| text.trim().parse::<i64>().map_err(|_| FORM);
    let first = number(first)?;
    let last = number(last)?;
    if first <= last { Ok((first, last)) } else { Err("the first id must not be greater than the last") }
}

impl ReplayArgs {
    fn choice(&self) -> ReplayFilter {
        let ReplayArgs { since, until, ids, aggregate_type, aggregate_ids, message_ids, .. } = self.clone();
        ReplayFilter { since, until, ids, aggregate_type, aggregate_ids, message_ids }
    }

    pub async fn run(&self, config: &Settings, console: &mut Console<'_>) -> Fallible {
        if self.choice() == ReplayFilter::default() && !self.all {
            let remedy = "use --since, --until, --ids, --type, --key, --message or --all";
            return Err(Failure::new(FailureKind::Usage, "no rows are selected", remedy));
        }
        if let Some(topic) = &self.to {
            check_topic_name(topic.as_bytes()).map_err(|why| {
                Failure::new(FailureKind::Usage, format!("--to {topic:?} is not a valid topic name: {why}"), "")
            })?;
        }
        run(config, self, console).await
    }
}

async fn run(config: &Settings, args: &ReplayArgs, out: &mut Console<'_>) -> Fallible {
    let mut shutdown = Shutdown::on_signals().map_err(Failure::signals)?;
    let (connector, session) = connect::postgres(config, APPLICATION_NAME).await?;
    let config = &relay_settings::follow(&session, config, NO_EVIDENCE, args.json, out).await?;
    let config = match &args.in_table {
        Some(table) => &config.named(table).ok_or_else(|| Failure::unknown_table(table))?,
        None => &config.named(&config.main.name).ok_or_else(|| {
            Failure::new(
                FailureKind::Usage,
                "postgres.table does not name one existing table",
                "select a table with --in-table",
            )
        })?,
    };
    outbox::require_id_header(config)?;
    let outbox = outbox::find(&session, config).await?;
    let table = &outbox.table;
    // The rows are read with `row_security = off`, which Postgres rejects even if a policy allows every row.
    if table.row_security {
        let reason = format!("row security may hide rows of {} from this role", table.sql());
        return Err(Failure::new(FailureKind::NotPermitted, reason, "as a superuser run ALTER ROLE ... BYPASSRLS"));
    }
    let to_own_topics = args.to.is_none();
    let scope = match to_own_topics {
        true => Some(Router::of_table(config)?.ordering_scope_sql(&table.relation(), &outbox.mapping)?),
        false => None,
    };
    let mut rows = choose(args, &session, &outbox, scope.as_deref()).await?;
    if args.dry_run || !args.yes {
        let is_done = args.dry_run || rows.ids.is_empty();
        if is_done && args.json {
            let report = json!({ "published": 0, "would_publish": rows.ids.len(), "left_out": rows.left_out });
            return Ok(writeln!(out, "{report:#}")?);
        }
        let with = if to_own_topics { ", including all later rows with the same keys" } else { "" };
        out.dialog(args.json, |out| {
            writeln!(out, "{} of {}{with}", counted(rows.ids.len() as u64, "row"), table.sql())?;
            print_left_out(rows.left_out, &RowCounts::default(), out)?;
            if is_done { Ok(()) } else { out.confirm("yes", "publish them again") }
        })?;
        if is_done {
            return Ok(writeln!(out, "this command has published nothing; `walpost find` shows what is in Kafka")?);
        }
    }
    let mut lock = None;
    if to_own_topics {
        let recorded = catalog::recorded_table(&session, config).await?;
        lock = Some(SlotLock::acquire(&config.outbox, &connector, &session, &recorded).await?);
        // No relay can publish from now on, but one may have published more rows since they were counted.
        rows = choose(args, &session, &outbox, scope.as_deref()).await?;
    }

    let version = session.server_version();
    // The publications of all shards include the same columns.
    let shards = shards::of(&session, &config.outbox.with_all_shards()).await?;
    let name = &shards.first().unwrap_or(&config.outbox).postgres.publication;
    let publication = catalog::publication(&session, version, name, Some(table)).await?;
    let missing = format!("there is no publication {name}");
    let publication = publication.ok_or(Failure::new(FailureKind::Configuration, missing, "run `walpost setup`"))?;
    let columns = recovery::columns(&session, table.oid).await?;
    let relation = Arc::new(recovery::streamed_relation(table, &columns, &publication, version));
    // A row that was unsendable before is not in Kafka, and should not stop the replay.
    let on_poison = match config.on_poison {
        OnPoison::Park | OnPoison::Stop => OnPoison::Skip,
        policy => policy,
    };
    let replaying = config.outbox.with_settings(|settings| {
        settings.read_back = false;
        settings.on_poison = on_poison;
    });
    let config = replaying.for_table(&config.listed);
    let mut sink = KafkaSink::start(replaying.settings())?;
    let cluster = connect::kafka_cluster_id(&mut sink, KAFKA_WITHIN).await?;
    let mut source = ValidatedTable::new(&config, table, &relation)?;
    let mut publisher = TablePublisher::new(TableReadingCommand::Replay);
    publisher.to = args.to.as_deref().map(Arc::from);
    let slots: Vec<String> = shards.iter().map(|shard| shard.postgres.slot.clone()).collect();
    publisher.parked_rows = ParkedRows::read(&session, &slots).await?;
    let mut reader = TableReader::connect(&connector, APPLICATION_NAME).await?;
    if to_own_topics && is_relays_cluster(&session, shards.first().unwrap_or(&replaying), &cluster).await? {
        let policy = ReceiptPolicy::read(&session, &config, table, publication.row_filter()).await?;
        publisher.keep_receipts(&session, &config, vec![Arc::new(policy)]).await?;
    }

    let ids = &rows.ids;
    let progress = bar("replayed", ids.len() as u64);
    let step = args.rate.map_or(BATCH_ROWS, |rate| BATCH_ROWS.min(rate as usize));
    let mut after = args.after.clone().or_else(|| rows.before_first());
    for ids in ids.chunks(step) {
        let due =
            args.rate.map(|rate| Instant::now() + Duration::from_secs(1).mul_f64(ids.len() as f64 / f64::from(rate)));
        reader.begin().await?;
        let select = rows.select(table, &relation, ids);
        reader.open(&select, relation.clone()).await?;
        let publishing = publisher.publish(&mut source, &mut reader, &mut sink);
        unless_stopped(async { Ok(publishing.await?) }, &mut shutdown, &mut lock, after.as_deref()).await?;
        reader.end().await?;
        after = ids.last().cloned();
        progress.inc(ids.len() as u64);
        if let Some(due) = due {
            unless_stopped(sleep_until(due).map(Ok), &mut shutdown, &mut lock, after.as_deref()).await?;
        }
    }
    progress.finish_and_clear();
    if let Some(lock) = &lock {
        lock.sign_off(&session).await;
    }
    let tally = &publisher.tally;
    rows.left_out.parked += tally.parked;
    if tally.in_own_topic > 0 {
        tracing::warn!(
            "{} skipped, because --to names their own topic, where they would be mixed with newer records; omit --to, \
             and stop the relay",
            counted(tally.in_own_topic, "row")
        );
    }
    if args.json {
        let mut report = json!({ "published": tally.rows, "skipped": tally.skipped, "last_id": tally.last_id });
        report["left_out"] = json!(rows.left_out);
        report["left_out"]["in_own_topic"] = tally.in_own_topic.into();
        report["left_out"]["dead_letter"] = tally.set_aside.into();
        return Ok(writeln!(out, "{report:#}")?);
    }
    let SkippedRowCounts { parked, discarded, filtered } = rows.left_out;
    let left_out = parked + discarded + filtered + tally.skipped + tally.in_own_topic + tally.set_aside;
    writeln!(out, "{} published, {left_out} skipped", counted(tally.rows, "row"))?;
    print_left_out(rows.left_out, tally, out)?;
    if tally.early > 0 {
        writeln!(out, "warning: {} published although available_at lies in the future", counted(tally.early, "row"))?;
    }
    Ok(())
}

/// Returns false if the relay publishes to another Kafka cluster. A record here is then no evidence for cleanup.
async fn is_relays_cluster(session: &SqlSession, config: &Settings, cluster: &str) -> Fallible<bool> {
    let recorded = checkpoint::read(session, &config.postgres.slot).await?.and_then(|it| it.kafka_cluster_id);
    let Some(relays) = recorded.filter(|recorded| recorded != cluster) else { return Ok(true) };
    tracing::warn!(
        "the rows go to the Kafka cluster {cluster} instead of the relay's, {relays}, so cleanup ignores them"
    );
    Ok(false)
}

fn print_left_out(rows: SkippedRowCounts, tally: &RowCounts, out: &mut Console<'_>) -> Fallible {
    let reasons = [
        (rows.parked, "parked (`walpost parked list`)"),
        (rows.discarded, "discarded after they were parked"),
        (rows.filtered, "excluded by the publication"),
        (tally.skipped, "unsendable, or excluded by the settings (see walpost's log)"),
        (tally.set_aside, "sent to the dead-letter topic"),
        (tally.in_own_topic, "--to names their own topic"),
    ];
    for (count, reason) in reasons.into_iter().filter(|(count, _)| *count > 0) {
        writeln!(out, "  {} skipped: {reason}", counted(count, "row"))?;
    }
    Ok(())
}

async fn choose(
    args: &ReplayArgs,
    session: &SqlSession,
    outbox: &InspectedOutbox,
    scope: Option<&str>,
) -> Fallible<RowsToReplay> {
    let mut rows = replay::rows(session, outbox, &args.choice(), scope).await?;
    // If the first batch was interrupted, `--after` is the id before the first selected row.
    if let Some(id) = args.after.as_deref().filter(|_| args.after != rows.before_first())
        && !rows.resume_after(id)
    {
        let reason = format!("the row with id {id} is not selected, and the selected rows are not ordered by id");
        return Err(Failure::new(
            FailureKind::Usage,
            reason,
            "omit --after, or select the remaining rows with --since",
        ));
    }
    Ok(rows)
}

/// Runs one step of the replay. If it fails or is interrupted, the error tells the user to resume after the id `after`.
async fn unless_stopped(
    step: impl Future<Output = Fallible>,
    shutdown: &mut Shutdown,
    lock: &mut Option<SlotLock>,
    after: Option<&str>,
) -> Fallible {
    let (rows, remedy) = match after {
        Some(id) => (format!("rows after id {id}"), format!("to resume, pass `--after {id}` with the same selection")),
        None => ("rows".to_owned(), "run this command again".to_owned()),
    };
    let reason = |reason| Err(Failure::new(FailureKind::Temporary, reason, ""));
    let result = tokio::select! {
        biased;
        () = shutdown.asked() => reason("interrupted"),
        () = SlotLock::lost(lock) => reason("the connection that held the slot was lost, so a relay may be streaming; \
            stop that relay"),
        result = step => result.map_err(|error| error.context(format!("not all {rows} were published"))),
    };
    result.map_err(|error| Failure::new(error.kind(), error.to_string(), remedy))
}

impl From<ReplayFilterError> for Failure {
    fn from(error: ReplayFilterError) -> Failure {
        let code = match &error {
            // Postgres could not parse a time.
            ReplayFilterError::Read(error) if error.sqlstate().is_some_and(|code| code.starts_with("22")) => {
                FailureKind::Usage
            }
            ReplayFilterError::Read(error) => FailureKind::of_sqlstate(error.sqlstate()),
            _ => FailureKind::Configuration,
        };
        Failure::caused_by(code, error)
    }
}
