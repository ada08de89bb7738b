//! The manifest with the real API server and controllers of Kubernetes. This test stands in for the
//! kubelet: it runs a process for each pod, reports its readiness, and provides `kubectl exec`.

#![cfg(unix)]
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

#[path = "deployment/main.rs"]
mod deployment;

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::time::Duration;

use serde_json::{Value, json};
use smol::process::Command;

use crate::cluster::Server;
use crate::deployment::{
    certificates, cluster, deployed, docker, kubernetes, machine, ports, process, repository,
    with_timeout,
};
use crate::kubernetes::run_pod;
use crate::machine::Machine;
use crate::process::{Process, Request, TOKEN};

#[test]
fn rollouts_and_scaling_keep_the_quorum() {
    let machines = Machine::network((0..4).map(|n| format!("flags-{n}.flags")));
    let servers: Vec<_> = machines.iter().map(run_pod).collect();
    let directory = tempfile::tempdir().unwrap();
    let shell = Shell::new(directory.path(), &servers);
    with_timeout(smol::future::or(kubelet(&shell, &servers), async {
        shell.must("kubectl label ns default pod-security.kubernetes.io/enforce=restricted").await;
        shell.must("kubectl apply --validate=strict --filename kubernetes.yaml").await;
        shell.until_ready(3).await;
        let flag = |n: usize| Request::new(&servers[n].http, "/flags/dark-mode");
        let healthy = "kubectl get pod flags-1 flags-2 --output=jsonpath={..metadata.uid}";
        let before = shell.must(healthy).await;

        // The first attempt takes one pod down, and the second one must not touch another.
        shell.must("kubectl set image statefulset/flags flags=broken").await;
        for step in ["is_ready flags-0", "stoppable flags-1 flags-2"] {
            let error = shell.run("./rollout.sh 15").await.unwrap_err();
            assert!(error.contains(&format!("stopped at: {step}")), "{error}");
        }
        let eviction =
            json!({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "flags-2"}});
        let evict = "kubectl create -f - --raw /api/v1/namespaces/default/pods/flags-2/eviction";
        let error = shell.run(&format!("echo '{eviction}' | {evict}")).await.unwrap_err();
        assert!(error.contains("disruption budget"), "{error}");
        assert_eq!(shell.must(healthy).await, before);
        flag(1).put("true").succeed().await;

        shell.must("kubectl set image statefulset/flags flags=fixed && ./rollout.sh").await;
        let images = shell.must("kubectl get pods --output=jsonpath={..spec..image}").await;
        assert_eq!(images, "fixed fixed fixed");

        shell.must("kubectl scale statefulset flags --replicas=4").await;
        shell.until_ready(4).await;
        assert_eq!(flag(3).succeed().await, "true");
        let raft = "kubectl exec flags-0 -- kontiki operator raft";
        let id =
            format!("{raft} list-peers | grep -F {} | grep -oE '[0-9a-f-]{{36}}'", servers[3].peer);
        let id = shell.until(&id).await;
        shell.until(&format!("{raft} remove-peer --peer-id={id}")).await;
        shell.must("kubectl scale statefulset flags --replicas=3").await;
        shell.must("kubectl delete pvc data-flags-3").await;
        shell.until_ready(3).await;
        let members = shell.until(&format!("{raft} list-peers")).await;
        assert!(members.contains(&servers[2].peer) && !members.contains(&servers[3].peer));
    }));
}

/// Runs the pods, except those with the image `broken`. Fails if a needed one is deleted.
async fn kubelet(shell: &Shell<'_>, servers: &[Server]) {
    let mut running = BTreeMap::<usize, (Value, Process)>::new();
    loop {
        let pods = shell.must("kubectl get pods --output=json").await;
        let pods: Value = serde_json::from_str(&pods).unwrap();
        for (n, server) in servers.iter().enumerate() {
            let name = format!("flags-{n}");
            let pod =
                pods["items"].as_array().unwrap().iter().find(|it| it["metadata"]["name"] == name);
            let pod = pod.unwrap_or(&Value::Null);
            let uid = &pod["metadata"]["uid"];
            if running.get(&n).is_some_and(|(old, _)| old != uid) {
                assert!(running.len() > 2, "the quorum needs {name}");
                running.remove(&n).unwrap().1.terminate().await;
            }
            if pod.is_null() || pod["spec"]["containers"][0]["image"] == "broken" {
                continue;
            }
            if let Entry::Vacant(free) = running.entry(n) {
                free.insert((uid.clone(), server.launch.start().serving().await));
            }
            let status = if server.ready.send().await.0 == 200 { "True" } else { "False" };
            if status == "True" && n < 3 {
                fs::write(shell.0.join("address.new"), format!("http://{}", server.http)).unwrap();
                fs::rename(shell.0.join("address.new"), shell.0.join("address")).unwrap();
            }
            if pod["status"]["conditions"][0]["status"] != status {
                let conditions = json!([{"type": "Ready", "status": status}]);
                let status = json!({"phase": "Running", "conditions": conditions});
                let patch = json!({"metadata": {"uid": uid}, "status": status});
                // It fails if the pod was just replaced.
                let _ = shell
                    .run(&format!("kubectl patch pod {name} --subresource=status -p '{patch}'"))
                    .await;
            }
        }
        smol::Timer::after(INTERVAL).await;
    }
}

/// Runs commands beside the manifest, with the `kubectl` in this directory.
struct Shell<'a>(&'a Path);

impl<'a> Shell<'a> {
    fn new(directory: &'a Path, servers: &[Server]) -> Self {
        // The variable keeps the test away from the cluster of whoever runs it directly.
        let kubectl = std::env::var("TEST_KUBECTL").expect("run `cargo xtask kubernetes`");
        let tool = Path::new(env!("CARGO_BIN_EXE_flags")).with_file_name("kontiki");
        let names = servers
            .iter()
            .enumerate()
            .map(|(n, it)| format!("s/flags-{n}.flags:4647/{}/", it.peer));
        let names = names.collect::<Vec<_>>().join(";");
        let script = format!(
            "#!/bin/sh
             [ $1 = exec ] || exec {kubectl} \"$@\"
             shift 4
             export NOMAD_TOKEN={TOKEN} NOMAD_ADDR=$(cat {directory:?}/address)
             exec {tool:?} $(echo \"$@\" | sed '{names}')"
        );
        fs::write(directory.join("kubectl"), script).unwrap();
        fs::set_permissions(directory.join("kubectl"), fs::Permissions::from_mode(0o755)).unwrap();
        Self(directory)
    }

    async fn run(&self, line: &str) -> Result<String, String> {
        let mut shell = Command::new("sh");
        shell.args(["-c", &format!("PATH={:?}:$PATH; {line}", self.0)]).kill_on_drop(true);
        let ended =
            shell.current_dir(repository().join("examples/flags/deploy")).output().await.unwrap();
        let text = |bytes| String::from_utf8(bytes).unwrap();
        if ended.status.success() { Ok(text(ended.stdout)) } else { Err(text(ended.stderr)) }
    }

    async fn must(&self, line: &str) -> String {
        self.run(line).await.unwrap_or_else(|error| panic!("{line}: {error}"))
    }

    async fn until(&self, line: &str) -> String {
        loop {
            match self.run(line).await {
                Ok(output) => return output,
                Err(error) => eprintln!("{line}: {error}"),
            }
            smol::Timer::after(INTERVAL).await;
        }
    }

    async fn until_ready(&self, pods: usize) {
        let condition = format!("jsonpath={{.status.readyReplicas}}={pods}");
        self.until(&format!("kubectl wait statefulset flags --for={condition}")).await;
    }
}

const INTERVAL: Duration = Duration::from_millis(500);
