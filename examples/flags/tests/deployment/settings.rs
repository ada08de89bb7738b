//! Options, variables and the file of settings.

use crate::certificates::Authority;
use crate::machine::Machine;
use crate::process::{Request, TOKEN};
use crate::with_timeout;

const FILE: &str = r#"data = "/file"
http = "0.0.0.0:8080"
listen = "0.0.0.0:4647"
single_server = true
"#;
const CONFIG: (&str, &str) = ("FLAGS_CONFIG", "/flags.toml");

#[test]
fn options_override_variables_and_these_the_file() {
    for (options, variable, used) in [
        (&["--data=/option"][..], "/variable", "/option"),
        (&[], "/variable", "/variable"),
        (&[], "", "/file"),
        (&[], " \r\n", "/file"),
    ] {
        let machine = Machine::single();
        machine.write_settings("/flags.toml", FILE);
        let launch = machine.launch(options, &[CONFIG, ("FLAGS_DATA", variable)]);
        with_timeout(async { launch.start().serving().await.terminate().await });
        let created = ["/file", "/option", "/variable"].into_iter();
        assert_eq!(created.filter(|path| machine.path(path).exists()).collect::<Vec<_>>(), [used]);
    }
}

#[test]
fn secrets_have_the_same_precedence() {
    let (value, file) = ("FLAGS_OPERATOR_TOKEN", "FLAGS_OPERATOR_TOKEN_FILE");
    for (options, variables, used) in [
        (&["--operator-token-file=/a"][..], [CONFIG, (value, "b"), (file, "/c")], "a"),
        (&[], [CONFIG, (value, "b"), (file, "/c")], "b"),
        (&[], [CONFIG, (value, ""), (file, "/c")], "c"),
        (&[], [CONFIG, (value, ""), (file, "")], "d"),
    ] {
        let machine = Machine::single();
        machine.write_settings("/flags.toml", &format!("{FILE}operator_token_file = \"/d\""));
        ["a", "c", "d"].iter().for_each(|token| machine.write(&format!("/{token}"), token));
        with_timeout(async {
            let _process = machine.launch(options, &variables).start().serving().await;
            for token in ["a", "b", "c", "d"] {
                let status = members(&machine).token(token).repeat().await.0;
                assert_eq!(status, if token == used { 200 } else { 403 }, "{token}, not {used}");
            }
        });
    }
}

#[test]
fn operators_are_rejected_if_no_token_is_set() {
    let machine = Machine::single();
    machine.write_settings("/flags.toml", FILE);
    let launch = machine.launch(&["--log=info"], &[CONFIG, ("FLAGS_OPERATOR_TOKEN", "")]);
    with_timeout(async {
        let process = launch.start().serving().await;
        assert!(process.log().contains("no operator token is set"));
        assert_eq!(members(&machine).repeat().await.0, 403);
        assert_eq!(members(&machine).token("").repeat().await.0, 403);
    });
}

#[test]
fn files_that_were_saved_on_windows_work() {
    let machine = Machine::single();
    machine.write_settings("/flags.toml", &format!("\u{feff}{}", FILE.replace('\n', "\r\n")));
    machine.write("/token", format!("\u{feff}{TOKEN}\r\n"));
    with_timeout(async {
        let launch = machine.launch(&["--operator-token-file=/token"], &[CONFIG]);
        let process = launch.start().serving().await;
        members(&machine).token(TOKEN).succeed().await;
        assert!(!process.log().contains(TOKEN));
    });
}

#[test]
fn server_with_tls_has_the_name_of_its_certificate() {
    let machine = Machine::single();
    machine.write_settings("/flags.toml", FILE);
    let authority = Authority::new("test").unwrap();
    authority.issue(&machine.path("/tls"), vec!["db-1.flags".to_owned()], 2100).unwrap();
    with_timeout(async {
        let launch = machine.launch(&["--tls=/tls"], &[CONFIG, ("FLAGS_OPERATOR_TOKEN", TOKEN)]);
        let _process = launch.start().serving().await;
        let members = members(&machine).token(TOKEN).succeed().await;
        assert!(members.contains("db-1"), "{members}");
    });
}

#[test]
fn bad_options_and_variables_are_explained() {
    let none = ("FLAGS_LOG", "");
    for (option, variable, message) in [
        ("--clutser=db-1:4647", none, "a similar argument exists: '--cluster'"),
        ("--operator-token=secret", none, "unexpected argument '--operator-token'"),
        ("--drain-seconds=-1", none, "invalid value '-1' for '--drain-seconds"),
        ("--log=loud", none, r#"log is invalid: "loud""#),
        ("--log=info", ("FLAGS_DRAIN_SECONDS", "5s"), r#"FLAGS_DRAIN_SECONDS is invalid: "5s""#),
        ("--log=info", ("FLAGS_SINGLE_SERVER", "yes"), r#"FLAGS_SINGLE_SERVER is invalid: "yes""#),
        ("--log=info", ("FLAGS_SINGLE_SERVER", "false"), "set either --cluster"),
        ("--log=info", ("FLAGS_CLUSTER", "db-1:4647"), "set either --cluster"),
        ("--log=info", ("FLAGS_JOIN_SECRET", "short"), "16 bytes"),
        ("--log=info", ("FLAGS_SECRET", "short"), "16 random bytes"),
        ("--secret-file=/missing", none, "missing: No such file"),
        ("--advertise=192.0.2.1:4647", none, "needs a decision"),
        ("--config=/missing.toml", none, "missing.toml: No such file"),
        ("--join-secret-file=/missing", none, "missing: No such file"),
        ("--join-secret-file=/empty", none, "empty is empty"),
        ("--operator-token-file=/two", none, "the operator token is invalid: it must be one line"),
        ("--operator-token-file=/comment", none, "without a comment"),
        ("--witness-token-file=/two", none, "the witness token is invalid"),
        ("--witness=", none, "the setting `witness` is empty"),
        ("--tls=/missing", none, "missing/"),
        ("--http=no-port", none, r#"http is invalid: "no-port""#),
        // No machine has this address, so the test could never open a port.
        ("--http=192.0.2.1:80", none, "other machines can reach 192.0.2.1:80"),
    ] {
        let log = failure(FILE, option, variable);
        assert!(log.contains(message), "{option} {variable:?}: {log}");
    }
}

#[test]
fn bad_files_are_explained() {
    for (file, messages) in [
        (format!("{FILE}clutser = []"), ["line 5", "unknown field `clutser`"]),
        (format!("{FILE}config = 'other.toml'"), ["line 5", "unknown field `config`"]),
        (format!("{FILE}drain_seconds = 'ten'"), ["drain_seconds", "invalid type"]),
        (format!("{FILE}tls = "), ["flags.toml is invalid", "line 5"]),
        (FILE.replace("data = ", "# "), ["no data directory is set", "FLAGS_DATA"]),
        (FILE.replace("/file", ""), ["the setting `data` is empty", "give it a value"]),
        (format!("{FILE}tls = ' '"), ["the setting `tls` is empty", "or remove it"]),
        (format!("{FILE}require_marker_file = ''"), ["`require_marker_file` is empty", "remove"]),
    ] {
        let log = failure(&file, "--log=info", CONFIG);
        assert!(messages.iter().all(|message| log.contains(message)), "{file}: {log}");
    }
}

/// Checks that the program fails without a panic, and returns its log.
fn failure(file: &str, option: &str, variable: (&str, &str)) -> String {
    let (machine, mut log) = (Machine::single(), String::new());
    machine.write_settings("/flags.toml", file);
    machine.write("/empty", "\n");
    machine.write("/two", "# The operators\nsecret\n");
    machine.write("/comment", "secret # of the operators\n");
    with_timeout(async {
        let mut process = machine.launch(&[option], &[CONFIG, variable]).start();
        assert!(matches!(process.exit_code().await, Some(1 | 2)), "{option}");
        log = process.log();
    });
    log
}

fn members(machine: &Machine) -> Request {
    Request::new(&machine.address(8080), "/v1/operator/raft/configuration")
}
