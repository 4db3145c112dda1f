//! The `hearth` program: the command line for operators.

fn main() -> std::process::ExitCode {
    hearth_cli::main()
}
