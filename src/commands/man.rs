//! `walpost man`: manual pages, one for walpost and one for each command, made from the command line's own description.

use std::io::{self, Write};
use std::path::Path;

use clap_mangen::Man;

use crate::commands::cli::{Cli, ManArgs, exit};

/// Prints the page that was asked for, or writes all of them to a folder. Returns the exit code.
pub fn run(args: &ManArgs, out: &mut dyn Write, err: &mut dyn Write) -> io::Result<u8> {
    let mut manual = Cli::manual().disable_help_subcommand(true);
    // Gives each command its full name.
    manual.build();
    if let Some(folder) = &args.folder {
        return match write_all(&manual, folder) {
            Ok(()) => Ok(exit::DONE),
            Err(error) => {
                writeln!(err, "walpost: the manual pages cannot be written to {}: {error}", folder.display())?;
                Ok(exit::TEMPORARY)
            }
        };
    }
    let mut command = &manual;
    for name in &args.command {
        let Some(below) = command.find_subcommand(name) else {
            writeln!(err, "walpost: there is no command `{}`; `walpost --help` lists them", args.command.join(" "))?;
            return Ok(exit::USAGE);
        };
        command = below;
    }
    out.write_all(&page(command)?.1)?;
    Ok(exit::DONE)
}

fn write_all(command: &clap::Command, folder: &Path) -> io::Result<()> {
    std::fs::create_dir_all(folder)?;
    let (name, text) = page(command)?;
    std::fs::write(folder.join(name), text)?;
    command.get_subcommands().try_for_each(|below| write_all(below, folder))
}

/// The name of the file, such as `walpost-run.1`, and what is in it.
fn page(command: &clap::Command) -> io::Result<(String, Vec<u8>)> {
    let source = concat!(env!("CARGO_PKG_NAME"), " ", env!("CARGO_PKG_VERSION"));
    let man = Man::new(command.clone()).source(source).manual("walpost");
    let mut text = Vec::new();
    man.render(&mut text)?;
    Ok((man.get_filename(), text))
}
