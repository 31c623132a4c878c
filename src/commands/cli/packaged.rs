//! What packages ship beside the binary, printed by the binary itself: completions for shells, and manual pages.

use std::path::PathBuf;

use clap::Args;
use clap_complete::Shell;

#[derive(Clone, Debug, Args)]
pub struct CompletionsArgs {
    /// The shell that reads it
    #[arg(value_name = "SHELL")]
    pub shell: Shell,
}

#[derive(Clone, Debug, Default, Args)]
pub struct ManArgs {
    /// The command whose page is printed, such as `run` or `parked retry`; none: the page of walpost itself
    #[arg(value_name = "COMMAND", conflicts_with = "folder")]
    pub command: Vec<String>,
    /// Write every page to this folder, which is made if it is missing
    #[arg(long, value_name = "FOLDER")]
    pub folder: Option<PathBuf>,
}
