//! The arguments of `walpost prune`.

use std::time::Duration;

use clap::Args;

use crate::config::duration;

#[derive(Clone, Debug, Args)]
pub struct PruneArgs {
    /// Only rows that were created so long ago, such as 7d or 12h [default: prune.older_than]
    #[arg(long, value_name = "AGE", value_parser = duration)]
    pub older_than: Option<Duration>,
    /// Of several tables (`[tables]` in the settings), the one that is meant; else each that has an age in the settings
    #[arg(long, value_name = "TABLE")]
    pub in_table: Option<String>,
    /// Also rows that were there before walpost, or that a gap may have cost: nobody knows whether they were published
    #[arg(long)]
    pub include_earlier: bool,
    /// Between two deletions of a few thousand rows
    #[arg(long, value_name = "TIME", default_value = "100ms", value_parser = duration)]
    pub pause: Duration,
    /// Count, and delete nothing
    #[arg(long)]
    pub dry_run: bool,
    /// Do not ask
    #[arg(long)]
    pub yes: bool,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

#[derive(Clone, Debug, Default, Args)]
pub struct HandBackArgs {
    /// Do not ask
    #[arg(long)]
    pub yes: bool,
}
