//! The manifest for Kubernetes, with the image of the Dockerfile.

use yaml_rust2::{Yaml, YamlLoader};

use crate::cluster::{self, Server};
use crate::docker::Image;
use crate::machine::Machine;
use crate::process::{Request, SECRET, TOKEN};
use crate::{deployed, with_timeout};

#[test]
fn manifest_runs_a_cluster() {
    let set = object("StatefulSet", "flags");
    let pods = (0..number(&set["spec"]["replicas"])).map(|n| format!("flags-{n}"));
    let domain = text(&set["spec"]["serviceName"]);
    let machines = Machine::network(pods.map(|pod| format!("{pod}.{domain}")));
    with_timeout(cluster::check(&machines.iter().map(run_pod).collect::<Vec<_>>()));
}

/// A pod is ready only after it has reached the other ones.
#[test]
fn pods_find_each_other_before_they_are_ready() {
    let set = &object("StatefulSet", "flags")["spec"];
    assert_eq!(text(&set["podManagementPolicy"]), "Parallel");
    let service = &object("Service", text(&set["serviceName"]))["spec"];
    assert_eq!(text(&service["clusterIP"]), "None");
    assert_eq!(service["publishNotReadyAddresses"].as_bool(), Some(true));
}

#[test]
fn kubernetes_replaces_no_pod_by_itself() {
    assert_eq!(text(&object("StatefulSet", "flags")["spec"]["updateStrategy"]["type"]), "OnDelete");
}

#[test]
fn selectors_match_the_pods() {
    let set = &object("StatefulSet", "flags")["spec"];
    for selector in [
        &set["selector"]["matchLabels"],
        &pod()["topologySpreadConstraints"][0]["labelSelector"]["matchLabels"],
        &object("Service", "flags")["spec"]["selector"],
        &object("Service", "flags-http")["spec"]["selector"],
        &object("PodDisruptionBudget", "flags")["spec"]["selector"]["matchLabels"],
    ] {
        assert_eq!(
            selector.as_hash().unwrap(),
            set["template"]["metadata"]["labels"].as_hash().unwrap()
        );
    }
}

#[test]
fn pod_waits_for_the_quorum_and_the_shutdown() {
    let container = container();
    let hook = list(&container["lifecycle"]["preStop"]["exec"]["command"]).iter().map(text);
    let ["sh", "-c", script] = hook.collect::<Vec<_>>()[..] else { panic!("no shell") };
    let script = script.strip_prefix("sleep ").unwrap().strip_suffix('s').unwrap();
    let (sleep, wait) = script.split_once("; kontiki may-stop --wait=").unwrap();
    let last_attempt = 20 * kontiki::Config::default().election_timeout.as_secs();
    let delay = sleep.parse::<u64>().unwrap() + wait.parse::<u64>().unwrap() + last_attempt;
    assert!(number(&pod()["terminationGracePeriodSeconds"]) > delay + cluster::shutdown_seconds());

    let variables: Vec<_> = list(&container["env"]).iter().map(|one| variable(one, "")).collect();
    let address = format!("http://127.0.0.1:{}", container_port(&Yaml::String("http".into())));
    assert!(variables.contains(&("NOMAD_ADDR".to_owned(), address)));
    assert!(variables.contains(&("NOMAD_TOKEN".to_owned(), TOKEN.to_owned())));
}

#[test]
fn volume_belongs_to_the_user_of_the_image() {
    let context = &pod()["securityContext"];
    let user = format!("{}:{}", number(&context["runAsUser"]), number(&context["fsGroup"]));
    assert_eq!(user, Image::parse().user);
}

/// Does what Kubernetes does.
pub(crate) fn run_pod(machine: &Machine) -> Server {
    let (image, container) = (Image::parse(), container());
    assert!(container["command"].is_badvalue(), "this replaces the entry point");
    let name = machine.host.split('.').next().unwrap();
    let own = list(&container["env"]).iter().map(|entry| variable(entry, name));
    let own: Vec<(String, String)> = own.collect();
    let expand = |argument: &Yaml| {
        let replace = |text: String, (name, value): &(String, String)| {
            text.replace(&format!("$({name})"), value)
        };
        own.iter().fold(text(argument).to_owned(), replace)
    };
    let arguments: Vec<String> = list(&container["args"]).iter().map(expand).collect();

    let mount = &container["volumeMounts"][0];
    let claim = &object("StatefulSet", "flags")["spec"]["volumeClaimTemplates"][0];
    assert_eq!(text(&mount["name"]), text(&claim["metadata"]["name"]));
    let volume = machine.path(text(&mount["mountPath"]));
    // As on a new volume with ext4.
    std::fs::create_dir_all(volume.join("lost+found")).unwrap();

    let address = |port: &Yaml| machine.address(container_port(port));
    let service = |name| address(&object("Service", name)["spec"]["ports"][0]["targetPort"]);
    let probe = |kind: &str| {
        let get = &container[kind]["httpGet"];
        Request::new(&address(&get["port"]), text(&get["path"]))
    };
    Server {
        launch: image.run(machine, &arguments, &own),
        http: service("flags-http"),
        peer: service("flags"),
        live: vec![probe("startupProbe"), probe("livenessProbe")],
        ready: probe("readinessProbe"),
        volume,
    }
}

/// Returns the name and the value of an entry of `env`.
fn variable(entry: &Yaml, pod: &str) -> (String, String) {
    let (field, secret) = (&entry["valueFrom"]["fieldRef"], &entry["valueFrom"]["secretKeyRef"]);
    let value = match (field["fieldPath"].as_str(), secret["name"].as_str(), secret["key"].as_str())
    {
        (Some("metadata.name"), ..) => pod,
        // The guide creates this secret.
        (_, Some("flags"), Some("operator-token")) => TOKEN,
        (_, Some("flags"), Some("secret")) => SECRET,
        _ => text(&entry["value"]),
    };
    (text(&entry["name"]).to_owned(), value.to_owned())
}

/// Returns the port of the container with this name or number.
fn container_port(port: &Yaml) -> u16 {
    let container = container();
    let mut ports = list(&container["ports"]).iter();
    let found = ports.find(|one| one["name"] == *port || one["containerPort"] == *port);
    let found = found.unwrap_or_else(|| panic!("the container has no port {port:?}"));
    number(&found["containerPort"]).try_into().unwrap()
}

fn container() -> Yaml {
    pod()["containers"][0].clone()
}

fn pod() -> Yaml {
    object("StatefulSet", "flags")["spec"]["template"]["spec"].clone()
}

fn object(kind: &str, name: &str) -> Yaml {
    let mut objects = YamlLoader::load_from_str(&deployed("kubernetes.yaml")).unwrap().into_iter();
    let found = objects.find(|o| text(&o["kind"]) == kind && text(&o["metadata"]["name"]) == name);
    found.unwrap_or_else(|| panic!("the manifest has no {kind} {name}"))
}

#[track_caller]
fn list(value: &Yaml) -> &[Yaml] {
    value.as_vec().unwrap()
}

#[track_caller]
fn number(value: &Yaml) -> u64 {
    value.as_i64().unwrap().try_into().unwrap()
}

#[track_caller]
fn text(value: &Yaml) -> &str {
    value.as_str().unwrap()
}
