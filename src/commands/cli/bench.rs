//! The flags of `walpost bench`.

use clap::Args;

#[derive(Clone, Debug, Args)]
pub struct BenchArgs {
    /// Rows of the backlog; 0 leaves it out
    #[arg(long, value_name = "N", default_value_t = 200_000, value_parser = clap::value_parser!(u32).range(..=1_000_000_000))]
    pub rows: u32,
    /// Rows of the backlog in one transaction
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub rows_per_commit: u32,
    /// Bytes of a payload, about
    #[arg(long, value_name = "BYTES", default_value_t = 250, value_parser = clap::value_parser!(u32).range(1..=10_000_000))]
    pub payload_bytes: u32,
    /// Different keys
    #[arg(long, value_name = "N", default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(1..))]
    pub keys: u32,
    /// Commits a second of the steady load, one row each; 0 leaves it out
    #[arg(long, value_name = "N", default_value_t = 1_000, value_parser = clap::value_parser!(u32).range(..=1_000_000))]
    pub rate: u32,
    /// Seconds of the steady load, after three that do not count
    #[arg(long, value_name = "S", default_value_t = 30, value_parser = clap::value_parser!(u32).range(1..=86_400))]
    pub seconds: u32,
    /// Connections that write the steady load
    #[arg(long, value_name = "N", default_value_t = 16, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    pub writers: u32,
    /// Partitions of the scratch topic; topics.create wins where it has a number
    #[arg(long, value_name = "N", default_value_t = 8, value_parser = clap::value_parser!(u16).range(1..))]
    pub partitions: u16,
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}
