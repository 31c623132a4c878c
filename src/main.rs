//! Parses the command line, runs the command, and exits with its code.

use walpost::commands::cli::ParsedArguments;
use walpost::commands::{self, exit};
use walpost::shutdown::leave;

use walpost::failure::FailureKind;

mod allocator;

fn main() {
    allocator::configure();
    let cli = ParsedArguments::parse();
    exit_on_panic();
    leave(commands::execute(&cli))
}

/// Makes a panic on any thread exit the process, because a partly failed relay must not continue.
fn exit_on_panic() {
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        report(panic);
        leave(exit::code(FailureKind::Bug));
    }));
}
