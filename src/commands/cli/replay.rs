//! The arguments of `walpost replay`.

use clap::Args;

#[derive(Clone, Debug, Default, Args)]
pub struct ReplayArgs {
    /// Rows created at this time or later, as Postgres reads a time: 2026-12-01T08:00Z
    #[arg(long, value_name = "TIME")]
    pub since: Option<String>,
    /// Rows created before this time
    #[arg(long, value_name = "TIME")]
    pub until: Option<String>,
    /// Rows with these ids, such as 100..200
    #[arg(long, value_name = "FIRST..LAST", value_parser = ids)]
    pub ids: Option<(i64, i64)>,
    /// Rows of this aggregate_type
    #[arg(long = "type", value_name = "TYPE")]
    pub aggregate_type: Option<String>,
    /// Rows of this aggregate_id; may be given again
    #[arg(long = "key", value_name = "ID")]
    pub aggregate_ids: Vec<String>,
    /// The row of this message_id; may be given again
    #[arg(long = "message", value_name = "ID")]
    pub message_ids: Vec<String>,
    /// Every row that is in Kafka
    #[arg(long, conflicts_with_all = ["since", "until", "ids", "aggregate_type", "aggregate_ids", "message_ids"])]
    pub all: bool,
    /// Of several tables (`[tables]` in the settings), the one whose rows are meant; else postgres.table
    #[arg(long, value_name = "TABLE")]
    pub in_table: Option<String>,
    /// To this topic, whatever the rows say, and only the rows that were asked for; relays may run
    #[arg(long, value_name = "TOPIC")]
    pub to: Option<String>,
    /// At most so many rows a second
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub rate: Option<u32>,
    /// Go on after this row's id, where an earlier replay ended
    #[arg(long, value_name = "ID")]
    pub after: Option<i64>,
    /// Count, and publish nothing
    #[arg(long)]
    pub dry_run: bool,
    /// Do not ask
    #[arg(long)]
    pub yes: bool,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

fn ids(text: &str) -> Result<(i64, i64), &'static str> {
    const FORM: &str = "write two whole numbers, such as 100..200";
    let (first, last) = text.split_once("..").ok_or(FORM)?;
    let number = |text: &str| text.trim().parse::<i64>().map_err(|_| FORM);
    let (first, last) = (number(first)?, number(last)?);
    if first <= last { Ok((first, last)) } else { Err("the first id must not be above the last") }
}
