//! `walpost completions` prints a shell completion script, which is generated from the definition of the command line.

use std::io::{self, Write};

use crate::commands::cli::ParsedArguments;

/// The arguments of `walpost completions`.
#[derive(Clone, Debug, clap::Args)]
pub struct CompletionsArgs {
    /// The shell for which to print the script
    #[arg(value_name = "SHELL")]
    pub shell: clap_complete::Shell,
}

/// Prints the script for one shell.
pub(crate) fn run(args: &CompletionsArgs, out: &mut dyn Write) -> io::Result<()> {
    // The generator panics if a write fails, for example on a closed pipe, so it writes to a buffer.
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut ParsedArguments::command(), env!("CARGO_PKG_NAME"), &mut script);
    out.write_all(&script)
}
