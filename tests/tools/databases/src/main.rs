//! Runs `kontiki-sqlite` in real processes under faults, and measures it. `tests/tools`
//! describes the commands.

#![expect(clippy::disallowed_methods, reason = "it controls real processes in real time")]

use kontiki::BoxResult;

mod faults;
mod proxy;
mod rate;
mod server;

fn main() -> BoxResult<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    match &arguments.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["faults"] => faults::run(300 << 20),
        ["faults", mebibytes] => faults::run(mebibytes.parse::<u64>()? << 20),
        ["rate"] => rate::run(),
        ["serve", directory, kept_bytes, listen, own, all @ ..] => smol::block_on(server::serve(
            directory.as_ref(),
            kept_bytes.parse()?,
            [listen, own],
            all,
        )),
        _ => Err("expected `faults [MIB]` or `rate`".into()),
    }
}

/// Returns an address on loopback that is free now.
fn free_address() -> BoxResult<String> {
    Ok(std::net::TcpListener::bind("127.0.0.1:0")?.local_addr()?.to_string())
}
