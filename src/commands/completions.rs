//! `walpost completions`: the script with which a shell completes the command line. It is made from the command line's own
//! description, so it cannot go stale.

use std::io::{self, Write};

use crate::commands::cli::Cli;

#[derive(Clone, Debug, clap::Args)]
pub struct CompletionsArgs {
    /// The shell that reads it
    #[arg(value_name = "SHELL")]
    pub shell: clap_complete::Shell,
}

/// Prints the script of one shell.
pub fn run(args: &CompletionsArgs, out: &mut dyn Write) -> io::Result<()> {
    // The generator panics where it cannot write, and a reader may go away.
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut Cli::command(), env!("CARGO_PKG_NAME"), &mut script);
    out.write_all(&script)
}
