//! `walpost man` generates the manual pages for walpost and each command from the definition of the command line.

use std::io::{self, Write};
use std::path::{Path, PathBuf};

use clap_mangen::Man;

use crate::commands::cli::ParsedArguments;
use crate::failure::{Failure, FailureKind, Fallible};

/// The arguments of `walpost man`.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct ManArgs {
    /// The command whose page to print, such as `run` or `parked retry` [default: the page walpost(1)]
    #[arg(value_name = "COMMAND", conflicts_with = "folder")]
    pub command: Vec<String>,
    /// Write all pages to this directory, which is created if necessary
    #[arg(long, value_name = "FOLDER")]
    pub folder: Option<PathBuf>,
}

/// Prints the requested page, or writes all pages to a directory.
pub(crate) fn run(args: &ManArgs, out: &mut dyn Write) -> Fallible {
    let mut manual = ParsedArguments::manual().disable_help_subcommand(true);
    // Building the definition gives each command its full name.
    manual.build();
    if let Some(folder) = &args.folder {
        let what = format!("cannot write the manual pages to {}", folder.display());
        return write_all(&manual, folder)
            .map_err(|error| Failure::caused_by(FailureKind::Temporary, error).context(what));
    }
    let Some(command) = args.command.iter().try_fold(&manual, |command, name| command.find_subcommand(name)) else {
        let reason = format!("there is no command `{}`", args.command.join(" "));
        return Err(Failure::new(FailureKind::Usage, reason, "`walpost --help` lists the commands"));
    };
    Ok(out.write_all(&page(command)?.1)?)
}

fn write_all(command: &clap::Command, folder: &Path) -> io::Result<()> {
    std::fs::create_dir_all(folder)?;
    let (name, text) = page(command)?;
    std::fs::write(folder.join(name), text)?;
    command.get_subcommands().try_for_each(|below| write_all(below, folder))
}

/// Returns the file name of a page, such as `walpost-run.1`, and its contents.
fn page(command: &clap::Command) -> io::Result<(String, Vec<u8>)> {
    let source = concat!(env!("CARGO_PKG_NAME"), " ", env!("CARGO_PKG_VERSION"));
    let man = Man::new(command.clone()).source(source).manual("walpost");
    let mut text = Vec::new();
    man.render(&mut text)?;
    Ok((man.get_filename(), text))
}
