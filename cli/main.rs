//! The `hearth` binary: the operator CLI.

fn main() -> std::process::ExitCode {
    hearth_cli::main()
}
