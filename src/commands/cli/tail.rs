//! The arguments of `walpost tail`.

use clap::Args;

#[derive(Clone, Debug, Default, Args)]
pub struct TailArgs {
    /// End after so many messages
    #[arg(short = 'n', long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub messages: Option<u64>,
    /// End after so many seconds
    #[arg(long, value_name = "N", default_value_t = 600, value_parser = clap::value_parser!(u64).range(1..))]
    pub seconds: u64,
    /// End when the server keeps more than so many MiB of log for this
    #[arg(long, value_name = "MIB", default_value_t = 256, value_parser = clap::value_parser!(u64).range(1..=1 << 30))]
    pub max_wal: u64,
    /// Do not print the messages, but at the end which of them the polling relay has not marked as published, and the reverse
    #[arg(long, conflicts_with = "messages")]
    pub compare: bool,
    /// Print JSON, an object a line
    #[arg(long)]
    pub json: bool,
}
