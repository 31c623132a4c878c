//! The arguments of `walpost backfill`.

use clap::Args;

#[derive(Clone, Debug, Default, Args)]
pub struct BackfillArgs {
    /// The rows whose published_at is null
    #[arg(long, required = true)]
    pub where_unpublished: bool,
    /// Show what would be published, and change nothing
    #[arg(long)]
    pub dry_run: bool,
    /// Do not ask
    #[arg(long)]
    pub yes: bool,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}
