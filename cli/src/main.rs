//! The command-line tool of kontiki.

fn main() -> std::process::ExitCode {
    kontiki_cli::main()
}
