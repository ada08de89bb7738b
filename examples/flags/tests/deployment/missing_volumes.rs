//! The guards against servers that start without their data.

use std::process::Command;

use crate::cluster::{self, Server};
use crate::kubernetes::run_pod;
use crate::machine::Machine;
use crate::process::{Launch, Process, Request};
use crate::{repository, with_timeout};

#[test]
fn start_needs_the_marker_file_and_never_creates_it() {
    let machine = Machine::single();
    let option = "--require-marker-file=mounted";
    let variable = ("FLAGS_REQUIRE_MARKER_FILE", "mounted");
    let guarded = each_source(&machine, option, variable, "require_marker_file = 'mounted'");
    with_timeout(async {
        for launch in &guarded {
            check_refusal(launch, "mounted is missing").await;
            assert!(!machine.path("/data").exists());
        }

        machine.write("/data/mounted", "");
        guarded[0].start().serving().await.terminate().await;
    });
}

#[test]
fn pods_form_a_cluster_only_with_the_permit() {
    if !is_in_own_network("missing_volumes::pods_form_a_cluster_only_with_the_permit") {
        return;
    }
    let machines = Machine::network((0..3).map(|n| format!("flags-{n}.flags")));
    let mut pods = Vec::from_iter(machines.iter().map(run_pod));
    for pod in &mut pods {
        // As in the image. On loopback, a cluster needs no permit.
        pod.launch.arguments.push(format!("--listen={}", pod.peer.replace("127.0.0.1", "0.0.0.0")));
    }

    let flag = Request::new(&pods[0].http, "/flags/dark-mode");
    with_timeout(async {
        let processes = start_waiting(&pods).await;
        machines[0].write(&format!("{}/new-cluster", directory_of_the_guide()), "");
        for pod in &pods {
            pod.ready.succeed().await;
        }
        flag.clone().put("true").succeed().await;
        stop(processes).await;

        // All pods get empty volumes.
        for pod in &pods {
            std::fs::rename(&pod.volume, pod.volume.with_extension("detached")).unwrap();
        }
        stop(start_waiting(&pods).await).await;

        for pod in &pods {
            std::fs::remove_dir_all(&pod.volume).unwrap();
            std::fs::rename(pod.volume.with_extension("detached"), &pod.volume).unwrap();
        }
        let _processes = cluster::start(&pods).await;
        assert_eq!(flag.succeed().await, "true");
    });
}

/// Returns `true` in a network namespace of its own. Elsewhere, runs `test` again in one.
fn is_in_own_network(test: &str) -> bool {
    const INSIDE: &str = "TEST_HAS_OWN_NETWORK";
    if std::env::var_os(INSIDE).is_some() {
        return true;
    }

    let unshare = |script: &str| {
        let mut command = Command::new("unshare");
        command.args(["--map-root-user", "--net", "sh", "-c"]);
        command.arg(format!("ip link set lo up && {script}"));
        command
    };
    if !unshare("true").output().is_ok_and(|output| output.status.success()) {
        eprintln!("skipped: a network of its own needs `unshare`, `ip` and user namespaces");
        return false;
    }

    let mut again = unshare(r#"exec "$0" --exact "$1""#);
    again.arg(std::env::current_exe().unwrap()).arg(test).env(INSIDE, "1");
    let output = again.output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(text.contains("1 passed"), "{text}");
    false
}

/// Returns three launches of a single server: with an option, a variable, and a line in its file.
fn each_source(machine: &Machine, option: &str, variable: (&str, &str), line: &str) -> [Launch; 3] {
    let common =
        [("FLAGS_DATA", "/data"), ("FLAGS_HTTP", "0.0.0.0:8080"), ("FLAGS_LISTEN", "0.0.0.0:4647")];
    machine.write("/flags.toml", line);
    [
        machine.launch(&["--single-server", option], &common),
        machine.launch(&["--single-server"], &[&common[..], &[variable]].concat()),
        machine.launch(&["--single-server", "--config=/flags.toml"], &common),
    ]
}

async fn check_refusal(launch: &Launch, reason: &str) {
    let mut process = launch.start();
    process.logs(reason).await;
    assert_eq!(process.exit_code().await, Some(1));
}

/// Returns the directory in which the guide creates the permit.
fn directory_of_the_guide() -> String {
    let page = std::fs::read_to_string(repository().join("docs/guide/deployment.md")).unwrap();
    let command = "kubectl exec flags-0 -- kontiki data init ";
    page.lines().find_map(|line| line.strip_prefix(command)).unwrap().to_owned()
}

/// Starts the pods, and checks that they wait for a permit.
async fn start_waiting(pods: &[Server]) -> Vec<Process> {
    let mut processes = cluster::start(pods).await;
    for (process, pod) in processes.iter_mut().zip(pods) {
        process.logs("create the permit").await;
        assert_eq!(pod.ready.send().await.0, 503);
    }
    processes
}

async fn stop(processes: Vec<Process>) {
    for process in processes {
        process.terminate().await;
    }
}
