//! The settings with which Nomad's clients pass a proxy: logins, and those for TLS.

use std::path::Path;
use std::process::Output;
use std::sync::Arc;

use kontiki::runtime::Smol;
use kontiki::tls::Tls;

use super::requests::serve;
use super::{command, run};

fn run_with(directory: &Path, arguments: &str, variables: &[(&str, &str)]) -> Output {
    command(directory, arguments).envs(variables.iter().copied()).output().unwrap()
}

#[test]
fn login_comes_from_the_address_or_else_from_the_variable() {
    let (server, requests) = serve(Arc::new(Smol::new()));
    for (in_address, variable, expected) in [
        ("", "", ""),
        ("", "me:a:b\n", "Basic bWU6YTpi"),
        ("", "me", "Basic bWU6"),
        ("me:a%3Ab@", "", "Basic bWU6YTpi"),
        ("me:a:b@", "you:c", "Basic bWU6YTpi"),
    ] {
        let address = format!("http://{in_address}{}", server.local_address());
        let variables = [("NOMAD_ADDR", address.as_str()), ("NOMAD_HTTP_AUTH", variable)];
        run_with(Path::new("."), "status", &variables);

        let request = requests.try_recv().unwrap();
        let authorization = request.trim_start_matches("GET /v1/kontiki/status").trim();
        assert_eq!(authorization, expected, "{in_address} {variable}");
    }
}

#[test]
fn no_output_contains_the_password() {
    let (server, _requests) = serve(Arc::new(Smol::new()));
    let address = format!("http://me:swordfish@{}", server.local_address());
    let variables = [("NOMAD_ADDR", address.as_str()), ("NOMAD_HTTP_AUTH", "me:swordfish")];
    for arguments in [
        "status".to_owned(),
        "status --help".to_owned(),
        format!("status --address={address}/nomad"),
        format!("status --address={}", address.replace("http:", "https:")),
        format!("status {address}"),
        format!("status --group {address}"),
    ] {
        let Output { stdout, stderr, .. } = run_with(Path::new("."), &arguments, &variables);
        let text = String::from_utf8([stdout, stderr].concat()).unwrap();
        assert!(!text.is_empty() && !text.contains("swordfish"), "{arguments}: {text}");
    }
}

#[test]
fn server_that_requires_a_certificate_is_reached_with_all_settings() {
    let directory = tempfile::tempdir().unwrap();
    let directory = directory.path();
    run(directory, "dev-certs certs n1 n2 --cluster=flags --hosts=localhost").unwrap();
    let tls = Tls::new("flags", directory.join("certs/n1"));
    let (server, requests) = serve(tls.wrap(Arc::new(Smol::new())).unwrap());
    let status = format!("status --address=https://{}", server.local_address());

    let all = [
        ("NOMAD_CAPATH", "certs"),
        ("NOMAD_CLIENT_CERT", "certs/n2/tls.crt"),
        ("NOMAD_CLIENT_KEY", "certs/n2/tls.key"),
        ("NOMAD_TLS_SERVER_NAME", "n1.flags"),
    ];
    let output = run_with(directory, &status, &all);
    assert!(requests.try_recv().is_ok(), "{output:?}");

    let options = "--ca-path=certs --client-cert=certs/n2/tls.crt --client-key=certs/n2/tls.key \
                   --tls-server-name=n1.flags";
    let output = run_with(directory, &format!("{status} {options}"), &[]);
    assert!(requests.try_recv().is_ok(), "{output:?}");

    for omitted in ["NOMAD_CAPATH", "NOMAD_CLIENT_", "NOMAD_CLIENT_KEY", "NOMAD_TLS_SERVER_NAME"] {
        let mut variables = Vec::from(all);
        variables.retain(|(name, _)| !name.starts_with(omitted));
        let output = run_with(directory, &status, &variables);
        assert!(requests.try_recv().is_err(), "{omitted}: {output:?}");
    }

    let unverified = [("NOMAD_CAPATH", "certs"), ("NOMAD_SKIP_VERIFY", "true")];
    let error = String::from_utf8(run_with(directory, &status, &unverified).stderr).unwrap();
    assert!(error.contains("NOMAD_SKIP_VERIFY has no effect"), "{error}");
}
