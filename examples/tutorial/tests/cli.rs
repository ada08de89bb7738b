//! The CLI, which the tests of the tutorial run.

fn main() -> std::process::ExitCode {
    kontiki_cli::main()
}
