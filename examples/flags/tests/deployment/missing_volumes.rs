//! The guards against servers that start without their data.

use crate::cluster::{self, Server};
use crate::kubernetes::run_pod;
use crate::machine::Machine;
use crate::process::{Launch, Process, Request};
use crate::{deployed, repository, with_timeout};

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
fn server_that_must_not_form_a_cluster_starts_only_with_data() {
    let machine = Machine::single();
    let option = "--never-form-cluster";
    let variable = ("FLAGS_NEVER_FORM_CLUSTER", "true");
    let guarded = each_source(&machine, option, variable, "never_form_cluster = true");
    with_timeout(async {
        for launch in &guarded {
            check_refusal(launch, "must never form a cluster").await;
        }

        let mut overridden = guarded[2].clone();
        overridden.arguments.push(format!("{option}=false"));
        overridden.start().serving().await.terminate().await;
        guarded[2].start().serving().await.terminate().await;
    });
}

#[test]
fn guarded_pods_form_no_cluster_on_empty_volumes() {
    let machines = Machine::network((0..3).map(|n| format!("flags-{n}.flags")));
    let mut pods = Vec::from_iter(machines.iter().map(run_pod));
    let flag = Request::new(&pods[0].http, "/flags/dark-mode");
    with_timeout(async {
        let processes = start_cluster(&pods).await;
        flag.clone().put("true").succeed().await;
        stop(processes).await;

        // After the step of the guide, all pods get empty volumes.
        for pod in &mut pods {
            pod.launch.environment.push(variable_of_the_guide());
            std::fs::rename(&pod.volume, pod.volume.with_extension("detached")).unwrap();
        }
        let mut processes = cluster::start(&pods).await;
        for (process, pod) in processes.iter_mut().zip(&pods) {
            process.logs("must never form one").await;
            assert_eq!(pod.ready.send().await.0, 503);
        }
        stop(processes).await;

        for pod in &pods {
            std::fs::remove_dir_all(&pod.volume).unwrap();
            std::fs::rename(pod.volume.with_extension("detached"), &pod.volume).unwrap();
        }
        let _processes = start_cluster(&pods).await;
        assert_eq!(flag.succeed().await, "true");
    });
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

/// Returns the variable that the guide sets after the cluster has formed.
fn variable_of_the_guide() -> (String, String) {
    let page = std::fs::read_to_string(repository().join("docs/guide/production.md")).unwrap();
    let command = "kubectl set env statefulset/flags ";
    let setting = page.lines().find_map(|line| line.strip_prefix(command)).unwrap();
    let (name, value) = setting.split_once('=').unwrap();

    let comment = format!("# - {{name: {name}, value: \"{value}\"}}");
    assert!(deployed("kubernetes.yaml").contains(&comment));
    (name.to_owned(), value.to_owned())
}

async fn start_cluster(pods: &[Server]) -> Vec<Process> {
    let processes = cluster::start(pods).await;
    for pod in pods {
        pod.ready.succeed().await;
    }
    processes
}

async fn stop(processes: Vec<Process>) {
    for process in processes {
        process.terminate().await;
    }
}
