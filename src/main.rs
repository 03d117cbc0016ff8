//! The `dynamomini` program. It parses the arguments, runs the subcommand and sets the exit status. Everything else is
//! in the crate `cli`.

use std::process::ExitCode;

use dynamomini_cli::Cli;
use mimalloc::MiMalloc;

/// Uses mimalloc, because requests make many allocations, and memory is often freed by a different thread than the one
/// that allocated it.
#[global_allocator]
static ALLOCATOR: MiMalloc = MiMalloc;

fn main() -> ExitCode {
    match Cli::read().run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            failure.print();
            failure.exit_code()
        }
    }
}
